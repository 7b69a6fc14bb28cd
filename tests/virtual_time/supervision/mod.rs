//! Background tasks and helper actors are restarted after a panic. `actor_panics.rs` covers the node's main actors.

mod commands;
mod life_cycle;
mod node_tasks;
mod own_actors;
mod recipients;
mod registry;
mod shared_state;

use actix_memberlist::{Cluster, NodeEvent, Receiver, channel};
use futures_util::FutureExt;

/// The restarts that a node reports to the application.
struct Restarted(Receiver<NodeEvent>);

impl Restarted {
    fn subscribe(node: &Cluster) -> Self {
        let (recipient, events) = channel();
        node.subscribe_node(recipient).unwrap().detach();
        Self(events)
    }

    /// Returns the names of the tasks that were restarted since the last call.
    async fn names(&mut self) -> Vec<&'static str> {
        let mut names = Vec::new();
        loop {
            // The next event arrives only after the previous event has been acknowledged.
            tokio::time::sleep(memberlist_tests::IMMEDIATE).await;
            match self.0.recv().now_or_never().flatten() {
                Some((NodeEvent::Restarted { actor, .. }, _)) => names.push(actor),
                Some(_) => {}
                None => return names,
            }
        }
    }
}
