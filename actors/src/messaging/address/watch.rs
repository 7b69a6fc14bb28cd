//! Detects the end of an address by polling its node, with one task for each node. An address is a node and a handler
//! number, and it ends when its actor stops or is no longer exposed.
//!
//! The polled node keeps no state for its watchers. Notifications would not be quicker, because actix reveals
//! that an actor has stopped only through `Recipient::connected`, which also needs polling.

use std::time::Duration;

use actix::Message;
use actix_memberlist_derive::PeerMessage;
use memberlist_protocol::internal::{SortedMap, lock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::context::actor_messages::ToDelegates;
use crate::messaging::address_tables::ExposedActors;
use crate::messaging::peer::Peer;
use crate::public_types::{AskError, Cause, NotSent, SendError};
use crate::runtime::{Restarts, after};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A poll fails earlier if the peer is declared dead. After a timeout, the addresses are polled again.
const POLL_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of addresses in one poll. This limits the traffic to one peer to about 150 kB/s.
const MAX_POLLED: usize = 4096;

/// The bytes that a poll may need for each address. An encoded number has nine bytes.
const BYTES_PER_ADDRESS: usize = 10;

/// A poll with a list of handler numbers. The response lists the numbers whose addresses have ended.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<u64>")]
// A cancellation must not wait behind the messages of the work that it cancels.
#[peer_message(library, kind = "memberlist.ended/1", lane = Urgent)]
pub(crate) struct FindEnded(Vec<u64>);

impl FindEnded {
    pub(crate) fn respond(self, exposed: &ExposedActors) -> Vec<u64> {
        let Self(numbers) = self;
        numbers.into_iter().take(MAX_POLLED).filter(|number| exposed.has_ended(*number)).collect()
    }
}

/// Waits until the address of the numbered handler `target` has ended.
pub(super) async fn ended(target: &Peer) {
    if target.member().is_none() {
        return;
    }

    // The guard comes first, so that it is dropped after the channel.
    let _cleanup = RemoveIfUnwatched { target };
    let mut channel = subscribe(target);
    let mut closing = target.node.core.closing.follow();
    tokio::select! {
        biased;
        // Nothing is ever sent, so this completes when the channel closes.
        _ = channel.changed() => {}
        _ = closing.until(|closing| *closing) => {}
    }
}

/// Adds an address to the polls. The returned channel closes when the address has ended.
fn subscribe(target: &Peer) -> watch::Receiver<()> {
    let mut watched = lock(&target.node.watched);
    let addresses = watched.entry(target.id().clone()).or_insert_with(|| {
        // This is the first watched address of that node. The polls go to the node's default handler.
        let peer = Peer::new(target.id().clone(), target.node.clone());
        start_polling(peer);
        SortedMap::new()
    });
    addresses.entry(target.mode.handler_number).or_default().subscribe()
}

/// A guard that removes an address from the polls once its last watcher is gone.
struct RemoveIfUnwatched<'a> {
    target: &'a Peer,
}

impl Drop for RemoveIfUnwatched<'_> {
    fn drop(&mut self) {
        let target = self.target;
        if let Some(addresses) = lock(&target.node.watched).get_mut(target.id())
            && addresses.get(&target.mode.handler_number).is_some_and(watch::Sender::is_closed)
        {
            addresses.remove(&target.mode.handler_number);
        }
    }
}

/// Starts the polling task on this node's thread.
fn start_polling(peer: Peer) {
    let node = peer.node.clone();
    let restarts = Restarts::new(&node.core, "ended");
    let task = restarts.run_send_task(move || Box::pin(poll(peer.clone())));

    // This fails only if the node has stopped, which each watcher notices by itself.
    let _ = node.shared.mailboxes.delegates.push_unbounded(ToDelegates::Work(Box::pin(task)));
}

/// Polls `peer` until none of its addresses is watched.
async fn poll(peer: Peer) {
    let mut last_polled = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let Some(numbers) = next_batch(&peer, &mut last_polled) else { return };
        let response = find_ended(&peer, numbers).await;

        let mut watched = lock(&peer.node.watched);
        let Some(addresses) = watched.get_mut(peer.id()) else { return };
        match response {
            Ok(ended) => {
                for number in ended {
                    addresses.remove(&number);
                }
            }
            // The peer has never exposed an address, or one of the two nodes is no longer a member.
            Err(
                AskError::NotSent(NotSent::Never(Cause::NoHandler))
                | AskError::Send(SendError::Gone | SendError::Leaving | SendError::Untyped(_)),
            ) => addresses.clear(),
            // The addresses stay watched, so a later poll checks them again.
            Err(_) => {}
        }
    }
}

/// Returns the handler numbers for the next poll, and advances `last_polled`. The batch continues after `last_polled`
/// and wraps around, so that every address gets its turn.
///
/// If no address is watched, removes the peer's entry, so that the next watcher starts a new task, and returns `None`.
fn next_batch(peer: &Peer, last_polled: &mut u64) -> Option<Vec<u64>> {
    // A poll must also fit a low `max_message_size`.
    let max_count = (peer.max_message() / BYTES_PER_ADDRESS).clamp(1, MAX_POLLED);

    let mut watched = lock(&peer.node.watched);
    let addresses = watched.get(peer.id())?;
    let count = max_count.min(addresses.len());
    let first_number = *last_polled + 1;
    let wrapping = addresses.iter_from(&first_number).chain(addresses.iter());
    let numbers: Vec<_> = wrapping.map(|(number, _)| *number).take(count).collect();

    let Some(last) = numbers.last() else {
        watched.remove(peer.id());
        return None;
    };
    *last_polled = *last;
    Some(numbers)
}

/// Sends one poll. Unlike `Peer::ask`, this does not report a full queue as a loss, because the poll is repeated.
async fn find_ended(peer: &Peer, numbers: Vec<u64>) -> Result<Vec<u64>, AskError> {
    let deadline = after(POLL_TIMEOUT).into();
    let response = peer.begin_ask(&FindEnded(numbers), deadline).map_err(AskError::Send)?;
    peer.response::<FindEnded>(response, deadline).await
}
