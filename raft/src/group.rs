//! Locates and queries the voters of a Raft group on cluster members.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::internal::at_handler;
use actix_memberlist::{AskError, Cause, Cluster, NotSent, Peer, WeakCluster};
use futures_util::future::join_all;
use siphasher::sip::SipHasher13;

use crate::messages::{Inquiry, State};

/// A node's handle to one Raft group. The handle does not keep the node running.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    node: WeakCluster,
    pub(crate) name: Arc<str>,
    /// The ID under which the Raft group's message handlers are registered. It is a hash of the group name.
    pub(crate) number: u64,
}

impl Group {
    pub(crate) fn new(node: &Cluster, name: &str) -> Self {
        // 0 is reserved for handlers without an id.
        let number = SipHasher13::new().hash(name.as_bytes()).max(1);
        Self { node: node.downgrade(), name: name.into(), number }
    }

    /// Returns the local node, or an error if it has stopped.
    pub(crate) fn node(&self) -> Result<Cluster, String> {
        self.node.upgrade().filter(Cluster::is_running).ok_or_else(|| "this node has stopped".to_owned())
    }

    /// Fails if the local node has stopped.
    pub(crate) fn check_node_is_running(&self) -> Result<(), String> {
        self.node().map(drop)
    }

    /// Returns a handle for sending this group's messages to the named member, which may be this node.
    pub(crate) fn peer(&self, name: &str) -> Result<Peer, String> {
        let node = self.node()?;
        let view = node.view();
        let peer = if view.local().name() == name {
            node.loopback()
        } else {
            let member = view.get(name).ok_or("not a member of the cluster")?;
            node.peer(&member.id).ok_or_else(|| format!("its member state is {}", member.state))?
        };
        Ok(at_handler(&peer, self.number))
    }

    /// Requests the state of the voter on the named member.
    pub(crate) async fn inquire(&self, name: &str, within: Duration) -> Result<State, String> {
        inquire(&self.peer(name)?, within).await
    }

    /// Requests the voter state from every live member, and returns each member's name with its response.
    /// Members that do not run a voter are omitted.
    pub(crate) async fn query_all_voters(&self, within: Duration) -> Vec<(String, Result<State, String>)> {
        let Ok(node) = self.node() else { return Vec::new() };
        let members = node.peers().into_iter().chain([node.loopback()]);

        let inquiries = members.map(|member| async move {
            let peer = at_handler(&member, self.number);
            match peer.ask(&Inquiry, within).await {
                Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))) => None,
                response => Some((peer.name().to_owned(), response.map_err(why_no_state))),
            }
        });
        join_all(inquiries).await.into_iter().flatten().collect()
    }
}

/// Requests the state of the voter on `peer`.
pub(crate) async fn inquire(peer: &Peer, within: Duration) -> Result<State, String> {
    peer.ask(&Inquiry, within).await.map_err(why_no_state)
}

/// Describes why a voter has not reported its state, for the group's status and for errors.
pub(crate) fn why_no_state(error: AskError) -> String {
    match error {
        AskError::NotSent(NotSent::Never(Cause::NoHandler)) => "not running a voter".to_owned(),
        AskError::Timeout | AskError::NotSent(NotSent::Never(Cause::Expired)) => "not responding".to_owned(),
        error => error.to_string(),
    }
}
