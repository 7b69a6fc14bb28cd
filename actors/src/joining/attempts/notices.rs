//! The log lines that explain a slow start. A node logs each of them once.

use memberlist_protocol::membership::View;

use crate::joining::decision::{Basis, Contact, Decision, Knowledge, SEARCH_PERIOD, SeedList};
use crate::public_types::JoinState;
use crate::runtime::{Core, logs};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    Founding,
    SeedsNotRunning,
    NotInDns,
    MayBeCutOff,
    Refused,
    ContinuesAlone,
}

impl Notice {
    pub(super) fn of(
        decision: Decision,
        known: &Knowledge,
        has_unknown_name: bool,
        view: &View,
    ) -> Option<Self> {
        if let Decision::Found(basis) = decision {
            return (basis == Basis::OthersGone && view.alive_count() == 1).then_some(Self::ContinuesAlone);
        }
        // A failed dial has a log line of its own.
        let is_open = known.has_untried_source || known.awaits_report;
        if is_open || known.list == SeedList::None || known.is_undialable() {
            return None;
        }

        Some(match known.claim() {
            Some(claim) if claim.basis == Basis::MostSeeds => Self::Founding,
            Some(_) => Self::SeedsNotRunning,
            None if decision == Decision::Refused => Self::Refused,
            None if has_unknown_name && !known.has_contact(Contact::Own) => Self::NotInDns,
            None => Self::MayBeCutOff,
        })
    }

    pub(super) fn log(self, core: &Core, state: &JoinState) {
        let node = core.logs.node();
        let state = logs::text(state);
        match self {
            Self::Founding => tracing::info!(
                %node,
                "not ready yet because no peer was ever ready; founding the cluster if that lasts for {SEARCH_PERIOD:?}"
            ),
            Self::SeedsNotRunning => tracing::info!(
                %node, %state,
                "not ready yet because seeds are not running; continuing without them if that lasts for {SEARCH_PERIOD:?}"
            ),
            Self::NotInDns => tracing::warn!(
                %node, %state,
                "not ready because a seed's name does not exist; check its spelling, and that DNS also lists unready \
                    replicas (`publishNotReadyAddresses: true` in Kubernetes), or start once with MEMBERLIST_BOOTSTRAP=true"
            ),
            Self::MayBeCutOff => tracing::warn!(
                %node, %state,
                "not ready because too few seeds could be joined, and other replicas may be running; if none is, run \
                    `memberlist bootstrap` or start once with MEMBERLIST_BOOTSTRAP=true, and list all replicas as seeds"
            ),
            Self::Refused => tracing::warn!(
                %node, %state,
                "not ready because a seed refuses this node or its peers, and no peer was ever ready; correct the \
                    settings, or start a separate cluster with `memberlist bootstrap` or MEMBERLIST_BOOTSTRAP=true"
            ),
            Self::ContinuesAlone => {
                tracing::info!(%node, "no seed is running; continuing as the only replica")
            }
        }
    }
}
