//! Checks of the files in this repository.

mod architecture;
mod documentation;
mod operations;
mod preludes;
