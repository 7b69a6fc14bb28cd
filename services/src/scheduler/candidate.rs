//! Selects the replica that runs a scheduled job, in the same way as `while_claimed`.

use std::sync::Arc;
use std::time::Duration;

use crate::keyed::{self, Fenced, FencingToken, OnLeave};
use crate::registry::error::ServicesError;
use crate::registry::inner::Inner;
use crate::services::Services;

pub(super) enum Mode {
    /// The job runs on the replica that has claimed its name in the registry.
    Claim(Services),
    /// The job runs on the replica that holds its lease in the lease store.
    Lease(Fenced),
}

impl Mode {
    pub(super) fn inner(&self) -> &Arc<Inner> {
        match self {
            Self::Claim(services) => &services.inner,
            Self::Lease(fenced) => &fenced.inner,
        }
    }

    pub(super) fn stand_by<'m>(&'m self, name: &'m str) -> Result<Candidate<'m>, ServicesError> {
        Ok(match self {
            Self::Claim(services) => Candidate::Claim { services, name },
            Self::Lease(fenced) => {
                Candidate::Lease(keyed::FencedCandidate::start(fenced, name, OnLeave::KeepLease)?)
            }
        })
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
                let claim = services.wait_for_job(name, Duration::ZERO).await?;
                Ok(services.while_held(&claim, turn(None)).await?)
            }
            Self::Lease(candidate) => Ok(candidate.take_turn(async |token| turn(Some(token)).await).await?),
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
