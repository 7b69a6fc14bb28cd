//! Checks of the files in this repository.

mod architecture;
mod documentation;
mod error_types;
mod planted_bugs;
