//! Checks of the files in this repository.

mod architecture;
mod documentation;
mod function_bodies;
mod guide;
mod imports;
mod links;
mod log_fields;
mod operations;
mod preludes;
mod root_items;
mod text;
