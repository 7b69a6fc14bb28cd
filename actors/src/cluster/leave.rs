//! The steps of a graceful leave, which [`Cluster::leave`](crate::Cluster::leave) documents. Each step gets a share of
//! the remaining time, so that the later steps always run.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use crate::cluster::handle::HandleContext;
use crate::context::actor_messages::{ToDelegates, ToQueue, ToState};
use crate::joining::push_pull_now::push_pull_before_leave;
use crate::messaging::context::MessagingContext;
use crate::metrics::{DropReason, StateCounts};
use crate::public_types::Stopped;
use crate::public_types::leave_report::LeaveReport;
use crate::runtime::clock::MAX_DURATION;
use crate::runtime::inbox::Item;
use crate::runtime::{Inbox, ResponseSender, after, now};

/// The interval at which a leave checks handlers and links. Polling spares each message a notification.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The maximum time that is reserved for the steps after the wait for accepted messages. At most half of the
/// remaining time is reserved.
const MAX_RESERVED_TIME: Duration = Duration::from_secs(4);

/// Maximum number of times that a command is sent to an actor that panics.
const MAX_ATTEMPTS: usize = 3;

/// Returns the share of a leave's timeout that the handlers of `BeforeLeave` get.
pub(crate) fn time_before_leave(within: Duration) -> Duration {
    within / 4 * 3
}

impl HandleContext {
    /// Runs the leave on the node's thread, and meanwhile logs what it waits for.
    pub(crate) async fn leave(self: &Arc<Self>, within: Duration) -> Result<LeaveReport, Stopped> {
        let _leaving = self.life.begin_leave();

        let node = self.clone();
        let leave = async move {
            tokio::select! {
                biased;
                report = node.run_leave(within.min(MAX_DURATION)) => report,
                never = node.core.log_waits() => match never {},
            }
        };
        let report = self.run_on_node_thread(leave).await?;

        // After a panic, report that the leave was not announced.
        Ok(report.unwrap_or(LeaveReport::new(false)))
    }

    async fn run_leave(&self, within: Duration) -> LeaveReport {
        let deadline = after(within);
        // In a shutdown, the handoff has begun before the leave, so the losses count from the start of the shutdown.
        let shutdown_start = self.life.borrow().shutdown;
        let baseline = shutdown_start.unwrap_or_else(|| self.losses_until_now());

        // New messages are refused until the guard is dropped at the end of this function.
        let (_messages_refused, failed_handoffs) = self.hand_off(within).await;

        // Accepted work may still send requests and write to shared maps, so it precedes the other steps.
        let reserved_time = half_of_time_until(deadline).min(MAX_RESERVED_TIME);
        let work_deadline = deadline - reserved_time;
        self.finish_work(work_deadline).await;
        let unforwarded_count = self.flush_recipients(work_deadline).await;

        // Hand the shared maps and states to the peers. From now on, writes to them are refused too.
        let timeout = half_of_time_until(deadline);
        let ((_writes_refused, mut lost_maps), lost_values) =
            tokio::join!(biased; self.local_maps.hand_over(timeout), self.hand_over_states(timeout));
        lost_maps.extend(lost_values);

        // A node without peers cannot notify any, so its leave counts as announced.
        let view = self.core.view();
        let is_alone = view.alive().all(|member| member.id == view.local().id);

        let delivery_deadline = after(half_of_time_until(deadline));
        let (delivered_count, undelivered_count) = self.deliver_outgoing(delivery_deadline).await;
        let unfinished_uploads = self.report_unfinished_uploads();

        let recipient_count = self.announce_leave(deadline).await;
        let is_announced = recipient_count.is_some_and(|count| count > 0 || is_alone);

        // The counters cover the node's whole life, so subtract the baseline.
        let states = self.core.counters.keyed.state_counts();
        let unfinished_messages = self.report_unhandled();
        let unhandled = unfinished_messages + self.core.intake.lost() - baseline.lost_messages;
        let lost_states = self.report_lost_states(states, baseline.states.lost, &lost_maps);
        LeaveReport {
            drained: delivered_count,
            discarded: undelivered_count + unforwarded_count + unfinished_uploads,
            unhandled,
            lost_states,
            uncertain_states: states.uncertain - baseline.states.uncertain,
            lost_maps,
            failed_handoffs,
            ..LeaveReport::new(is_announced)
        }
    }

    /// Hands the application's push/pull states to a member that has them too. Returns the keys of those that are lost.
    async fn hand_over_states(&self, timeout: Duration) -> Vec<String> {
        if self.shared_state_count.load(Relaxed) == 0 {
            return Vec::new();
        }
        let deadline = after(timeout);
        let hand_over = |responder| ToDelegates::HandOverStates { deadline, responder };
        command(&self.shared.mailboxes.delegates, hand_over).await.unwrap_or_default()
    }

    /// Waits for the handlers, and for the uploads that have already begun. Later uploads do not count, because a
    /// steady series of uploads must not prolong the leave.
    async fn finish_work(&self, deadline: Instant) {
        // IDs only grow, so all transfers that have begun have a lower ID than this.
        let first_later_transfer = self.core.next_id();

        self.finish_messages(deadline).await;

        let _wait = self.core.waits.begin("outgoing uploads and responses".to_owned());
        wait_while(deadline, || self.messaging.transfers.has_older_than(first_later_transfer)).await;
    }

