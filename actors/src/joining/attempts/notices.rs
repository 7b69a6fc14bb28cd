//! The log lines that explain a slow start. A node logs each of them once.

use std::time::Duration;

use memberlist_protocol::membership::View;
use memberlist_protocol::util::text::list;

use crate::joining::decision::{Basis, Decision, Knowledge, SEARCH_PERIOD, SeedList};
use crate::joining::health::{JoinHealth, OddSide};
use crate::public_types::JoinState;
use crate::runtime::{Core, logs};

/// A reason why the node is not ready yet, or why it continues alone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notice {
    Searching,
    /// The node creates a new cluster if no ready peer appears within this time.
    Founding(Duration),
    SeedsNotRunning,
    ContinuesAlone,
    NotInDns,
    MayBeCutOff,
    /// If the settings differ, contains the side whose settings are probably wrong.
    Refused(Option<OddSide>),
}

impl Notice {
    /// Returns the notice that applies to the node's current situation, if any.
    pub(super) fn of(
        decision: Decision,
        knowledge: &Knowledge,
        health: &JoinHealth,
        view: &View,
    ) -> Option<Self> {
        if let Decision::Found(basis) = decision {
            let continues_alone = basis == Basis::OthersGone && view.alive_count() == 1;
            return continues_alone.then_some(Self::ContinuesAlone);
        }
        let is_too_early_to_tell = knowledge.has_untried_source || knowledge.awaits_report;
        if is_too_early_to_tell || knowledge.seed_list == SeedList::None {
            return None;
        }

        let notice = match health {
            JoinHealth::Starting => match knowledge.founding_claim() {
                Some(claim) if claim.basis == Basis::MostSeeds => Self::Founding(claim.wait),
                Some(_) => Self::SeedsNotRunning,
                None => Self::Searching,
            },
            JoinHealth::NotInDns => Self::NotInDns,
            JoinHealth::SeedsDown(_) | JoinHealth::DnsFails => Self::MayBeCutOff,
            JoinHealth::Mismatch { odd_side, .. } => Self::Refused(Some(*odd_side)),
            JoinHealth::NameTaken | JoinHealth::TooOld(_) | JoinHealth::Refused => Self::Refused(None),
            // These have log lines of their own.
            JoinHealth::Healthy | JoinHealth::Left | JoinHealth::Unreachable | JoinHealth::PeersDead => {
                return None;
            }
        };
        Some(notice)
    }

    /// Logs the notice. The warnings include the advice for `health`.
    pub(super) fn log(self, core: &Core, state: &JoinState, health: &JoinHealth) {
        let node = core.logs.node();
        let state = logs::text(state);
        let advice = match health {
            JoinHealth::Mismatch { odd_side, seeds, .. } => odd_side.advice("this node", &list(seeds.iter())),
            health => health.advice().unwrap_or_default().to_owned(),
        };

        match self {
            Self::Searching => {
                tracing::info!(%node, %state, "not ready yet because too few seeds have responded");
            }
            Self::Founding(wait) => tracing::info!(
                %node,
                "not ready yet because no peer was ever ready; founding the cluster if that lasts for {wait:?}"
            ),
            Self::SeedsNotRunning => tracing::info!(
                %node, %state,
                "not ready yet because seeds are not running; continuing without them if that lasts for {SEARCH_PERIOD:?}"
            ),
            Self::ContinuesAlone => {
                tracing::info!(%node, "no seed is running; continuing as the only replica");
            }
            Self::NotInDns => {
                tracing::warn!(%node, %state, advice, "not ready because a seed's name does not exist");
            }
            Self::MayBeCutOff => tracing::warn!(
                %node, %state, advice,
                "not ready because too few seeds could be joined, and other replicas may be running"
            ),
            Self::Refused(_) => tracing::warn!(
                %node, %state, advice,
                "not ready because a seed refuses this node or its peers, and no peer was ever ready"
            ),
        }
    }
}
