//! The steps of a graceful leave. Each step gets a share of the remaining time, so that the later steps always run.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::lock;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use crate::cluster::handle::HandleNode;
use crate::cluster::life::ShutdownStart;
use crate::context::actor_messages::{ToQueue, ToState};
use crate::joining::push_pull_now::push_pull_before_leave;
use crate::metrics::{DropReason, StateCounts};
use crate::public_types::leave_report::LeaveReport;
use crate::public_types::{BeforeLeave, Stopped};
use crate::runtime::clock::FAR;
use crate::runtime::inbox::Item;
use crate::runtime::{Inbox, Reply, after, now};

/// The interval at which a leave checks handlers and links. Polling spares each message a notification.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The time that accepted work leaves for the later steps, unless that is more than half of the remaining time.
const TIME_AFTER_WORK: Duration = Duration::from_secs(4);

/// Maximum number of times that a command is sent to an actor that panics.
const MAX_ATTEMPTS: usize = 3;

/// Returns the share of a leave's timeout that the handlers of `BeforeLeave` get.
pub(crate) fn time_before_leave(within: Duration) -> Duration {
    within / 4 * 3
}

impl HandleNode {
    pub(crate) async fn leave(self: &Arc<Self>, within: Duration) -> Result<LeaveReport, Stopped> {
        let _not_ready = self.life.begin_leave();
        let node = self.clone();
        let leave = async move {
            tokio::select! {
                biased;
                report = node.run_leave(within.min(FAR)) => report,
                never = node.core.log_waits() => match never {},
            }
        };
        Ok(self.work(leave).await?.unwrap_or(LeaveReport::new(false)))
    }

    async fn run_leave(&self, within: Duration) -> LeaveReport {
        let end = after(within);
        let half_of_the_rest = || end.saturating_duration_since(now()) / 2;
        // In a shutdown, the handoff has begun before the leave.
        let shutdown = self.life.borrow().shutdown;
        let ShutdownStart { lost_before, lost_messages, .. } =
            shutdown.unwrap_or_else(|| self.losses_until_now());

        self.notify_before_leave(time_before_leave(within)).await;

        // Accepted work may still send requests and write to shared maps, so it precedes the other steps.
        let _refusal = self.core.intake.refuse();
        let end_of_work = end - half_of_the_rest().min(TIME_AFTER_WORK);
        self.finish_work(end_of_work).await;
        let unforwarded = self.flush_recipients(end_of_work).await;

        let (_refused, lost_maps) = self.replicas.hand_over(half_of_the_rest()).await;
        let view = self.core.view();
        let is_alone = !view.alive().any(|member| member.id != view.local().id);

        let deadline = after(half_of_the_rest());
        let ((drained, discarded), (), (), _) = tokio::join!(
            self.messaging.links.drain(&self.core, deadline),
            self.deliver_responses(deadline),
            wait_while(deadline, || self.messaging.transfers.count() > 0),
            timeout_at(deadline.into(), self.flush_gossip()),
        );
        let discarded = discarded + unforwarded + self.report_unfinished_uploads();

        let recipients = self.announce_leave(end).await;
        let states = self.core.counters.keyed.state_counts();
        LeaveReport {
            drained,
            discarded,
            unhandled: self.report_unhandled() + self.core.intake.lost() - lost_messages,
            lost_states: self.report_lost_states(states, lost_before.lost, &lost_maps),
            uncertain_states: states.uncertain - lost_before.uncertain,
            lost_maps,
            ..LeaveReport::new(recipients.is_some_and(|recipients| recipients > 0 || is_alone))
        }
    }

    /// Sends `BeforeLeave` to the registered actors, and waits for their responses.
    async fn notify_before_leave(&self, within: Duration) {
        let deadline = after(within);
        let actors = lock(&self.before_leave).clone();
        let answers: Vec<_> =
            actors.iter().map(|actor| actor.send(BeforeLeave { within, deadline })).collect();
        for answer in answers {
            let _ = timeout_at(deadline.into(), answer).await;
        }
    }

    /// Waits for the handlers, and for the uploads that have begun. Steady uploads must not prolong the leave.
    async fn finish_work(&self, deadline: Instant) {
        let next_transfer = self.core.number();

        let wait = self.core.waits.begin("the handlers of accepted messages".to_owned());
        wait_while(deadline, || self.core.intake.unfinished() > 0).await;
        drop(wait);

        let _wait = self.core.waits.begin("outgoing uploads and responses".to_owned());
        wait_while(deadline, || self.messaging.transfers.has_older_than(next_transfer)).await;
    }

