//! Threads with their own actix system, which keep running after the application's system stops, and the
//! identity of the current thread.

use std::io;
use std::thread::{JoinHandle, ThreadId};

use actix_rt::System;
use tokio::runtime::Builder;

thread_local! {
    static ID: ThreadId = std::thread::current().id();
}

/// Returns the ID of the current thread. Unlike `std::thread::current`, this changes no reference count.
#[inline]
pub(crate) fn id() -> ThreadId {
    ID.with(|id| *id)
}

/// Spawns a thread that runs the future returned by `main` to completion.
pub(crate) fn start<F>(name: &str, main: impl FnOnce() -> F + Send + 'static) -> io::Result<JoinHandle<()>>
where
    F: Future<Output = ()> + 'static,
{
    // Build the runtime on this thread, so that a failure is returned as an error instead of panicking the
    // new thread.
    let runtime = Builder::new_current_thread().enable_all().build()?;

    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        let system = System::with_tokio_rt(move || runtime);
        system.block_on(async move { main().await });
    })
}

/// Calls `setup` on a new thread with its own actix system, and returns the first of its results. The thread runs
/// until the second result, a future, completes. A panic in `setup` is passed on to the caller.
///
/// # Errors
/// Fails if the thread or its runtime cannot be created.
pub fn start_system<T: Send + 'static, F: Future<Output = ()> + 'static>(
    name: &str,
    setup: impl FnOnce() -> (T, F) + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let thread = start(name, async move || {
        let (value, until_done) = setup();
        let _ = sender.send(value);
        until_done.await;
    })?;

    match receiver.recv() {
        Ok(value) => Ok(value),
        // The thread has ended before `setup` returned.
        Err(error) => match thread.join() {
            Ok(()) => Err(io::Error::other(error)),
            Err(panic) => std::panic::resume_unwind(panic),
        },
    }
}
