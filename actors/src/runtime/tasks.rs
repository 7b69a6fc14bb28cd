//! Boxed tasks. Boxing avoids monomorphizing the runtime's task code for each of the application's message
//! types.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

/// A task that stays on the node's thread.
pub(crate) type LocalTask = Pin<Box<dyn Future<Output = ()>>>;

/// A task that may run on any thread.
pub(crate) type SendTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs futures concurrently, and returns their outputs in order.
pub(crate) async fn join_all<T>(futures: impl IntoIterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut running: Vec<_> = futures.into_iter().map(|future| Some(Box::pin(future))).collect();
    let mut done: Vec<Option<T>> = running.iter().map(|_| None).collect();
    poll_fn(|cx| {
        for (future, done) in running.iter_mut().zip(&mut done) {
            if let Some(Poll::Ready(output)) = future.as_mut().map(|f| Pin::new(f).poll(cx)) {
                (*future, *done) = (None, Some(output));
            }
        }
        if running.iter().all(Option::is_none) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    done.into_iter().flatten().collect()
}
