//! Threads with their own actix system, which keep running after the application's system stops.

use std::io;
use std::thread::JoinHandle;

use actix_rt::System;
use tokio::runtime::Builder;

/// Spawns a thread that runs the future returned by `main` to completion.
pub(crate) fn start<F>(name: &str, main: impl FnOnce() -> F + Send + 'static) -> io::Result<JoinHandle<()>>
where
    F: Future<Output = ()> + 'static,
{
    // Build the runtime on this thread, so that a failure is returned as an error instead of panicking the
    // new thread.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || System::with_tokio_rt(move || runtime).block_on(async move { main().await }))
}
