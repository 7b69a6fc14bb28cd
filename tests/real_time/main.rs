//! Tests that run in real time, on the sockets, threads and processes of this machine.

// `.ci/run` selects the tests in real time by this module name, in every test program.
#[path = "."]
mod real_time {
    mod error_messages;
    #[cfg(unix)]
    mod processes;
    mod sockets;
}
