//! Threads with an actix system of their own. They go on when the program's system ends.

use std::io;
use std::thread::JoinHandle;

use actix_rt::System;
use tokio::runtime::Builder;

/// Starts a thread that runs the future of `main`, and ends with it.
pub(crate) fn start<F>(name: &str, main: impl FnOnce() -> F + Send + 'static) -> io::Result<JoinHandle<()>>
where
    F: Future<Output = ()> + 'static,
{
    // Here, where a failure is an error and not a panic of the new thread.
    let runtime = Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || System::with_tokio_rt(move || runtime).block_on(async move { main().await }))
}