    /// Waits for the messages in remote `Recipient`s and in the overflow. Returns how many it abandons in the former.
    async fn flush_recipients(&self, deadline: Instant) -> u64 {
        let _wait = self.core.waits.begin("the messages in remote recipients".to_owned());
        let MessagingContext { forwarders, links, .. } = &*self.messaging;
        let has_messages = forwarders.watch_messages();
        wait_while(deadline, &has_messages).await;
        let messages = if has_messages() { forwarders.discard() } else { 0 };
        wait_while(deadline, || links.budgets.overflow_bytes() > 0).await;
        if messages > 0 {
            self.core.counters.count_drops(DropReason::Undelivered, messages);
            tracing::warn!(
                node = %self.core.logs.node(), messages,
                "leaving before remote recipients have forwarded their messages"
            );
        }
        messages as u64
    }

    /// Delivers the queued messages, responses, uploads and gossip concurrently. Returns the number of acknowledged
    /// messages and the number of abandoned messages.
    async fn deliver_outgoing(&self, deadline: Instant) -> (u64, u64) {
        let messages = self.messaging.links.drain(&self.core, deadline);
        let responses = self.deliver_responses(deadline);
        let uploads = wait_while(deadline, || self.messaging.transfers.count() > 0);
        let gossip = timeout_at(deadline.into(), self.flush_gossip());
        let (message_counts, ..) = tokio::join!(messages, responses, uploads, gossip);
        message_counts
    }

    async fn deliver_responses(&self, deadline: Instant) {
        // The returned function tells whether any caller has yet to confirm a response.
        let mut has_pending_responses = self.inbounds.watch_responses(&self.core);
        wait_while(deadline, &mut has_pending_responses).await;
        if has_pending_responses() {
            tracing::warn!(node = %self.core.logs.node(), "leaving before the callers have confirmed all responses");
        }
    }

    /// Sends this node's queued broadcasts, and the unsent changes of its shared states.
    async fn flush_gossip(&self) {
        let broadcasts = async {
            if self.messaging.has_queued_broadcasts() {
                command(&self.shared.mailboxes.queue, ToQueue::Flush).await;
            }
        };
        let shared_states = async {
            if self.shared_state_count.load(Relaxed) > 0 {
                push_pull_before_leave(&self.shared).await;
            }
        };
        tokio::join!(broadcasts, shared_states);
    }

    /// Tells the peers that this node has left, and waits briefly for them to disconnect. Returns the number of
    /// recipients of the leave message, or `None` if the message could not be sent.
    async fn announce_leave(&self, deadline: Instant) -> Option<usize> {
        let sent = timeout_at(deadline.into(), self.send_leave_message()).await;
        let recipient_count = sent.unwrap_or(None);

        // The leave message is a datagram. If UDP may be blocked, also send it over streams to a few members, which
        // gossip it.
        let may_lack_udp = self.core.counters.udp_lost.load(Relaxed) > 0;
        if may_lack_udp {
            let _ = timeout_at(deadline.into(), push_pull_before_leave(&self.shared)).await;
        }

        // Messages for the application may cross the leave message, and are refused. Wait until their senders have
        // received the refusals, which they show by closing their connections.
        if self.core.intake.has_handlers() {
            let close_deadline = deadline.min(after(self.core.config.probe_timeout));
            wait_while(close_deadline, || self.inbounds.has_connections(&self.core)).await;
        }
        recipient_count
    }

    /// Marks this node as left in its own table, and sends the leave message. Returns the number of recipients.
    async fn send_leave_message(&self) -> Option<usize> {
        let mailboxes = &self.shared.mailboxes;
        let message = command(&mailboxes.state, |responder| ToState::Leave { responder }).await?;
        command(&mailboxes.queue, |responder| ToQueue::SendLeave(Box::new((message.clone(), responder))))
            .await
    }

    /// Logs and returns the number of messages that the handlers have not finished.
    fn report_unhandled(&self) -> u64 {
        let messages = self.core.intake.unfinished();
        if messages > 0 {
            tracing::warn!(
                node = %self.core.logs.node(), messages,
                "leaving before the handlers have finished their messages"
            );
        }
        messages
    }

    /// Logs and returns the number of outgoing uploads that are still in flight.
    fn report_unfinished_uploads(&self) -> u64 {
        let uploads = self.messaging.transfers.count();
        if uploads > 0 {
            tracing::warn!(node = %self.core.logs.node(), uploads, "leaving before the outgoing uploads have finished");
        }
        uploads
    }

    /// Logs and returns the number of keyed actor states that the leave has lost or has not handed off.
    fn report_lost_states(&self, states: StateCounts, lost_before: u64, lost_maps: &[String]) -> u64 {
        let node = self.core.logs.node();
        // `held` counts the states that are still on this node, and that end with it.
        let StateCounts { lost, held, .. } = states;
        if held > 0 {
            tracing::warn!(%node, states = held, "leaving without handing off keyed actor states because their thread is blocked");
        }

        let keyed_states = lost - lost_before + held;
        let has_losses = keyed_states > 0 || !lost_maps.is_empty();
        // `stops_alone` is set only for a replica that has no seeds, and has never had a peer.
        if self.core.waits.stops_alone.load(Relaxed) && has_losses {
            tracing::warn!(%node, keyed_states, shared_values = ?lost_maps, "state without a file ends with the only replica");
        }
        keyed_states
    }
}

fn half_of_time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(now()) / 2
}

/// Sends an idempotent command to an actor, and returns the response. Repeats the command if the actor panics.
pub(super) async fn command<T: Item, R>(
    inbox: &Inbox<T>,
    build: impl Fn(ResponseSender<R>) -> T,
) -> Option<R> {
    for _ in 0..MAX_ATTEMPTS {
        let (responder, response) = oneshot::channel();
        inbox.command(build(responder)).ok()?;
        // An actor that panics drops the response channel.
        if let Ok(response) = response.await {
            return Some(response);
        }
    }
    None
}

pub(super) async fn wait_while(deadline: Instant, mut is_pending: impl FnMut() -> bool) {
    let finished = async {
        while is_pending() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout_at(deadline.into(), finished).await;
}
