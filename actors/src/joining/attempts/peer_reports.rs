//! Keeps the reports that peers have sent in join checks.
//!
//! The reports affect the [decision](crate::joining::decision) whether the node has found its cluster. That decision
//! reads only the node's `Knowledge`, so each change of the reports is copied there.

use std::net::SocketAddr;

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{Accusation, Evidence, NodeId, View};

use super::{Attempts, AttemptsState};
use crate::joining::JoiningContext;
use crate::joining::decision::{Contact, Dial, PeerReport, PeerStatus};
use crate::public_types::JoinError;
use crate::runtime::now;

/// The reports and the running checks, by the address that this node has dialled.
#[derive(Default)]
pub(super) struct PeerReports {
    received: SortedMap<SocketAddr, ReceivedReport>,
    /// The peers whose checks are running.
    due: SortedSet<SocketAddr>,
}

struct ReceivedReport {
    peer: NodeId,
    report: PeerReport,
    /// The explanation of a failed dial.
    failure: Option<Accusation>,
}

/// A guard that delays the decision until a peer has reported. Dropping it ends the check, with or without a
/// report, and publishes the new join state.
pub(crate) struct DueReport<'a> {
    node: &'a JoiningContext,
    addr: SocketAddr,
}

impl<'a> DueReport<'a> {
    /// Returns `None` if the node needs no report, or is already waiting for one from `addr`.
    pub(crate) fn new(node: &'a JoiningContext, addr: SocketAddr) -> Option<Self> {
        let mut state = node.attempts.lock_and_decide();
        if !state.is_searching() {
            return None;
        }
        let is_new = state.reports.due.insert(addr);
        if !is_new {
            return None;
        }

        state.copy_reports_to_knowledge();
        Some(Self { node, addr })
    }

    /// Records the report, and ends the check. `evidence` is called if the peer could not dial this node.
    pub(crate) fn receive(self, peer: NodeId, report: PeerReport, evidence: impl FnOnce() -> Evidence) {
        let failure = (report.dial == Dial::Failed).then(|| Accusation {
            by: peer.shared_name().clone(),
            confirmed_by: Vec::new(),
            evidence: evidence(),
            at: now(),
        });

        let mut state = lock(&self.node.attempts.state);
        let received = &mut state.reports.received;
        // A peer that is too busy to dial does not withdraw its earlier failure.
        let has_failed_before =
            received.get(&self.addr).is_some_and(|earlier| earlier.peer == peer && earlier.failure.is_some());
        let keeps_earlier_failure = has_failed_before && report.dial == Dial::Unknown;
        if !keeps_earlier_failure {
            received.insert(self.addr, ReceivedReport { peer, report, failure });
        }
        drop(state);

        // The guard's destructor takes the lock again, and passes the report on to the decision.
        drop(self);
    }
}

impl Drop for DueReport<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.node.attempts.state);
        state.reports.due.remove(&self.addr);
        state.copy_reports_to_knowledge();
        drop(state);

        self.node.attempts.publish(&self.node.shared, &self.node.core.view());
    }
}

impl Attempts {
    /// Returns the status that this node reports to its peers. A refusal of another peer is not passed on, because
    /// two nodes would then keep each other refused.
    pub(crate) fn own_status(&self) -> PeerStatus {
        let state = self.lock_and_decide();
        if state.decision.is_found() {
            PeerStatus::WasReady
        } else if state.has_seeds() && state.knowledge.has_contact(Contact::Refuses) {
            PeerStatus::Refused
        } else {
            PeerStatus::Searching
        }
    }

    /// Returns whether a dial by a peer with this `status` could change the decision. One successful dial is enough,
    /// except that the dial of a peer that was ready overrules those of the other peers.
    pub(crate) fn needs_dial(&self, status: PeerStatus) -> bool {
        let state = self.lock_and_decide();
        let has_succeeded = state.knowledge.best_dial() == Dial::Succeeded;
        state.is_searching() && (status == PeerStatus::WasReady || !has_succeeded)
    }

    pub(crate) fn has_report(&self) -> bool {
        !lock(&self.state).knowledge.peers.is_empty()
    }

    pub(crate) fn awaits_report(&self) -> bool {
        lock(&self.state).knowledge.awaits_report
    }
}

impl AttemptsState {
    fn copy_reports_to_knowledge(&mut self) {
        self.knowledge.peers = self.reports.received.values().map(|received| received.report).collect();
        self.knowledge.awaits_report = !self.reports.due.is_empty();
    }

    /// Forgets the reports of former members. A seed's report of a failed dial is kept while that seed may be running.
    pub(super) fn forget_outdated_reports(&mut self, view: &View, count_refusals: bool) {
        let is_member = |peer: &NodeId| {
            view.get(peer.name()).is_some_and(|member| member.id == *peer && member.state.is_present())
        };
        let may_be_running_seed =
            |addr| self.searches.values().any(|search| search.result.may_be_running(addr, count_refusals));

        self.reports.received.retain(|addr, received| {
            if is_member(&received.peer) {
                return true;
            }
            // A node that cannot be dialled loses its peers, which must not erase the evidence of that fault.
            received.failure.is_some() && may_be_running_seed(*addr)
        });
        self.copy_reports_to_knowledge();
    }
}

impl PeerReports {
    /// Returns the first failed dial, with the other peers whose dials have failed as confirmations.
    pub(super) fn failed_dials(&self) -> Option<Accusation> {
        let mut failures = self.received.values().filter_map(|received| received.failure.as_ref());
        let first = failures.next()?.clone();
        let confirmed_by =
            failures.map(|failure| failure.by.clone()).filter(|name| *name != first.by).collect();
        Some(Accusation { confirmed_by, ..first })
    }

    /// Returns the address of the first peer that one of its own seeds refuses, with the error that describes this.
    pub(super) fn refused_peer(&self) -> Option<(String, JoinError)> {
        let (addr, _) =
            self.received.iter().find(|(_, received)| received.report.status == PeerStatus::Refused)?;
        Some((addr.to_string(), JoinError::PeerIsRefused))
    }
}
