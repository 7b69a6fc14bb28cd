//! Lets the features that are built on the registry keep state for each node, and follow the registry's
//! events. The registry therefore imports none of these features.

use std::any::Any;
use std::sync::Arc;

use actix_memberlist::{BeforeLeave, Cluster, NodeId, WeakCluster};
use futures_util::future::BoxFuture;

use super::replica::{Event, Transition};

/// The state of one feature on one node.
///
/// The first four methods are called while the registry is locked, so they must not use the registry.
pub(crate) trait Extension: Any + Send + Sync {
    /// Called when the hub of a topic opens or closes on any node.
    fn on_hub_event(&self, _event: &Event, _local_id: &NodeId) {}

    /// Called when a peer joins or is gone.
    fn on_member(&self, _transition: &Transition) {}

    /// Called when this node has left and joined again as a new instance.
    fn on_new_instance(&self, _local_id: &NodeId) {}

    /// Called every few seconds, so that the feature can drop state that is no longer needed.
    fn forget_unused(&self) {}

    /// Called after each change of the registry.
    fn after_change(&self, _node: &WeakCluster) {}

    /// Called several times per second.
    fn on_tick(&self, _node: &Cluster) {}

    /// Returns `false` if lookups should prefer the actors of other nodes.
    fn is_eligible(&self, _node: &Cluster) -> bool {
        true
    }

    /// Called before this node leaves. The node waits for the returned future.
    fn before_leave(&self, _local_id: NodeId, _leave: BeforeLeave) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The extensions of one node, with at most one of each type.
#[derive(Clone)]
pub(crate) struct Extensions {
    pub(crate) all: Arc<[Box<dyn Extension>]>,
}

impl Extensions {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &dyn Extension> {
        self.all.iter().map(|extension| &**extension)
    }

    #[expect(clippy::expect_used, reason = "`Services::start` creates every extension")]
    pub(crate) fn get<T: Extension>(&self) -> &T {
        let found = self.iter().find_map(|extension| (extension as &dyn Any).downcast_ref());
        found.expect("the extension is listed in start.rs")
    }
}
