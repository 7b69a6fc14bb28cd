//! The simulator, the experiments, and that a run is a function of its seed.

mod determinism;
mod experiments;
mod simulation;
