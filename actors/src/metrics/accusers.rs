//! Counts suspicions by the node that raised them and by the kind of evidence. Only a limited number of node
//! names is tracked, because the names come from the network.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use memberlist_protocol::internal::{btree_map, lock};
use memberlist_protocol::membership::{Accusation, Evidence, Name};

use super::{LabelledCounters, up};

/// Maximum number of nodes that get their own counter for the suspicions that they raise. Suspicions raised
/// by any further nodes are added to one shared counter.
const NAMES: usize = 32;

/// The metric label value for suspicions raised by nodes that have no counter of their own.
pub(super) const OTHER: &str = "other";

/// The names of the kinds of evidence on which a suspicion can be based. The last name covers any kinds that
/// a later version may add.
const KINDS: [&str; 8] =
    ["no_answer", "refused", "push_pull", "hearsay", "force_leave", "announced", "replaced", "other"];

fn kind(evidence: Evidence) -> usize {
    KINDS.iter().position(|kind| *kind == evidence.kind()).unwrap_or(KINDS.len() - 1)
}

#[derive(Debug, Default)]
pub(crate) struct Accusers {
    own: LabelledCounters<{ KINDS.len() }>,
    heard: LabelledCounters<{ KINDS.len() }>,
    names: Mutex<BTreeMap<Name, u64>>,
    other: AtomicU64,
}

impl Accusers {
    /// Counts a suspicion. `own` is true if this node raised the suspicion. `member` is true if a cluster
    /// member raised it. Only members can get a counter under their own name.
    pub(crate) fn count(&self, why: &Accusation, own: bool, member: bool) {
        let by_kind = if own { &self.own } else { &self.heard };
        up(&by_kind[kind(why.evidence)]);
        let mut names = lock(&self.names);
        if let Some(n) = names.get_mut(&why.by) {
            *n += 1;
        } else if member && &*why.by != OTHER && names.len() < NAMES {
            names.insert(why.by.clone(), 1);
        } else {
            up(&self.other);
        }
    }

    /// Returns the number of suspicions for each kind of evidence. The first map counts suspicions that this
    /// node raised, and the second counts suspicions that peers raised.
    pub(super) fn by_evidence(&self) -> [BTreeMap<&'static str, u64>; 2] {
        [&self.own, &self.heard].map(|counters| btree_map(KINDS.into_iter().zip(super::values(counters))))
    }

    pub(super) fn names(&self) -> BTreeMap<Name, u64> {
        lock(&self.names).clone()
    }

    pub(super) fn others(&self) -> u64 {
        self.other.load(Relaxed)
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
        let names = accusers.names();
        assert_eq!((names.len(), names["member 000"], accusers.others()), (NAMES, 2, 168));
        assert_eq!(accusers.by_evidence().map(|counts| counts["hearsay"]), [1, 200]);
    }
}
