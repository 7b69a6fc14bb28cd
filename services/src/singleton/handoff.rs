//! Moves the name of a singleton actor to another replica, at the times at which `while_claimed` drops its task.
//!
//! The library cannot stop an actor, so the name moves only while the application awaits the end of its claim. Any
//! other holder would keep working beside its successor.
//!
//! ```text
//!   refuse new messages ─► finish the accepted ones ─► `ended` returns ─► free the name ─► a standby claims it
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix_memberlist::internal::{ClosingHandler, may_take_work, spawn};
use actix_memberlist::{Cluster, Stopped};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::node_jobs::NodeSingletons;
use super::standby::{CALLER_TIMEOUT, competitors};
use super::watchdog::MAX_BLOCKED_SECONDS;
use crate::eligibility::{self, Standing};
use crate::registry::claims::{ClaimKey, key_of};
use crate::registry::entry::Ended;
use crate::registry::registration::Registration;
use crate::registry::registration_state::RegistrationState;
use crate::registry::shared::Registry;

/// The name accepts no messages during a move, so a stuck holder must not keep it forever.
const MOVE_TIMEOUT: Duration = Duration::from_secs(MAX_BLOCKED_SECONDS as u64);

/// The time for the code that follows `ended` on the holder's thread. Dropping the claim frees the name sooner.
const RELEASE_DELAY: Duration = Duration::from_millis(100);

/// The task that moves one claim. It runs on the node's thread.
pub(super) struct Handoff {
    registry: Arc<Registry>,
    key: ClaimKey,
    claim: Arc<RegistrationState>,
}

impl Handoff {
    pub(super) fn spawn(registry: &Arc<Registry>, claim: &Registration) -> Result<(), Stopped> {
        let handoff =
            Self { registry: registry.clone(), key: key_of(&claim.entry), claim: claim.state.clone() };
        let node = registry.node.upgrade().ok_or(Stopped)?;
        spawn(&node, handoff.run())
    }

    async fn run(self) {
        let _delays_leave = tokio::select! {
            biased;
            _ = self.claim.ended() => return,
            delays_leave = self.until_move_begins() => delays_leave,
        };
        let Some((entry, handler)) = self.registry.close_handler(self.claim.number.load(Relaxed)) else {
            return;
        };

        let is_late = tokio::select! {
            biased;
            _ = self.registry.ended(&entry) => false,
            result = timeout(MOVE_TIMEOUT, self.let_holder_finish(&handler)) => result.is_err(),
        };
        self.registry.end(self.claim.number.load(Relaxed), Ended::Replaced);
        if self.claim.has_lost_claim() {
            handler.cancel();
        }

        if is_late {
            tracing::warn!(
                node = %entry.node().name(),
                name = entry.name(),
                timeout = ?MOVE_TIMEOUT,
                "a singleton actor has not finished in time; its successor may start before it stops"
            );
        }
    }

    /// Waits until the name should move, and the application awaits the end of the claim. Returns a guard for which a
    /// leave waits.
    async fn until_move_begins(&self) -> watch::Receiver<()> {
        let singletons = NodeSingletons::of(&self.registry);
        let mut leave = singletons.leave.subscribe();
        let mut refusal = singletons.refusal.subscribe();
        let mut standing_changes = eligibility::changes(&self.registry);

        loop {
            // A leave that begins during this wait continues once the holder has had its chance to respond.
            let _delays_leave = (!self.is_leaving()).then(|| singletons.running.subscribe());
            tokio::select! {
                biased;
                () = self.claim.until_polled(), if self.should_move() => return singletons.running.subscribe(),
                _ = leave.changed() => {
                    if self.should_move() && self.is_holder_waiting().await {
                        return singletons.running.subscribe();
                    }
                }
                _ = refusal.changed() => {}
                _ = standing_changes.changed() => {}
            }
        }
    }

    fn should_move(&self) -> bool {
        let (name, kind) = &self.key;
        let standing = eligibility::standing(&self.registry, |state| competitors(state, name, kind));
        let Some(node) = self.registry.node.upgrade() else { return false };

        // Any peer may be a successor, because an ineligible standby has no registry entry. Without peers, the name
        // stays for the work that the leaving node still has to finish.
        let leaves_peers = self.is_leaving() && has_peers(&node);
        let is_refused = !may_take_work(&node);
        standing == Standing::Outranked || leaves_peers || is_refused
    }

    async fn is_holder_waiting(&self) -> bool {
        self.claim.has_waiters() && timeout(CALLER_TIMEOUT, self.claim.until_polled()).await.is_ok()
    }

    fn is_leaving(&self) -> bool {
        self.registry.node.upgrade().is_some_and(|node| NodeSingletons::of(&self.registry).is_leaving(&node))
    }

    async fn let_holder_finish(&self, handler: &ClosingHandler) {
        handler.finished().await;
        self.claim.end(Ended::Replaced);
        self.claim.until_reported().await;
        sleep(RELEASE_DELAY).await;
    }
}

fn has_peers(node: &Cluster) -> bool {
    let view = node.view();
    view.alive().any(|member| member.id != view.local().id)
}
