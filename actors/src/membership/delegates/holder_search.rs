//! Finds the [holders](StateHolders) of the application's shared states, after their registration and before a leave.
//!
//! Only a push/pull reveals whether a member holds a state, and most members may not. A search therefore exchanges states
//! with one member after the other, until it has found a holder.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use memberlist_protocol::membership::{Member, Phase};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::Delegates;
use super::shared_states::collect_states;
use crate::context::NodeShared;
use crate::context::actor_messages::ToDelegates;
use crate::context::state_holders::{StateHolders, phase_of};
use crate::joining::push_pull_now::{choose_partners, push_pull_now, push_pull_with};
use crate::membership::context::MembershipContext;
use crate::runtime::{ResponseSender, join_all, now};

/// The number of members after which a search gives up.
const MAX_PARTNERS: usize = 128;

/// A member that seems to be starting may be serving by now. In a first start, however, all members are starting.
const MAX_STARTING_PARTNERS: usize = 6;

/// The number of concurrent exchanges, so that an unresponsive member does not hold up the others.
const BATCH_SIZE: usize = 3;

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A state that a leaving node has yet to hand over.
struct Pending {
    key: &'static str,
    bytes: Bytes,
    holders: Arc<StateHolders>,
}

impl Delegates {
    /// Fetches the peers' copies of the shared states that were registered since the last call.
    pub(super) fn catch_up_on_shared_states(&self) {
        let state = &mut *self.state.borrow_mut();
        if !mem::take(&mut state.needs_catch_up) {
            return;
        }

        let holders = state.shared_states.iter().filter_map(|registration| registration.holders.clone());
        let unsearched: Vec<_> = holders.filter(|holders| !holders.is_searched.load(Relaxed)).collect();
        let has_peers = state.view.alive_count() > 1;
        let node = self.node.clone();
        self.node.local.spawn("states", async move {
            // A node without peers gets the states when it joins. Either exchange usually finds a holder.
            if has_peers {
                push_pull_now(&node.shared).await;
            }
            if !unsearched.is_empty() {
                fetch_from_holders(&node, &unsearched).await;
            }
        });
    }

    pub(super) fn hand_over_states(&self, deadline: Instant, responder: ResponseSender<Vec<String>>) {
        let registrations = &self.state.borrow().shared_states;
        let exports = registrations.iter().filter_map(|registration| {
            Some((registration.key, registration.export.clone(), registration.holders.clone()?))
        });
        let exports: Vec<_> = exports.collect();

        let node = self.node.clone();
        self.node.local.spawn("states", async move {
            let exporters = exports.iter().map(|(key, export, _)| (*key, export.clone())).collect();
            let is_join = false;
            let states = collect_states(&node.core, exporters, is_join).await;
            let mut pending = Vec::new();
            for (key, _, holders) in exports {
                // An empty state has nothing to lose.
                if let Some((_, bytes)) = states.iter().find(|(exported, _)| *exported == key) {
                    pending.push(Pending { key, bytes: bytes.clone(), holders });
                }
            }

            let _ = timeout_at(deadline.into(), hand_over(&node.shared, &mut pending, deadline)).await;
            for Pending { key, .. } in &pending {
                tracing::warn!(node = %node.core.logs.node(), key, "leaving with a shared state that no member has taken");
            }
            let _ = responder.send(pending.iter().map(|state| state.key.to_owned()).collect());
        });
    }
}

/// Exchanges states with other members until this node has read a copy of each state.
async fn fetch_from_holders(node: &MembershipContext, states: &[Arc<StateHolders>]) {
    while node.joining.attempts.is_searching() {
        sleep(JOIN_POLL_INTERVAL).await;
    }
    exchange(&node.shared, &[]).await;

    let mut partners = choose_partners(&node.core, usize::MAX);
    partners.sort_by_key(|member| member.phase() == Phase::Starting);
    let started_count = partners.partition_point(|member| member.phase() != Phase::Starting);
    partners.truncate(MAX_PARTNERS.min(started_count + MAX_STARTING_PARTNERS));
    for batch in partners.chunks(BATCH_SIZE) {
        if states.iter().all(|holders| holders.has_read_any(&node.core.view.borrow()) == Some(true)) {
            break;
        }
        exchange(&node.shared, batch).await;
    }

    for holders in states {
        holders.is_searched.store(true, Relaxed);
    }
}

/// Removes each state from `pending` as soon as a holder that stays has it. The known holders are tried first.
async fn hand_over(node: &NodeShared, pending: &mut Vec<Pending>, deadline: Instant) {
    let mut partners = choose_partners(&node.core, usize::MAX);
    partners.sort_by_key(|member| !pending.iter().any(|state| state.holders.contains(&member.id)));
    partners.truncate(MAX_PARTNERS);

    for batch in partners.chunks(BATCH_SIZE) {
        if pending.is_empty() {
            return;
        }
        for partner in exchange(node, batch).await {
            for index in (0..pending.len()).rev() {
                if is_taken(node, &pending[index], partner, deadline).await {
                    pending.remove(index);
                }
            }
        }
    }
}

/// Returns whether `partner` has merged a state that an exchange has just sent to it, and will pass that state on.
async fn is_taken(node: &NodeShared, state: &Pending, partner: &Member, deadline: Instant) -> bool {
    // The exchange has refreshed the partner's phase, so two holders that leave together do not rely on each other.
    let stays = phase_of(&partner.id, &node.core.view.borrow()).is_some_and(|phase| phase != Phase::Leaving);
    if !stays || !state.holders.contains(&partner.id) {
        return false;
    }
    let Some(deliver) = &state.holders.deliver else { return true };
    deliver(partner.id.clone(), state.bytes.clone(), deadline.saturating_duration_since(now())).await
}

/// Runs a push/pull with each partner, and waits until Delegates has seen the states that have arrived. Returns the
/// partners that have responded.
async fn exchange<'a>(node: &NodeShared, partners: &'a [Arc<Member>]) -> Vec<&'a Member> {
    let results = join_all(partners.iter().map(|partner| push_pull_with(node, partner))).await;

    let (responder, response) = oneshot::channel();
    let _ = node
        .mailboxes
        .delegates
        .push_unbounded(ToDelegates::Work(Box::pin(async { _ = responder.send(()) })));
    let _ = response.await;
    partners
        .iter()
        .zip(results)
        .filter(|(_, has_responded)| *has_responded)
        .map(|(partner, _)| &**partner)
        .collect()
}
