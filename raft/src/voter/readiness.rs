//! Detects when a voter that has started has caught up with its group.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use tokio::time::sleep;

use super::session::Session;
use crate::status::{Role, Status, VoterStatus};

/// Sets `is_ready` once the voter has caught up. Never returns.
pub(super) async fn watch(session: &Session, is_ready: &AtomicBool) -> ! {
    // The voter must reach the first applied index that a leader reports. The target then stays fixed, because
    // under load the leader may always be ahead.
    let mut target = None;
    while !is_ready.load(Relaxed) {
        sleep(session.timing.lease()).await;
        let status =
            Status::gather(&session.group, session.known_voters(), session.timing.response_timeout()).await;
        let find = |name: &String| status.voters.iter().find(|voter| voter.name == *name);
        let Some(leader) = status.leader.as_ref().and_then(find) else { continue };
        let Some(local) = find(&session.name) else { continue };

        target = target.or(applied_index(leader));
        let has_caught_up = match local.role {
            Role::Leader | Role::Follower => {
                applied_index(local).zip(target).is_some_and(|(applied, target)| applied >= target)
            }
            // A spare has a lag only if the membership lists its name, which means that it is rejoining with a new
            // file. Otherwise, the group does not depend on this node.
            Role::Spare => local.lag.is_none(),
            _ => false,
        };
        is_ready.store(has_caught_up, Relaxed);
    }

    std::future::pending().await
}

fn applied_index(voter: &VoterStatus) -> Option<u64> {
    voter.log?.applied
}
