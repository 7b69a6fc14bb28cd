//! Replays messages to a newly discovered hub. These messages were published after the hub opened, but before this node
//! knew of it. The replay is called a *catch-up*.
//!
//! This module also sends the publisher's notices.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::spawn;
use actix_memberlist::{Cluster, NodeId, SendError, Sent, WeakCluster};
use tokio::time::Instant;

use super::destination::{CatchUpState, Destination};
use super::publisher::{Publisher, PublisherState};
use crate::registry::exchange::OpenFor;

/// The timeout for an [`OpenFor`] request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of messages that a publisher replays to a hub before it waits for an acknowledgement.
/// `MAX_BATCH_BYTES` limits their total size.
const MAX_BATCH_MESSAGES: usize = 256;
const MAX_BATCH_BYTES: usize = 1 << 20;

/// The age of a hub is increased by the age divided by this number, to allow for clock drift between the nodes.
const DRIFT_DIVISOR: u32 = 1000;

/// Brings the topic's hubs up to date. Each hub that may have missed messages is sent the publisher's last
/// sequence number. For each hub that needs earlier messages replayed, a catch-up task is started. The call is
/// repeated at the next tick until all hubs are up to date. Returns the last notice that was sent.
pub(super) fn sync_hubs(publisher: &Arc<Publisher>, node: &Cluster) -> Option<Sent> {
    let mut state = publisher.lock();
    let mut tasks = Vec::new();
    let mut last_notice = None;
    for index in 0..state.destinations.len() {
        let destination = &mut state.destinations[index];
        if !destination.is_present || publisher.common.awaits_new_instance(node, &destination.node) {
            continue;
        }

        if let Some(catch_up) = &mut destination.catch_up {
            if !catch_up.has_task {
                catch_up.has_task = true;
                tasks.push(CatchUpTask {
                    publisher: publisher.clone(),
                    hub_node: destination.node.clone(),
                    hub_number: destination.hub_number,
                });
            }
        } else if destination.needs_notice
            && let Ok(notice) = send_due_notice(&mut state, node, index)
        {
            last_notice = Some(notice);
        }
    }

    if state.destinations.iter().any(Destination::needs_sync) {
        publisher.retry_later();
    }
    drop(state);

    // Spawn without the lock. If the node has stopped, the task is dropped immediately, and its `Drop` takes
    // the lock.
    for task in tasks {
        let _ = spawn(node, task.run(node.downgrade()));
    }
    last_notice
}

/// Sends a notice to the destination at `index`, and records that the hub can now detect all earlier losses. If the
/// link drops the notice, [`Publisher::mark_lost`] makes it due again.
fn send_due_notice(state: &mut PublisherState, node: &Cluster, index: usize) -> Result<Sent, SendError> {
    let notice = state.send_notice(node, index, state.last_number)?;

    let destination = &mut state.destinations[index];
    destination.needs_notice = false;
    destination.may_have_lost = false;
    destination.first_lost_number = None;
    Ok(notice)
}

/// The task that replays earlier messages to one hub. If the task ends early, the next call to [`sync_hubs`] starts
/// a new one.
struct CatchUpTask {
    publisher: Arc<Publisher>,
    hub_node: NodeId,
    /// The hub's registration number.
    hub_number: u64,
}

impl Drop for CatchUpTask {
    fn drop(&mut self) {
        if let Some(catch_up) = self.catch_up_state(&mut self.publisher.lock()) {
            catch_up.has_task = false;
        }
    }
}

impl CatchUpTask {
    async fn run(self, node: WeakCluster) {
        if self.needs_starting_point() {
            let has_starting_point = self.find_starting_point(&node).await;
            if !has_starting_point {
                return;
            }
        }

        while let Some(node) = node.upgrade()
            && let Some(batch_sent) = self.replay_batch(&node)
        {
            // This task must not keep the node running.
            drop(node);
            // When this completes, all earlier messages have either arrived or failed.
            let _ = batch_sent.await;
        }
    }

