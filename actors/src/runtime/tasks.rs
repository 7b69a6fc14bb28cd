//! Boxed tasks, and a function that runs several futures concurrently.
//!
//! Boxing avoids monomorphizing the runtime's task code for each of the application's message types.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A task that stays on the node's thread.
pub(crate) type LocalTask = Pin<Box<dyn Future<Output = ()>>>;

/// A task that may run on any thread.
pub(crate) type SendTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs futures concurrently, and returns their outputs in order.
pub(crate) async fn join_all<T>(futures: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    // When a future completes, its slot is emptied, and its output is stored at the same index.
    let mut slots: Vec<_> = futures.into_iter().map(|future| Some(Box::pin(future))).collect();
    let mut outputs: Vec<Option<T>> = slots.iter().map(|_| None).collect();

    poll_fn(|cx| {
        for (slot, output) in slots.iter_mut().zip(&mut outputs) {
            if let Some(future) = slot
                && let Poll::Ready(value) = future.as_mut().poll(cx)
            {
                *slot = None;
                *output = Some(value);
            }
        }

        let are_all_done = slots.iter().all(Option::is_none);
        if are_all_done { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;

    outputs.into_iter().flatten().collect()
}
