//! Nodes that use the sockets, threads and files of this machine.

mod blocking_handlers;
mod dns;
mod fan_out;
mod joining;
mod keyed_threads;
mod lent_connections;
mod membership;
mod messages;
mod rejoin_file;
mod runtimes;
mod seed_sources;
mod threads;
