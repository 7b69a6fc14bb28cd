//! The watchdog that takes a host out of service while the host's thread is blocked.
//!
//! The host sets a heartbeat flag on each tick, and the watchdog checks that flag from the node's thread. It reacts in
//! two stages:
//!
//! 1. After a short block, it withdraws the host's offer, if another host may be handing off its slots. That host then
//!    skips the blocked host as a successor.
//! 2. After the [`hung_timeout`], it removes the host from the registry, so that the host's keys move.

use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_memberlist::internal::Eligibility;
use tokio::time::sleep;

use super::presence::Presence;
use super::row::Fencing;
use crate::eligibility;
use crate::keyed::clock::TICK_INTERVAL;
use crate::placement::hashing::HostId;
use crate::placement::offers::{Hosting, Hosts};
use crate::registry::shared::Registry;
use crate::registry::state::State;

/// How long a host's thread may be blocked before the watchdog moves the host's keys to other hosts. Applies
/// only to best-effort placement.
///
/// A failover loses all that the actors have in memory, and this mode has no lease that would force an early failover. The
/// timeout is therefore much longer than a typical lease.
const HUNG_TIMEOUT_BY_VIEW: Duration = Duration::from_secs(30);

/// Replaces `HUNG_TIMEOUT_BY_VIEW` with `keep_state`, where a failover loses no state.
const HUNG_TIMEOUT_WITH_STORE: Duration = Duration::from_secs(5);

/// How long a host's thread may be blocked before a leaving host skips it as a successor. Nothing is lost if
/// the thread continues, so this timeout is short.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);

/// Replaces `SUCCESSOR_TIMEOUT` beside a drained host. Such a host can stay for days, in which short blocks
/// should not move keys.
const DRAINED_SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum number of consecutive checks that must find no heartbeat before a host's thread is considered
/// hung. The watchdog counts checks instead of reading a clock. A pause of the whole process therefore causes
/// only one missed check.
const MIN_CHECKS: u32 = 5;

/// Returns how long a host's thread may be blocked before its keys move.
pub(crate) fn hung_timeout(fencing: Option<&Fencing>, has_store: bool) -> Duration {
    match fencing {
        Some(fencing) => fencing.lease,
        None if has_store => HUNG_TIMEOUT_WITH_STORE,
        None => HUNG_TIMEOUT_BY_VIEW,
    }
}

/// Watches the host's heartbeat, and removes the host from the registry if the host's thread hangs. In
/// best-effort placement, the host is removed only if another node can take over. Runs on the node's thread
/// until the host stops.
///
/// `limit` is the [`hung_timeout`].
pub(crate) async fn watchdog(
    presence: Weak<Presence>,
    registry: Arc<Registry>,
    name: Arc<str>,
    hosting: Hosting,
    limit: Duration,
) {
    let has_keys = hosting != Hosting::Singleton;
    // Only hosts with keys have the first stage, whose short timeout needs frequent checks.
    let interval = if has_keys { TICK_INTERVAL.min(limit / MIN_CHECKS) } else { limit / MIN_CHECKS };
    let mut missed_checks = 0_u32;

    loop {
        sleep(interval).await;
        let Some(presence) = presence.upgrade() else { return };
        if presence.is_revoked() {
            return;
        }

        missed_checks = if presence.take_heartbeat() { 0 } else { missed_checks.saturating_add(1) };
        let blocked_for = interval * missed_checks;
        if blocked_for < SUCCESSOR_TIMEOUT.min(limit) {
            continue;
        }

        let state = registry.read();
        let node_id = state.id.clone();
        let hosts = Hosts::read(&state, &name, &[hosting]);
        let delays_handoff =
            has_keys && skip_timeout(&state, &hosts).is_some_and(|timeout| blocked_for >= timeout);
        let may_remove = hosting != Hosting::BestEffort || has_successor(&state, &hosts);
        drop(state);

        let node = node_id.name();
        let name = &*name;
        let has_just_reached_limit = (limit..limit + interval).contains(&blocked_for);
        if blocked_for >= limit && may_remove {
            presence.revoke_as_hung();
            tracing::error!(%node, name, ?limit, "the thread of keyed actors or a job is blocked; moving them");
        } else if has_just_reached_limit {
            // No host can take over, so this host stays. The block is logged only once.
            tracing::error!(
                %node,
                name,
                ?limit,
                "the thread of keyed actors is blocked, and no other node hosts them"
            );
        } else if delays_handoff {
            presence.withdraw_offer();
            tracing::warn!(
                %node,
                name,
                "the thread of keyed actors is blocked; a leaving host skips this node"
            );
        }
    }
}

/// Returns whether a host on another node can take over this host's keys.
fn has_successor(state: &State, hosts: &Hosts) -> bool {
    let mut other_hosts = hosts.all.iter().filter(|host| host.node() != state.id);
    // A host that has withheld its offer in favour of this host makes the offer as soon as this host is gone.
    other_hosts
        .any(|host| hosts.has_offer(host) || eligibility::of(state, &host.node()) != Eligibility::Stopping)
}

/// Returns how long this host may be blocked before its offer is withdrawn. Returns `None` if the host has no
/// offer, or if no other host can be handing off its slots.
fn skip_timeout(state: &State, hosts: &Hosts) -> Option<Duration> {
    let has_offer = hosts.offers.iter().any(|offer| offer.host.node() == state.id);
    if !has_offer {
        return None;
    }

    let timeout = |host: &HostId| match eligibility::of(state, &host.node()) {
        Eligibility::Eligible | Eligibility::Stopping => Some(SUCCESSOR_TIMEOUT),
        Eligibility::Drained => Some(DRAINED_SUCCESSOR_TIMEOUT),
        Eligibility::Starting | Eligibility::Joining => None,
    };
    // A host that hands off its slots has withdrawn its offer.
    hosts.all.iter().filter(|host| !hosts.has_offer(host)).filter_map(timeout).min()
}
