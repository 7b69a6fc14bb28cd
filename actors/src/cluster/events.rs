//! Subscriptions to the events of a node.

use actix::Recipient;
use futures_core::Stream;

use crate::cluster::Cluster;
use crate::cluster::pump::Events;
use crate::cluster::registration::Registration;
use crate::context::actor_messages::ToDelegates;
use crate::messaging::subscription::Subscription;
use crate::public_types::{BeforeLeave, LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, Stopped};
use crate::runtime::NewSubscription;

impl Cluster {
    /// Subscribes an actor to membership events. This is the usual way to follow the membership. An
    /// [async function](crate::handler_fn) can be used instead of an actor.
    ///
    /// The actor first receives the initial events selected by `replay`, followed by live events with
    /// consecutive sequence numbers. If the actor falls behind by more than
    /// [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) events, it receives a
    /// snapshot of the membership in place of the missed events.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(alias = "EventDelegate")]
    pub fn subscribe(&self, to: Recipient<MemberEvent>, replay: Replay) -> Result<Subscription, Stopped> {
        self.node().register(Registration::events(to, replay))
    }

    /// Subscribes an actor to events about this node, such as losing contact with the cluster or the restart
    /// of an internal actor. Use this to monitor the local node. For events about members, use
    /// [`subscribe`](Self::subscribe).
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn subscribe_node(&self, to: Recipient<NodeEvent>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::node_events(to))
    }

    /// Subscribes an actor to [`LinkEvent`]s, for diagnostics.
    ///
    /// The node opens and closes connections on demand, so a link that goes down does not mean that the peer
    /// has failed. Use [`subscribe`](Self::subscribe) to detect failures.
    ///
    /// Up to [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) events are queued for
    /// the actor. Further events are dropped and counted.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub fn subscribe_links(&self, to: Recipient<LinkEvent>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::link_events(to))
    }

    /// Subscribes an actor to the round-trip times of this node's probes, for diagnostics.
    ///
    /// The actor receives a [`Pinged`] event for each direct probe that is acknowledged in time. Calls to
    /// [`Cluster::ping`] produce no event. Up to
    /// [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) events are queued for the
    /// actor. Further events are dropped and counted.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    #[doc(alias = "PingDelegate", alias = "NotifyPingComplete")]
    pub fn subscribe_pings(&self, to: Recipient<Pinged>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::pings(to))
    }

    /// Registers an actor to receive [`BeforeLeave`] in each [`leave`](Cluster::leave), so that it can hand off its work.
    /// A further call for the same actor has no effect. The registration ends when the actor stops, even by a panic, so
    /// [supervise](crate::supervisor) an actor whose state outlives its panics.
    ///
    /// `BeforeLeave` arrives after the last message from a peer has been handled. The node is then
    /// [leaving](crate::Phase::Leaving), and refuses the messages of its peers, including those that respond to the
    /// handoff. The actor can still ask its peers, its own node and a [`Ring`](crate::Ring).
    ///
    /// A handoff fails in these cases, which the node logs and counts in
    /// [`failed_handoffs`](crate::LeaveReport::failed_handoffs):
    ///
    /// - The accepted messages were not finished within a quarter of the leave's timeout.
    /// - The actor has not responded within three quarters of that timeout.
    /// - The actor has panicked or stopped instead of responding.
    pub fn before_leave(&self, to: Recipient<BeforeLeave>) {
        self.node().application_hooks.add(to);
    }

    /// Returns a stream of membership events. Use this if you need a `Stream`, for example in a `select!`
    /// loop, and [`subscribe`](Self::subscribe) otherwise.
    ///
    /// Ordering and snapshots are the same as for [`Cluster::subscribe`]. The stream ends when the node
    /// stops.
    #[doc(alias = "ChannelEventDelegate")]
    pub fn events(&self, replay: Replay) -> impl Stream<Item = MemberEvent> + Send + use<> {
        let node = self.node();
        let (events, queue) = Events::new(&node.core);
        let number = node.core.next_id();
        let subscription = NewSubscription { number, queue: Some(queue), replay, pump: None };

        // If the node has stopped, the stream ends immediately.
        let _ = node.shared.mailboxes.delegates.push_unbounded(ToDelegates::Subscribe(subscription));
        events
    }
}