    /// Returns the index of the hub among the publisher's destinations, or `None` if the hub has been removed.
    fn index(&self, state: &PublisherState) -> Option<usize> {
        state.index_of(&self.hub_node, self.hub_number)
    }

    fn catch_up_state<'a>(&self, state: &'a mut PublisherState) -> Option<&'a mut CatchUpState> {
        let index = self.index(state)?;
        state.destinations[index].catch_up.as_mut()
    }

    fn needs_starting_point(&self) -> bool {
        let mut state = self.publisher.lock();
        self.catch_up_state(&mut state).is_some_and(|catch_up| catch_up.next_number.is_none())
    }

    /// Asks the hub's node how long the hub has been open, and determines the first message to replay.
    /// Returns `false` if the request fails or the hub has been removed.
    async fn find_starting_point(&self, node: &WeakCluster) -> bool {
        let semaphore = self.publisher.common.age_requests(&self.hub_node);
        let _permit = semaphore.acquire().await;
        let Some(peer) = node.upgrade().and_then(|node| node.peer(&self.hub_node)) else { return false };

        let requested_at = Instant::now();
        let hub_age = match peer.ask(&OpenFor(self.hub_number), REQUEST_TIMEOUT).await {
            Ok(hub_age) => hub_age,
            Err(error) => {
                tracing::debug!(id = %self.hub_node, %error, "failed to ask a peer for the age of its subscription");
                return false;
            }
        };

        let mut state = self.publisher.lock();
        let Some(index) = self.index(&state) else { return false };
        set_starting_point(&mut state, index, requested_at, hub_age);
        true
    }

    /// Replays the next batch of messages to the hub, and returns a future for the batch's delivery. Returns
    /// `None` in these cases:
    ///
    /// - The hub has caught up.
    /// - The hub's node is no longer a member.
    /// - A message cannot be queued.
    /// - This node is between two instances.
    fn replay_batch(&self, node: &Cluster) -> Option<Sent> {
        let state = &mut *self.publisher.lock();
        if self.publisher.common.awaits_new_instance(node, &self.hub_node) {
            return None;
        }
        let index = self.index(state)?;
        let destination = &state.destinations[index];
        if !destination.is_present {
            return None;
        }
        let mut next_number = destination.catch_up.as_ref()?.next_number?;

        // The hub retains only the messages that arrive after this request.
        state.send_keeps_last(node, index).ok()?;

        // Report the messages that are no longer buffered as missed.
        let oldest_buffered = state.oldest_buffered_number();
        if next_number < oldest_buffered {
            let delivery = state.send_notice(node, index, oldest_buffered - 1).ok()?;
            // Only the notice at the end of the batch is awaited.
            drop(delivery);
            next_number = oldest_buffered;
        }

        // A notice follows even an incomplete batch, so that the hub can detect losses among the queued messages.
        let queued = queue_batch(state, node, index, &mut next_number);
        let notice = state.send_notice(node, index, next_number - 1).ok();

        // If the notice could not be queued, it stays due.
        let destination = &mut state.destinations[index];
        destination.needs_notice = notice.is_none();
        destination.may_have_lost = notice.is_none();

        let has_caught_up = next_number > state.last_number;
        if has_caught_up {
            destination.catch_up = None;
            return None;
        }
        if let Some(catch_up) = &mut destination.catch_up {
            catch_up.next_number = Some(next_number);
        }

        // If a message or the notice could not be queued, this task ends, and the next tick starts another task.
        if queued.is_ok() { notice } else { None }
    }
}

