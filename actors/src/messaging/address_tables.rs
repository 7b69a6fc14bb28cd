//! The addresses that a node has exposed, and those whose end it waits for.
//!
//! An address identifies an actor by its node and a random handler number. The address ends when its actor stops or is
//! no longer exposed. Other nodes watch for that end by polling.

use std::sync::{Mutex, OnceLock};

use memberlist_protocol::internal::{SortedMap, lock};
use memberlist_protocol::membership::NodeId;
use tokio::sync::watch;

use crate::messaging::subscription::Subscription;
use crate::public_types::Stopped;

type IsRunning = Box<dyn Fn() -> bool + Send>;

/// The exposed actors, by handler number. The table of handlers cannot replace this table, because it learns of a
/// new address only later.
#[derive(Default)]
pub(crate) struct ExposedActors {
    actors: Mutex<SortedMap<u64, IsRunning>>,
    /// The handler that responds to the polls of watchers. It is registered with the first address.
    pub(crate) responder: OnceLock<Result<Subscription, Stopped>>,
}

impl ExposedActors {
    /// Adds an actor under the first unused number that `draw` returns, and returns that number.
    pub(crate) fn insert(&self, is_running: IsRunning, draw: impl Fn() -> u64) -> u64 {
        loop {
            let number = draw();
            let mut actors = lock(&self.actors);
            if !actors.contains_key(&number) {
                actors.insert(number, is_running);
                return number;
            }
        }
    }

    pub(crate) fn remove(&self, number: u64) {
        // The entry is dropped after the lock is released. Its mailbox may hold messages that contain the guards of
        // other addresses, and dropping such a guard calls this method.
        let _entry = lock(&self.actors).remove(&number);
    }

    pub(crate) fn has_ended(&self, number: u64) -> bool {
        lock(&self.actors).get(&number).is_none_or(|is_running| !is_running())
    }
}

/// The watched addresses, by node and handler number. Removing an address closes the channel to its watchers. A node
/// has an entry for as long as a task polls that node.
pub(crate) type WatchedAddresses = Mutex<SortedMap<NodeId, SortedMap<u64, watch::Sender<()>>>>;
