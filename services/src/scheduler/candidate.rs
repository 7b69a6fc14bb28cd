//! Selects the replica that runs a scheduled job, in the same way as `while_claimed`.

use std::sync::Arc;
use std::time::Duration;

use actix_memberlist::NodeId;
use actix_memberlist::internal::Eligibility;

use crate::eligibility::{self, Standing};
use crate::keyed::{self, Fenced, FencingToken, OnLeave};
use crate::registry::entry::SINGLETON;
use crate::registry::error::ServicesError;
use crate::registry::shared::Registry;
use crate::registry::state::State;
use crate::services::Services;
use crate::singleton::standby;

/// How the replicas decide which of them owns a job.
pub(super) enum Mode {
    /// The job runs on the replica that has claimed its name in the registry.
    Claim(Services),
    /// The job runs on the replica that holds its lease in the lease store.
    Lease(Fenced),
}

impl Mode {
    pub(super) fn registry(&self) -> &Arc<Registry> {
        match self {
            Self::Claim(services) => &services.registry,
            Self::Lease(fenced) => &fenced.registry,
        }
    }

    /// Returns the other nodes that run the job `name`, or wait to run it.
    pub(super) fn competitors(&self, state: &State, name: &str) -> Vec<NodeId> {
        match self {
            Self::Claim(_) => standby::competitors(state, name, SINGLETON),
            Self::Lease(_) => keyed::FencedCandidate::competitors(state, name),
        }
    }

    pub(super) fn has_eligible_competitor(&self, name: &str) -> bool {
        let state = self.registry().read();
        let competitors = self.competitors(&state, name);
        competitors.iter().any(|node| eligibility::of(&state, node) == Eligibility::Eligible)
    }

    /// Returns whether this replica is ineligible for work, and a competitor is in a better state.
    pub(super) fn is_outranked(&self, name: &str) -> bool {
        eligibility::standing(self.registry(), |state| self.competitors(state, name)) == Standing::Outranked
    }

    /// Waits until this replica [is outranked](Self::is_outranked).
    pub(super) async fn outranked(&self, name: &str) {
        eligibility::outranked(self.registry(), |state| self.competitors(state, name)).await;
    }

    pub(super) fn stand_by<'m>(&'m self, name: &'m str) -> Result<Candidate<'m>, ServicesError> {
        match self {
            Self::Claim(services) => Ok(Candidate::Claim { services, name }),
            Self::Lease(fenced) => {
                let candidate = keyed::FencedCandidate::start(fenced, name, OnLeave::KeepLease)?;
                Ok(Candidate::Lease(candidate))
            }
        }
    }
}

/// This replica's candidacy to run a job. The candidacy continues after the replica has become the job's
/// owner.
pub(super) enum Candidate<'m> {
    Claim { services: &'m Services, name: &'m str },
    Lease(keyed::FencedCandidate),
}

impl Candidate<'_> {
    /// Waits until this replica becomes the job's owner, and then runs `turn`. Returns `None` if the replica
    /// loses ownership before `turn` finishes.
    pub(super) async fn take_turn<T>(
        &mut self,
        turn: impl AsyncFnOnce(Option<FencingToken>) -> T,
    ) -> Result<Option<T>, ServicesError> {
        match self {
            Self::Claim { services, name } => {
                let claim = services.wait_for_singleton(name, Duration::ZERO).await?;
                Ok(services.while_held(&claim, turn(None)).await?)
            }
            Self::Lease(candidate) => {
                let turn_with_token = async |token| turn(Some(token)).await;
                Ok(candidate.take_turn(turn_with_token).await?)
            }
        }
    }

    /// Gives up the job's lease, and waits until another replica can take over without delay. Does nothing in
    /// claim mode, because the claim is released when `take_turn` returns.
    pub(super) async fn resign(self) {
        if let Self::Lease(candidate) = self {
            candidate.resign().await;
        }
    }
}