/// Sets the first message to replay to the destination at `index`. `hub_age` is the response to a request that was
/// sent at `requested_at`. Without an age, the hub counts as opened when this node learned of it.
fn set_starting_point(
    state: &mut PublisherState,
    index: usize,
    requested_at: Instant,
    hub_age: Option<Duration>,
) {
    let mut first_live_number = state.destinations[index].first_number;
    // Sequence numbers begin at 1, so this allows any message.
    let mut oldest_allowed = 1;

    if let Some(hub_age) = hub_age {
        // The hub's age can only move the start back, to the first message since the hub really opened.
        // The peer measured the age after `requested_at`, so this estimate is never too late. `None` is a time that
        // is too early for the clock to represent.
        let max_age = hub_age.saturating_add(hub_age / DRIFT_DIVISOR);
        let opened_at = requested_at.checked_sub(max_age);

        // Do not replay messages that an earlier instance of this node published, because peers would
        // attribute them to this instance.
        if let Some(rejoin) = &state.last_rejoin
            && opened_at.is_none_or(|opened_at| opened_at < rejoin.time)
        {
            oldest_allowed = rejoin.first_number;
        }

        let first_since_opening = state.recent.first_number_since(opened_at).max(oldest_allowed);
        first_live_number = first_live_number.min(first_since_opening);
    }

    state.choose_first_message(index, first_live_number, oldest_allowed);
    let destination = &mut state.destinations[index];
    if let Some(catch_up) = &mut destination.catch_up {
        // If this node has rejoined during the request, the restart of the sequence has set the number already.
        catch_up.next_number.get_or_insert(destination.first_number);
    }
}

/// Queues one batch of buffered messages for the destination at `index`. Starts at `next_number`, and advances that
/// number past each message that was queued completely. A `publish` call that waits for such a message gets its
/// delivery futures.
fn queue_batch(
    state: &mut PublisherState,
    node: &Cluster,
    index: usize,
    next_number: &mut u64,
) -> Result<(), SendError> {
    let destination = &mut state.destinations[index];
    let mut batch_pieces = 0;
    let mut batch_bytes = 0;
    let mut deliveries = Vec::new();

    for piece in state.recent.pieces_from(*next_number) {
        // Messages from before the subscription are not traced, whether the publisher or a hub retained them.
        let is_live = piece.number >= destination.first_live_number;
        let trace = if is_live { piece.trace.as_deref().copied() } else { None };
        let sent = destination.send(node, state.send_encoded, piece.bytes.clone(), trace)?;
        deliveries.push(sent);
        batch_pieces += 1;
        batch_bytes += piece.bytes.len();

        // A batch ends only between two messages.
        if piece.is_last {
            *next_number = piece.number + 1;
            if let Some(catch_up) = &mut destination.catch_up {
                catch_up.report_sent(piece.number, std::mem::take(&mut deliveries));
            }
            if batch_pieces >= MAX_BATCH_MESSAGES || batch_bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::registry::entry::{Entry, Record, Role};
    use crate::topic::publisher::Discovery;

    /// Returns a publisher that has published one message before it learned of a hub.
    fn publisher_with_late_hub() -> Publisher {
        let key = ("prices".into(), "price/1");
        let publisher = Publisher::new::<OpenFor>(key, 1, Vec::new(), Arc::default(), Arc::default());
        publisher.lock().last_number = 1;

        let record = Record { name: "prices".into(), kind: "price/1".into(), label: None, role: Role::Hub };
        let hub = Entry::new(NodeId::new("b", 1), 1, record);
        publisher.add_hub(&hub, Discovery::Delayed);
        publisher
    }

    #[test]
    fn hub_that_reports_an_endless_age_is_treated_like_an_old_hub() {
        let first_number = |hub_age| {
            let publisher = publisher_with_late_hub();
            let state = &mut *publisher.lock();
            set_starting_point(state, 0, Instant::now(), Some(hub_age));
            state.destinations[0].first_number
        };
        assert_eq!(first_number(Duration::MAX), first_number(Duration::from_secs(60)));
    }

    #[test]
    fn sync_hubs_returns_when_the_node_has_stopped_and_a_hub_is_behind() {
        let (sender, returned) = mpsc::channel();
        std::thread::spawn(move || {
            actix::System::new().block_on(async {
                let node = Cluster::builder("a").bind_addr("127.0.0.1:0").start().await.unwrap();
                let publisher = publisher_with_late_hub();

                node.shutdown().await;
                sync_hubs(&Arc::new(publisher), &node);
                sender.send(()).unwrap();
            });
        });
        returned.recv_timeout(Duration::from_secs(10)).expect("`sync_hubs` deadlocked on its own lock");
    }
}
