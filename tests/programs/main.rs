//! The applications that tests run as processes: `helper APPLICATION [ARGUMENT]..`.
//!
//! They share one executable, because each would otherwise compile the same generic code and link the same libraries.
//! `tests/released/run` also builds this program against the latest release, with the feature `released`. The
//! applications that remain may use only the API that both versions have, and the crates in `tests/released/programs.toml`.

use std::error::Error;
use std::{env, fs};

use actix_memberlist::Config;

#[cfg(not(feature = "released"))]
mod cache;
#[cfg(not(feature = "released"))]
mod carts;
mod registry;
#[cfg(not(feature = "released"))]
mod releases;
mod replica;
mod scheduled_job;
mod shop;
mod singleton;
#[cfg(not(feature = "released"))]
mod talker;
mod worker;

fn main() -> Result<(), Box<dyn Error>> {
    match env::args().nth(1).unwrap_or_default().as_str() {
        #[cfg(not(feature = "released"))]
        "cache" => cache::main(),
        #[cfg(not(feature = "released"))]
        "carts" => carts::main(),
        "registry" => registry::main(),
        #[cfg(not(feature = "released"))]
        "releases" => releases::main(),
        "replica" => replica::main(),
        "scheduled_job" => scheduled_job::main(),
        "shop" => shop::main(),
        "singleton" => singleton::main(),
        #[cfg(not(feature = "released"))]
        "talker" => talker::main(),
        "worker" => worker::main(),
        name => Err(format!("unknown application {name:?}; tests/programs/main.rs lists them").into()),
    }
}

/// Returns the argument that follows `flag`.
fn option(flag: &str) -> Option<String> {
    env::args().skip_while(|argument| argument != flag).nth(1)
}

/// Reads the settings file that `--config` names.
fn settings() -> Result<Config, Box<dyn Error>> {
    let path = option("--config").ok_or("--config is missing")?;
    Ok(toml::from_str(&fs::read_to_string(path)?)?)
}