    /// Moves the messages of remote `Recipient`s to the send queues. Returns the number of abandoned messages.
    async fn flush_recipients(&self, deadline: Instant) -> u64 {
        let _wait = self.core.waits.begin("the messages in remote recipients".to_owned());
        let messages = self.messaging.relays.flush(deadline).await;
        if messages > 0 {
            self.core.counters.drop_many(DropReason::Undelivered, messages);
            tracing::warn!(
                node = %self.core.logs.node(), messages,
                "leaving before remote recipients have forwarded their messages"
            );
        }
        messages as u64
    }

    async fn deliver_responses(&self, deadline: Instant) {
        let mut are_pending = self.inbounds.watch_responses(&self.core);
        wait_while(deadline, &mut are_pending).await;
        if are_pending() {
            tracing::warn!(node = %self.core.logs.node(), "leaving before the callers have confirmed all responses");
        }
    }

    /// Sends this node's queued broadcasts, and the unsent changes of its shared states.
    async fn flush_gossip(&self) {
        let flushed = async {
            if self.messaging.has_queued_broadcasts() {
                command(&self.shared.mailboxes.queue, ToQueue::Flush).await;
            }
        };
        let exchanged = async {
            if self.shares.load(Relaxed) > 0 {
                push_pull_before_leave(&self.shared).await;
            }
        };
        tokio::join!(flushed, exchanged);
    }

    /// Sends the leave message. Returns the number of its recipients, or `None` if it could not be sent.
    async fn announce_leave(&self, end: Instant) -> Option<usize> {
        let sent = async {
            let message = command(&self.shared.mailboxes.state, |reply| ToState::Leave { reply }).await?;
            command(&self.shared.mailboxes.queue, |reply| {
                ToQueue::SendLeave(Box::new((message.clone(), reply)))
            })
            .await
        };
        let recipients = timeout_at(end.into(), sent).await.ok().flatten();

        // The leave message is a datagram. If UDP may be blocked, also send it over streams to a few members, which
        // gossip it.
        if self.core.counters.udp_lost.load(Relaxed) > 0 {
            let _ = timeout_at(end.into(), push_pull_before_leave(&self.shared)).await;
        }

        // Messages for the application may cross the leave message. Their senders close the connections when they
        // have received the refusals.
        if self.core.intake.has_handlers() {
            let deadline = end.min(after(self.core.config.probe_timeout));
            wait_while(deadline, || self.inbounds.has_connections(&self.core)).await;
        }
        recipients
    }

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

    fn report_unfinished_uploads(&self) -> u64 {
        let uploads = self.messaging.transfers.count();
        if uploads > 0 {
            tracing::warn!(node = %self.core.logs.node(), uploads, "leaving before the outgoing uploads have finished");
        }
        uploads
    }

    fn report_lost_states(&self, states: StateCounts, lost_before: u64, lost_maps: &[String]) -> u64 {
        let node = self.core.logs.node();
        let StateCounts { lost, held, .. } = states;
        if held > 0 {
            tracing::warn!(%node, states = held, "leaving without handing off keyed actor states because their thread is blocked");
        }

        let keyed_states = lost - lost_before + held;
        if self.core.waits.stops_alone.load(Relaxed) && (keyed_states > 0 || !lost_maps.is_empty()) {
            tracing::warn!(%node, keyed_states, shared_values = ?lost_maps, "state without a file ends with the only replica");
        }
        keyed_states
    }
}

/// Sends an idempotent command to an actor, and returns the response. Repeats the command if the actor panics.
async fn command<T: Item, R>(inbox: &Inbox<T>, build: impl Fn(Reply<R>) -> T) -> Option<R> {
    for _ in 0..MAX_ATTEMPTS {
        let (reply, response) = oneshot::channel();
        inbox.command(build(reply)).ok()?;
        if let Ok(response) = response.await {
            return Some(response);
        }
    }
    None
}

async fn wait_while(deadline: Instant, mut is_pending: impl FnMut() -> bool) {
    let finished = async {
        while is_pending() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let _ = timeout_at(deadline.into(), finished).await;
}
