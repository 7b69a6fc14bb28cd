//! Events of a node, for the actors and streams of the program.

use actix::Recipient;
use futures_core::Stream;

use crate::actor_messages::ToDelegates;
use crate::api::cluster::Cluster;
use crate::api::pump::Events;
use crate::api::registration::Registration;
use crate::api::subscription::Subscription;
use crate::public_types::{BeforeLeave, LinkEvent, MemberEvent, NodeEvent, Pinged, Replay, Stopped};
use crate::runtime::Subscribing;
use crate::supervisor::lock;

impl Cluster {
    /// Sends each member event to an actor. First comes what `replay` asks for, then events with
    /// consecutive numbers. If the actor lags behind by more than
    /// [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) events, it gets a
    /// snapshot in place of those that it missed.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn subscribe(&self, to: Recipient<MemberEvent>, replay: Replay) -> Result<Subscription, Stopped> {
        self.node().register(Registration::events(to, replay))
    }

    /// Sends the events of the node itself to an actor.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn subscribe_node(&self, to: Recipient<NodeEvent>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::node_events(to))
    }

    /// Sends the events of the links to peers to an actor: see [`LinkEvent`]. At most
    /// [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) may wait for it;
    /// beyond that the newest are dropped and counted. A link is connected only while it has something
    /// to send, and the node decides when.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn subscribe_links(&self, to: Recipient<LinkEvent>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::link_events(to))
    }

    /// Sends an actor each direct answer to this node's probes that came in time, with the round-trip
    /// time and the member's [payload](Cluster::set_ping_payload). At most
    /// [`Config::subscriber_queue_depth`](crate::Config::subscriber_queue_depth) may wait for it;
    /// beyond that the newest are dropped and counted. Answers to [`Cluster::ping`] are not among them.
    ///
    /// # Errors
    /// [`Stopped`].
    pub fn subscribe_pings(&self, to: Recipient<Pinged>) -> Result<Subscription, Stopped> {
        self.node().register(Registration::pings(to))
    }

    /// Sends an actor [`BeforeLeave`] at the start of each [`leave`](Cluster::leave), while the node is
    /// still a member and messages still travel, so that it can hand its work to others. The node
    /// waits for the answers of all such actors, for at most three quarters of the time that the
    /// leave may take. This lasts until the actor stops.
    pub fn before_leave(&self, to: Recipient<BeforeLeave>) {
        let mut all = lock(&self.node().before_leave);
        all.retain(Recipient::connected);
        all.push(to);
    }

    /// The member events as a stream, in the order and with the snapshots of [`Cluster::subscribe`]. It
    /// ends with the node. It also ends if an actor of the node panics over the subscription itself;
    /// then subscribe again.
    pub fn events(&self, replay: Replay) -> impl Stream<Item = MemberEvent> + Send + use<> {
        let node = self.node();
        let (events, queue) = Events::new(node);
        let subscribing = Subscribing { number: node.number(), queue: Some(queue), replay, pump: None };
        // A node that has stopped ends the stream at once.
        let _ = node.mailboxes.delegates.insist(ToDelegates::Subscribe(subscribing));
        events
    }
}
