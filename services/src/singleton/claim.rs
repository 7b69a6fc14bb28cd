//! Claims, which register an actor as the only one with its name.

use actix::Recipient;
use actix_memberlist::PeerMessage;

use crate::registry::error::ServicesError;
use crate::registry::registration::Registration;
use crate::services::{ActorHooks, Services};

impl Services {
    /// Registers an actor as a cluster singleton: the only actor with this name for messages of type `M`.
    ///
    /// To run work on one node, prefer [`schedule`](Services::schedule) or
    /// [`while_claimed`](Services::while_claimed), and for an actor, [`stand_by`](Services::stand_by). They
    /// handle failover and deploys for you. `claim` makes one attempt on any replica, and fails if the name is taken.
    /// Its name does not move at a drain.
    ///
    /// Claims are best-effort. Two actors both get the name if they claim it concurrently, or on opposite
    /// sides of a partition. As soon as their nodes learn of each other, the same claim wins on all nodes.
    /// The losing registration then [ends](Registration::ended). These rules decide which holder wins:
    ///
    /// - If one side of the partition had at least half of the members, the holder on that side keeps the
    ///   name. That holder can be the original holder, or a successor that claimed the name during the
    ///   partition.
    /// - If the original holder was isolated or paused, a successor that reached at least half of the members
    ///   wins, even in a cluster of two nodes. The original holder's state is stale, so it loses the claim
    ///   even if the successor has already released the name.
    /// - If no side had at least half of the members, the original holder wins.
    ///
    /// The losing actor skips the messages of peers that it has not started. Its unfinished requests have an unknown
    /// outcome.
    ///
    /// A node needs several seconds to detect that it is isolated. Until then, the node counts all previously
    /// reachable members as being on its side of the partition.
    ///
    /// # Errors
    /// - [`ServicesError::Taken`] if this node knows of another claim to the name.
    /// - [`ServicesError::NotReady`] if this node has not received the entries of its peers yet.
    /// - [`ServicesError::NoMajority`] if this handle was created with [`by_majority`](Services::by_majority)
    ///   and there is no quorum.
    /// - The errors of [`register`](Services::register).
    #[doc(alias = "singleton")]
    pub fn claim<M: PeerMessage>(
        &self,
        name: &str,
        actor: impl Into<Recipient<M>>,
    ) -> Result<Registration, ServicesError> {
        let ActorHooks { is_connected, serve } = ActorHooks::new(&self.registry, name, actor.into())?;
        let key = (name.into(), M::KIND.into());
        Registration::claim(&self.registry, key, is_connected, self.needs_majority, serve)
    }

    /// Returns a handle to the same registry. Claims made through the returned handle require a quorum.
    ///
    /// A quorum is more than half of the members, where dead members count towards the total. Without a
    /// quorum, a new claim fails with [`ServicesError::NoMajority`], and an existing claim ends with
    /// [`Ended::NoMajority`](crate::Ended::NoMajority).
    ///
    /// Nodes on the minority side of a partition therefore give up these claims once they detect the
    /// partition, which takes a few seconds. [Keyed actors](Services::keyed) ignore the quorum, with a warning.
    #[must_use]
    #[doc(alias = "quorum")]
    pub fn by_majority(&self) -> Self {
        Self { registry: self.registry.clone(), needs_majority: true }
    }
}
