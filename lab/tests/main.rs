//! Tests for the simulator, the experiments and determinism.

mod determinism;
mod experiments;
mod simulation;
