//! Combines what all members know about [absent members](actix_memberlist::Cluster::expected_back).
//!
//! An absent member is not running now, but is expected back. It blocks key rotations and label changes, which would
//! lock it out. The command `force-leave` declares that the member will not return.
//!
//! Gossip spreads deaths, but a node knows of a leave or of a missing member only if it was running at the time.
//! Each node therefore lists those members in its report, and is notified directly of a forced leave.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::Message;
use actix_memberlist::member_info::UpdateError;
use actix_memberlist::{Cluster, Member, MemberState, PeerMessage, Select, View};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use crate::reports;
use crate::state::AdminState;

/// Maximum number of absent members in a report. A single one is enough to stop a change.
const MAX_REPORTED: usize = 16;

/// Timeout for a peer's forced leave, which may itself wait two seconds for other peers.
const FORCE_LEAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks a node to stop expecting a member back. The response is whether the node did expect that member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "memberlist.force_leave/1", lane = Urgent)]
pub(crate) struct AskForceLeave {
    name: String,
}

impl AskForceLeave {
    /// Carries out the request on `node`, and returns the response.
    pub(crate) async fn run(self, node: Cluster) -> bool {
        let is_expected = not_gossiped(&node).any(|name| name == self.name);
        if !is_expected {
            return false;
        }
        node.force_leave(&self.name).await.is_ok()
    }
}

/// Returns the names of the absent members about which gossip does not keep all nodes informed.
fn not_gossiped(node: &Cluster) -> impl Iterator<Item = String> {
    let view = node.view();
    let names = node.expected_back().into_iter().map(|member| member.name().to_owned());
    names.filter(move |name| !is_dead(&view, name))
}

fn is_dead(view: &View, name: &str) -> bool {
    view.get(name).is_some_and(|member| member.state == MemberState::Dead)
}

/// Returns the names of the absent members that this node lists in its report.
pub(crate) fn for_report(node: &Cluster) -> Vec<String> {
    not_gossiped(node).take(MAX_REPORTED).collect()
}

/// Returns a description of each member that this node or a peer expects back, by name.
pub(crate) async fn all(admin: &AdminState) -> BTreeMap<String, String> {
    let reports = reports::all(admin).await;
    let view = admin.node.view();

    let mut descriptions = BTreeMap::new();
    for (peer, report) in &reports {
        let Ok(report) = report else { continue };
        for name in &report.expected_back {
            // For a member in this node's view, only this node's own expectation counts, which is added below.
            let is_known_locally = view.get(name).is_some();
            if !is_known_locally && !descriptions.contains_key(name) {
                descriptions.insert(name.clone(), format!("{name} is absent, and {peer} expects it back"));
            }
        }
    }

    // This node's description replaces that of a peer.
    for member in admin.node.expected_back() {
        descriptions.insert(member.name().to_owned(), describe(&member, &view));
    }
    descriptions
}

fn describe(member: &Member, view: &View) -> String {
    match view.get(member.name()) {
        Some(_) => member.to_string(),
        None => format!("{} at {}, not seen since this node restarted", member.name(), member.addr),
    }
}

/// Declares on all nodes that the member `name` will not return.
pub(crate) async fn force_leave(admin: &AdminState, name: &str) -> Result<(), UpdateError> {
    let was_dead = is_dead(&admin.node.view(), name);
    let local_outcome = admin.node.force_leave(name).await;
    // Gossip spreads the forced leave of a dead member.
    if was_dead {
        return local_outcome;
    }
    // Peers may expect a member back that this node does not know. Any other error is final.
    if !matches!(local_outcome, Ok(()) | Err(UpdateError::Unknown)) {
        return local_outcome;
    }

    let request = AskForceLeave { name: name.to_owned() };
    let responses: Vec<_> = admin.node.ask_all(Select::Others, &request, FORCE_LEAVE_TIMEOUT).collect().await;
    let was_expected_by_peer = responses.iter().any(|(_, response)| matches!(response, Ok(true)));
    if was_expected_by_peer { Ok(()) } else { local_outcome }
}
