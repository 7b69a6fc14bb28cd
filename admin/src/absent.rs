//! Combines what all members know about [absent members](actix_memberlist::Cluster::expected_back).
//!
//! Gossip spreads deaths, but a node knows of a leave or of a missing member only if it was there at the time.
//! Each node therefore lists those members in its report, and is told directly when one will not return.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::Message;
use actix_memberlist::{Cluster, Member, MemberState, PeerMessage, Select, UpdateError, View};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use crate::reports;
use crate::state::AdminState;

/// Maximum number of absent members in a report. A single one is enough to stop a change.
const MAX_REPORTED: usize = 16;

/// Timeout for a peer's forced leave, which may itself wait two seconds for other peers.
const FORCE_LEAVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Asks a node to stop expecting a member back. The reply is whether the node did expect that member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(kind = "memberlist.force_leave/1", lane = Urgent)]
pub(crate) struct AskForceLeave {
    name: String,
}

impl AskForceLeave {
    pub(crate) async fn run(self, node: Cluster) -> bool {
        let is_expected = unspread(&node).any(|name| name == self.name);
        is_expected && node.force_leave(&self.name).await.is_ok()
    }
}

/// Returns the names of the absent members about which gossip does not keep all nodes informed.
fn unspread(node: &Cluster) -> impl Iterator<Item = String> {
    let view = node.view();
    let is_dead = move |name: &str| view.get(name).is_some_and(|member| member.state == MemberState::Dead);
    node.expected_back().into_iter().map(|member| member.name().to_owned()).filter(move |name| !is_dead(name))
}

pub(crate) fn for_report(node: &Cluster) -> Vec<String> {
    unspread(node).take(MAX_REPORTED).collect()
}

/// Returns a description of each member that this node or a peer expects back, by name.
pub(crate) async fn all(admin: &AdminState) -> BTreeMap<String, String> {
    let reports = reports::all(admin).await;
    let view = admin.node.view();
    let mut absent = BTreeMap::new();
    for (peer, report) in &reports {
        let names = report.iter().flat_map(|report| &report.expected_back);
        for name in names.filter(|name| view.get(name).is_none()) {
            absent
                .entry(name.clone())
                .or_insert_with(|| format!("{name} is absent, and {peer} expects it back"));
        }
    }
    let own = admin.node.expected_back();
    absent.extend(own.iter().map(|member| (member.name().to_owned(), describe(member, &view))));
    absent
}

fn describe(member: &Member, view: &View) -> String {
    match view.get(member.name()) {
        Some(_) => member.to_string(),
        None => format!("{} at {}, not seen since this node restarted", member.name(), member.addr),
    }
}

/// Declares on all nodes that the member `name` will not return.
pub(crate) async fn force_leave(admin: &AdminState, name: &str) -> Result<(), UpdateError> {
    let was_dead = admin.node.view().get(name).is_some_and(|member| member.state == MemberState::Dead);
    let outcome = admin.node.force_leave(name).await;
    if was_dead || !matches!(outcome, Ok(()) | Err(UpdateError::Unknown)) {
        return outcome;
    }
    let asked = AskForceLeave { name: name.to_owned() };
    let answers: Vec<_> = admin.node.ask_all(Select::Others, &asked, FORCE_LEAVE_TIMEOUT).collect().await;
    if answers.iter().any(|(_, answer)| matches!(answer, Ok(true))) { Ok(()) } else { outcome }
}
