//! Counts suspicions by the kind of evidence, and by their *accuser*, which is the node that raised the suspicion.
//! Only a limited number of node names is tracked, because the names come from the network.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::internal::lock;
use memberlist_protocol::membership::{Accusation, Evidence, Name};

use super::{LabelledCounters, increment};

/// Maximum number of nodes that get their own counter for the suspicions that they raise. Suspicions raised
/// by any further nodes are added to one shared counter.
const MAX_NAMED_ACCUSERS: usize = 32;

/// The metric label value that stands for all names that have no counter of their own.
pub(super) const OTHER: &str = "other";

/// The names of the kinds of evidence on which a suspicion can be based. The last name covers any kinds that
/// a later version may add.
const EVIDENCE_KINDS: [&str; 8] =
    ["no_answer", "refused", "push_pull", "hearsay", "force_leave", "announced", "replaced", "other"];

fn evidence_index(evidence: Evidence) -> usize {
    EVIDENCE_KINDS.iter().position(|kind| *kind == evidence.kind()).unwrap_or(EVIDENCE_KINDS.len() - 1)
}

/// Each suspicion is counted twice: once by its evidence, and once by its accuser.
#[derive(Debug, Default)]
pub(crate) struct Accusers {
    /// The suspicions that this node has raised, by kind of evidence.
    raised_by_this_node: LabelledCounters<{ EVIDENCE_KINDS.len() }>,
    /// The suspicions that peers have raised, by kind of evidence.
    raised_by_peers: LabelledCounters<{ EVIDENCE_KINDS.len() }>,
    by_name: Mutex<BTreeMap<Name, u64>>,
    /// The suspicions whose accusers have no entry in `by_name`.
    unnamed: AtomicU64,
}

impl Accusers {
    /// Counts a suspicion. Only members can get a counter under their own name.
    pub(crate) fn count(&self, accusation: &Accusation, is_from_this_node: bool, is_from_member: bool) {
        let by_evidence = if is_from_this_node { &self.raised_by_this_node } else { &self.raised_by_peers };
        increment(&by_evidence[evidence_index(accusation.evidence)]);

        let accuser = &accusation.by;
        let mut by_name = lock(&self.by_name);
        if let Some(count) = by_name.get_mut(accuser) {
            *count += 1;
            return;
        }

        // A node with this name would have the same label as the shared counter.
        let is_reserved_name = &**accuser == OTHER;
        if is_from_member && !is_reserved_name && by_name.len() < MAX_NAMED_ACCUSERS {
            by_name.insert(accuser.clone(), 1);
        } else {
            increment(&self.unnamed);
        }
    }

    pub(super) fn raised_by_this_node(&self) -> BTreeMap<&'static str, u64> {
        self.raised_by_this_node.read(EVIDENCE_KINDS)
    }

    pub(super) fn raised_by_peers(&self) -> BTreeMap<&'static str, u64> {
        self.raised_by_peers.read(EVIDENCE_KINDS)
    }

    pub(super) fn by_name(&self) -> BTreeMap<Name, u64> {
        lock(&self.by_name).clone()
    }

    pub(super) fn unnamed(&self) -> u64 {
        self.unnamed.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_members_are_counted_by_name_up_to_a_limit() {
        let accusers = Accusers::default();
        let why = |by: &str| Accusation {
            by: by.into(),
            confirmed_by: Vec::new(),
            evidence: Evidence::Hearsay,
            at: std::time::Instant::now(),
        };
        for i in 0..100 {
            accusers.count(&why(&format!("stranger {i}")), false, false);
        }
        for i in 0..100 {
            accusers.count(&why(&format!("member {i:03}")), false, true);
        }
        accusers.count(&why("member 000"), true, true);
        let names = accusers.by_name();
        assert_eq!((names.len(), names["member 000"], accusers.unnamed()), (MAX_NAMED_ACCUSERS, 2, 168));
        assert_eq!(accusers.raised_by_this_node()["hearsay"], 1);
        assert_eq!(accusers.raised_by_peers()["hearsay"], 200);
    }
}
