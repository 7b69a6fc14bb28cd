#![cfg_attr(not(test), warn(clippy::min_ident_chars))]
#![doc = include_str!("../README.md")]

mod absent;
mod access;
mod admin;
mod clock;
mod data;
mod doctor;
mod drain;
mod exporter;
mod history;
mod hosts;
#[doc(hidden)]
pub mod internal;
mod logs;
mod page;
mod probe;
mod refused;
#[cfg(test)]
mod released;
mod reports;
mod round_trips;
mod routes;
mod server;
mod state;
mod version;
mod warnings;

pub use access::{Access, Token, TokenError, trust_socket};
pub use admin::Admin;
pub use data::{
    ActorStatus, ClusterData, DataError, Import, MapChange, MapStatus, RateLimitStatus, SessionStatus,
    Survey, TopicStatus,
};
pub use drain::drain_connections;
pub use logs::LogLines;
pub use server::{AdminServer, AdminServerError};
