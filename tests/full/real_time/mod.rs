//! Tests that run in real time, on the sockets, threads and processes of this machine.

mod error_messages;
#[cfg(unix)]
mod processes;
mod sockets;
