//! Replays messages to a newly discovered hub (a node's receiver for a topic). These messages were published
//! after the hub opened, but before this node knew of it.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, Cause, Cluster, NodeId, NotSent, Sent, WeakCluster};
use tokio::time::Instant;

use super::destination::CatchUpState;
use super::publisher::Publisher;
use crate::registry::exchange::OpenFor;

/// The timeout for an [`OpenFor`] request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of messages that a publisher replays to a hub before it waits for an acknowledgement.
/// `MAX_BATCH_BYTES` limits their total size.
const MAX_BATCH_MESSAGES: usize = 256;
const MAX_BATCH_BYTES: usize = 1 << 20;

/// Identifies a topic hub by its node and registration number.
type HubAddress = (NodeId, u64);

/// Brings the topic's hubs up to date. Each hub that may have missed messages is sent the publisher's last
/// sequence number. For each hub that needs earlier messages replayed, a catch-up task is started. The call is
/// repeated at the next tick until all hubs are up to date. Returns the last notice that was sent.
pub(super) fn sync_hubs(publisher: &Arc<Publisher>, node: &Cluster) -> Option<Sent> {
    let mut state = publisher.lock();
    let number = state.number;
    let (mut tasks, mut last_notice) = (Vec::new(), None);
    for i in 0..state.to.len() {
        let to = &mut state.to[i];
        if !to.is_present || publisher.common.awaits_new_instance(node, &to.node) {
            continue;
        }
        if let Some(behind) = &mut to.behind {
            if !std::mem::replace(&mut behind.has_task, true) {
                tasks.push(CatchUpTask(publisher.clone(), (to.node.clone(), to.hub)));
            }
        } else if to.needs_notice {
            // If the link drops this notice too, it is sent again.
            let notice = state.send_last(node, i, number).ok();
            let needs_notice = notice.is_none();
            last_notice = notice.or(last_notice);
            let to = &mut state.to[i];
            (to.needs_notice, to.lost) = (needs_notice, to.lost.filter(|_| needs_notice));
            to.may_have_lost &= needs_notice;
        }
    }
    if state.to.iter().any(|to| to.is_present && (to.needs_notice || to.behind.is_some())) {
        publisher.retry_later();
    }
    drop(state);
    // Spawn without the lock. If the node has stopped, the task is dropped immediately, and its `Drop` takes
    // the lock.
    for task in tasks {
        let _ = node.spawn(catch_up(task, node.downgrade()));
    }
    last_notice
}

/// A handle for the task that replays earlier messages to one hub. If the task ends early, the next call to
/// [`sync_hubs`] starts a new one.
struct CatchUpTask(Arc<Publisher>, HubAddress);

impl Drop for CatchUpTask {
    fn drop(&mut self) {
        self.with(|behind| behind.has_task = false);
    }
}

async fn catch_up(to: CatchUpTask, node: WeakCluster) {
    if to.with(|behind| behind.next.is_none()) == Some(true) && !to.begin(&node).await {
        return;
    }
    while let Some(node) = node.upgrade()
        && let Some(last) = to.send_some(&node)
    {
        drop(node);
        // When this completes, all earlier messages have either arrived or failed.
        let _ = last.await;
    }
}

impl CatchUpTask {
    fn with<T>(&self, change: impl FnOnce(&mut CatchUpState) -> T) -> Option<T> {
        let (mut state, (node, hub)) = (self.0.lock(), &self.1);
        let to = state.to.iter_mut().find(|to| to.node == *node && to.hub == *hub);
        to.and_then(|to| to.behind.as_mut()).map(change)
    }

