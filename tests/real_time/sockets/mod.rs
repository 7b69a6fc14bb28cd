//! Nodes that use the sockets, threads and files of this machine.

mod blocking_handlers;
mod dns;
mod fan_out;
mod faulty_endpoints;
mod http_servers;
mod joining;
mod keyed_threads;
mod malformed_traffic;
mod membership;
mod messages;
mod migrated_connections;
mod ordering;
mod runtimes;
mod threads;
