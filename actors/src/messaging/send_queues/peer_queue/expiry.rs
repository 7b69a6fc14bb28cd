//! Removes the messages that have waited too long, or that their senders no longer need.

use std::time::Instant;

use memberlist_protocol::link::{Carrier, Lane};
use memberlist_protocol::wire::handler_name::HandlerName;

use super::{Link, LinkState, end_message, fail_requests};
use crate::messaging::send_queues::message::{EndedMessages, MessageKind, OutboundMessage};
use crate::public_types::Cause;
use crate::runtime::Core;

/// The number of widened windows above which a busy link forgets them too.
const MAX_WINDOWS: usize = 1024;

impl Link {
    /// Removes cancelled messages from the queue. Also removes requests that have expired or whose caller has
    /// stopped waiting.
    pub(crate) fn purge(&self, core: &Core, now: Instant) {
        self.update(core, |state, ended| {
            state.remove_abandoned_requests();
            state.actors.limit_answers();
            // A handler that was fast may be slow at the next burst.
            if state.is_idle(Carrier::Main) || state.lines.acknowledged.len() > MAX_WINDOWS {
                state.lines.acknowledged.clear();
            }
            state.lines.must_release = true;
            state.remove_obsolete(|_| true, now, ended);
        });
    }

    /// Removes the unsent requests for `handler` that have expired by `deadline`. They fail as not executed.
    pub(crate) fn expire_requests(&self, core: &Core, handler: HandlerName<'static>, deadline: Instant) {
        self.update(core, |state, ended| state.remove_obsolete(|name| name == handler, deadline, ended));
    }

    /// Fails all messages that are queued for a connection. Called when the connection has been down for too
    /// long. If the connection is up again, does nothing and returns false.
    pub(crate) fn give_up(&self, core: &Core, carrier: Carrier) -> bool {
        self.update(core, |state, ended| {
            let connection = &mut state.connections[carrier as usize];
            if connection.is_up {
                return false;
            }
            connection.is_requested = false;
            state.resume_all();

            // The messages that were sent have an unknown outcome, unlike those that are still unsent.
            let LinkState { queue, requests, .. } = state;
            queue.give_up(carrier, |outbound, id, outcome| {
                end_message(ended, requests, outbound, id, outcome);
            });
            let unsent = state.take_unsent(|_| true, |lane, _| lane.carrier() == carrier);
            ended.extend(unsent.map(|(lane, outbound)| outbound.never_sent(lane, Cause::LinkLost)));

            // All responses arrive over the main connection, and so does what the held messages wait for.
            if carrier == Carrier::Main {
                fail_requests(std::mem::take(&mut state.requests), Cause::LinkLost);
                let held = state.take_held(|_| true, |_, _| true);
                ended.extend(held.map(|(lane, outbound)| outbound.never_sent(lane, Cause::LinkLost)));
            }
            true
        })
    }
}

impl LinkState {
    /// Removes the unsent messages that are selected by their handler and by themselves.
    pub(super) fn take_unsent(
        &mut self,
        selects_handler: impl Fn(HandlerName<'static>) -> bool,
        selects: impl Fn(Lane, &OutboundMessage) -> bool,
    ) -> impl Iterator<Item = (Lane, OutboundMessage)> {
        let mut taken = Vec::new();
        self.queue.take_back(
            |lane, message| selects(lane, message) && selects_handler(message.kind.handler()),
            |lane, message| taken.push((lane, message)),
        );
        taken.into_iter().chain(self.take_held(selects_handler, selects))
    }

    fn remove_obsolete(
        &mut self,
        selects_handler: impl Fn(HandlerName<'static>) -> bool,
        now: Instant,
        ended: &mut EndedMessages,
    ) {
        let is_obsolete = |_lane, outbound: &OutboundMessage| match outbound.kind {
            MessageKind::Ask(_, deadline) => deadline <= now,
            MessageKind::Tell(_) | MessageKind::Broadcast => outbound.report.is_cancelled(),
        };
        for (lane, outbound) in self.take_unsent(selects_handler, is_obsolete) {
            let cause = if outbound.report.is_cancelled() { Cause::Invalidated } else { Cause::Expired };
            ended.push(outbound.never_sent(lane, cause));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::messaging::handlers::tests::{node, simulate};
    use crate::messaging::send_queues::delivery::DeliveryReport;
    use crate::runtime::now;

    #[test]
    fn expired_request_counts_as_dropped_in_the_status_of_its_link() {
        simulate(async {
            let node = node().await;
            let own = node.core.view.borrow().local().id.clone();
            let link = node.messaging.link_to(&own).unwrap();
            let request = MessageKind::Ask(HandlerName::of("number/1"), now());
            let outbound =
                OutboundMessage::new(request, Bytes::from_static(b"1").into(), DeliveryReport::Log);
            assert!(link.send(&node.core, Lane::Ordered, outbound).is_ok());
            link.purge(&node.core, now());
            assert_eq!((link.status().queued, link.status().dropped), (0, 1));
        });
    }
}
