//! The way from one node to the handlers of a group on others.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::{AskError, Cause, Cluster, NotSent, Peer, WeakCluster};
use futures_util::future::join_all;
use siphasher::sip::SipHasher13;

use crate::messages::{Inquiry, State};

/// One group of voters, as a node reaches it. It does not keep the node running.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    node: WeakCluster,
    pub(crate) name: Arc<str>,
    /// The number of the group's handlers.
    pub(crate) number: u64,
}

impl Group {
    pub(crate) fn new(node: &Cluster, name: &str) -> Self {
        // 0 stands for no number.
        let number = SipHasher13::new().hash(name.as_bytes()).max(1);
        Self { node: node.downgrade(), name: name.into(), number }
    }

    /// The node, while it runs.
    pub(crate) fn node(&self) -> Result<Cluster, String> {
        self.node.upgrade().filter(Cluster::is_running).ok_or_else(|| "this node has stopped".to_owned())
    }

    /// The present instance of the member with that name, which may be this node.
    pub(crate) fn peer(&self, name: &str) -> Result<Peer, String> {
        let node = self.node()?;
        let view = node.view();
        let peer = if view.local().name() == name {
            node.loopback()
        } else {
            let member = view.get(name).ok_or("it is no member of the cluster")?;
            node.peer(&member.id).ok_or_else(|| format!("the cluster holds it for {}", member.state))?
        };
        Ok(peer.at(self.number))
    }

    /// Asks the voter on the member with that name for its state.
    pub(crate) async fn inquire(&self, name: &str, within: Duration) -> Result<State, String> {
        inquire(&self.peer(name)?, within).await
    }

    /// Asks all members that are present. Those that run no voter are left out.
    pub(crate) async fn inquire_of_all(&self, within: Duration) -> Vec<(String, Result<State, String>)> {
        let Ok(node) = self.node() else { return Vec::new() };
        let peers = node.peers().into_iter().chain([node.loopback()]).map(|peer| peer.at(self.number));
        let answers = peers.map(|peer| async move {
            match peer.ask(&Inquiry, within).await {
                Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))) => None,
                answer => Some((peer.id().name().to_owned(), answer.map_err(why_no_state))),
            }
        });
        join_all(answers).await.into_iter().flatten().collect()
    }
}

/// Asks the voter on a peer for its state.
pub(crate) async fn inquire(peer: &Peer, within: Duration) -> Result<State, String> {
    peer.ask(&Inquiry, within).await.map_err(why_no_state)
}

pub(crate) fn why_no_state(error: AskError) -> String {
    match error {
        AskError::NotSent(NotSent::Never(Cause::NoHandler)) => "it runs no voter".to_owned(),
        AskError::Timeout => "it does not answer".to_owned(),
        error => error.to_string(),
    }
}