    /// Asks the hub's node how long the hub has been open, and determines the first message to replay.
    /// Returns `false` if the request fails or the hub has been removed.
    async fn begin(&self, node: &WeakCluster) -> bool {
        let (publisher, (id, hub)) = (&self.0, &self.1);
        let requests = publisher.common.age_requests(id);
        let _permit = requests.acquire().await;
        let (Some(peer), asked) = (node.upgrade().and_then(|node| node.peer(id)), Instant::now()) else {
            return false;
        };
        let open_for = match peer.ask(&OpenFor(*hub), REQUEST_TIMEOUT).await {
            Ok(open_for) => open_for,
            // Older releases have no handler for this request. Their hubs get the messages published since
            // this node learned of them.
            Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))) => None,
            Err(error) => {
                tracing::debug!(%id, %error, "failed to ask a peer for the age of its subscription");
                return false;
            }
        };
        let mut state = publisher.lock();
        // The peer received the request after `asked`, so the result is no later than the time at which the
        // hub opened. The margin allows for clock drift.
        let opened = open_for.map(|open_for| asked.checked_sub(open_for + open_for / 1000));
        // Do not replay messages that an earlier instance of this node published, because peers would
        // attribute them to this instance.
        let is_before = |at| opened.is_some_and(|opened| opened.is_none_or(|opened| opened < at));
        let oldest = state.renamed.filter(|(at, _)| is_before(*at)).map_or(1, |(_, first)| first);
        let since = opened.map(|opened| state.recent.since(opened).max(oldest));
        let Some(at) = state.to.iter().position(|to| to.node == *id && to.hub == *hub) else { return false };
        let live = since.map_or(state.to[at].first, |since| since.min(state.to[at].first));
        state.begin(at, live, oldest);
        let to = &mut state.to[at];
        let first = to.first;
        if let Some(behind) = &mut to.behind {
            behind.next.get_or_insert(first);
        }
        true
    }

    /// Replays the next batch of messages to the hub, and returns a future for the batch's delivery. Returns
    /// `None` in these cases:
    ///
    /// - The hub has caught up.
    /// - The hub's node is no longer a member.
    /// - A message cannot be queued.
    /// - This node is between two instances.
    fn send_some(&self, node: &Cluster) -> Option<Sent> {
        let (mut guard, (id, hub)) = (self.0.lock(), &self.1);
        if self.0.common.awaits_new_instance(node, id) {
            return None;
        }

        let state = &mut *guard;
        let at = state.to.iter().position(|to| to.is_present && to.node == *id && to.hub == *hub)?;
        let mut next = state.to[at].behind.as_ref()?.next?;
        state.send_keeps_last(node, at).ok()?;
        let kept = state.recent.first().unwrap_or(state.number + 1);
        if next < kept {
            // Report the messages that are no longer buffered as missed.
            let notice = state.send_last(node, at, kept - 1).ok()?;
            drop(notice);
            next = kept;
        }
        let (mut bytes, mut pieces) = (0, Vec::new());
        for piece in state.recent.from(next) {
            // Messages from before the subscription are not traced, whether the publisher or a hub retained
            // them.
            let trace = piece.trace.as_deref().copied().filter(|_| piece.number >= state.to[at].live);
            pieces.push((piece.number, piece.ends, piece.bytes.clone(), trace));
            bytes += piece.bytes.len();
            if piece.ends && (pieces.len() >= MAX_BATCH_MESSAGES || bytes >= MAX_BATCH_BYTES) {
                break;
            }
        }
        let (mut sent, mut is_full) = (Vec::new(), false);
        for (number, ends, bytes, trace) in pieces {
            let Ok(piece) = state.send(node, at, bytes, trace) else {
                is_full = true;
                break;
            };
            sent.push(piece);
            if ends {
                next = number + 1;
                state.to[at]
                    .behind
                    .iter_mut()
                    .for_each(|behind| behind.report(number, std::mem::take(&mut sent)));
            }
        }
        let last = state.send_last(node, at, next - 1).ok();
        let is_done = next > state.number;
        let to = &mut state.to[at];
        (to.needs_notice, to.may_have_lost) = (last.is_none(), last.is_none());
        if is_done {
            to.behind = None;
            return None;
        }
        to.behind.iter_mut().for_each(|behind| behind.next = Some(next));
        last.filter(|_| !is_full)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::registry::entry::{Entry, Record, Role};
    use crate::registry::replica::Event;

    #[test]
    fn sync_hubs_returns_when_the_node_has_stopped_and_a_hub_is_behind() {
        let (sender, returned) = mpsc::channel();
        std::thread::spawn(move || {
            actix::System::new().block_on(async {
                let node = Cluster::builder("a").bind_addr("127.0.0.1:0").start().await.unwrap();
                let key = ("prices".into(), "price/1");
                let publisher = Publisher::new::<OpenFor>(key, 1, Vec::new(), Arc::default(), Arc::default());
                publisher.lock().number = 1;
                let record =
                    Record { name: "prices".into(), kind: "price/1".into(), label: None, role: Role::Hub };
                let hub = Entry::new(NodeId::new("b", 1), 1, record);
                publisher.apply(&Event::Up(Arc::new(hub)), true);
                node.shutdown().await;
                sync_hubs(&Arc::new(publisher), &node);
                sender.send(()).unwrap();
            });
        });
        returned.recv_timeout(Duration::from_secs(10)).expect("`sync_hubs` deadlocked on its own lock");
    }
}
