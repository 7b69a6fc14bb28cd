//! Checks that voters use compatible state machine types, and reports mismatches in log messages and in the
//! group's status.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::Peer;
use actix_memberlist::internal::lock;
use tokio::time::Instant;

use crate::schemas::Part;
use crate::type_check::{TypeCheck, TypeError};

/// Checks the state machine types of the other voters, and remembers recent mismatches.
pub(super) struct PeerTypes {
    group: Arc<str>,
    check: Arc<TypeCheck>,
    /// The description of each type mismatch, with the time at which the mismatch last blocked a message.
    /// Blocked messages are retried, and each blocked retry updates the timestamp. An old timestamp therefore
    /// means that the mismatch has been resolved.
    refusals: Mutex<BTreeMap<String, Instant>>,
    /// How long a mismatch is remembered after it last blocked a message.
    retention: Duration,
}

impl PeerTypes {
    pub(super) fn new(group: Arc<str>, check: Arc<TypeCheck>, retention: Duration) -> Self {
        Self { group, check, refusals: Mutex::default(), retention }
    }

    /// Checks that the voter on `peer` and this node have compatible definitions of the state machine type
    /// `part`. A mismatch is recorded for [`problem`](Self::problem), and logged if it is new.
    pub(super) async fn require(&self, peer: &Peer, part: Part, within: Duration) -> Result<(), TypeError> {
        let checked = self.check.require(peer, &[part], within).await;
        if let Err(TypeError::Incompatible(why)) = &checked {
            let is_new = self.refusals().insert(why.clone(), Instant::now()).is_none();
            if is_new {
                tracing::error!(
                    group = &*self.group,
                    why,
                    "not sending to a voter with an incompatible type"
                );
            }
        }
        checked
    }

    /// Discards the cached check of a voter, so that the next message checks its types again.
    pub(super) fn forget(&self, peer: &Peer) {
        self.check.forget(peer);
    }

    /// Returns the description of a recent type mismatch, if there is one.
    pub(super) fn problem(&self) -> Option<String> {
        self.refusals().keys().next().cloned()
    }

    /// Locks the mismatches, and removes those that have expired.
    fn refusals(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        let mut refusals = lock(&self.refusals);
        refusals.retain(|_, last| last.elapsed() < self.retention);
        refusals
    }
}
