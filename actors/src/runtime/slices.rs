//! Tools for work that grows with the application's data, and must therefore not stall the node's thread.

use std::thread;
use std::time::Duration;

/// The number of items from which a collection takes more than about a millisecond to drop.
const MAX_DROPPED_IN_PLACE: usize = 16_384;

/// Drops a collection of `len` items. A large collection is dropped on a short-lived thread.
pub fn drop_in_background(collection: impl Send + 'static, len: usize) {
    if len > MAX_DROPPED_IN_PLACE {
        drop_boxed(Box::new(collection));
    }
}

fn drop_boxed(collection: Box<dyn Send>) {
    // If the thread cannot start, the collection is dropped here.
    let _ = thread::Builder::new().name("memberlist-drop".into()).spawn(move || drop(collection));
}

/// Gives the node's thread time to take a lock that the caller has just released. Call this between two slices of
/// a long operation, because the standard locks are not fair.
pub fn let_waiters_lock() {
    thread::sleep(Duration::from_micros(50));
}
