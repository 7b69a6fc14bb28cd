//! Finds the [holders](StateHolders) of the application's shared states, after their registration and before a leave.
//!
//! Only a push/pull reveals whether a member holds a state, and most members may not. A search therefore exchanges states
//! with one member after the other, until it has found a holder.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{iter, mem};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use memberlist_protocol::internal::SortedSet;
use memberlist_protocol::membership::{Member, Phase};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::{Delegates, requests};
use crate::context::NodeShared;
use crate::context::actor_messages::ToDelegates;
use crate::context::state_holders::{StateHolders, phase_of};
use crate::joining::push_pull_now::{choose_partners, push_pull_now, push_pull_with};
use crate::membership::context::MembershipContext;
use crate::public_types::Export;
use crate::runtime::{ResponseSender, join_all, now};

/// The number of members after which a search gives up.
const MAX_PARTNERS: usize = 128;

/// A member that seems to be starting may be serving by now. This many starting holders, however, indicate a first
/// start.
const MAX_STARTING_HOLDERS: usize = 6;

/// More than one, so that an unresponsive member does not hold up the search.
const CONCURRENT_EXCHANGES: usize = 3;

const JOIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Delegates {
    /// Fetches the peers' copies of the shared states that were registered since the last call.
    pub(super) fn catch_up_on_shared_states(&self) {
        let state = &mut *self.state.borrow_mut();
        if !mem::take(&mut state.needs_catch_up) {
            return;
        }

        let holders = state.shared_states.iter().filter_map(|registration| registration.holders.clone());
        let unsearched: Vec<_> = holders.filter(|holders| !holders.is_searched.load(Relaxed)).collect();
        let node = self.node.clone();
        self.node.local.spawn("states", async move {
            if unsearched.is_empty() {
                push_pull_now(&node.shared).await;
            } else {
                fetch(&node, &unsearched).await;
            }
        });
    }

    pub(super) fn hand_over_states(&self, deadline: Instant, responder: ResponseSender<Vec<String>>) {
        let mut handoffs = Vec::new();
        for registration in &self.state.borrow().shared_states {
            let Some(holders) = registration.holders.clone().filter(|_| registration.export.connected())
            else {
                continue;
            };
            let node = self.node.shared.clone();
            let key = registration.key;
            let actor = registration.export.clone();
            handoffs.push(async move {
                let handoff = async {
                    let state = requests::ask(&node.core, format_args!("Export of {key:?}"), &actor, Export { joining: false }).await?;
                    // An empty state has nothing to lose.
                    if state.is_empty() { Some(()) } else { hand_over(&node, &holders, state, deadline).await }
                };
                if let Ok(Some(())) = timeout_at(deadline.into(), handoff).await {
                    return None;
                }
                tracing::warn!(node = %node.core.logs.node(), key, "leaving with a shared state that no member has taken");
                Some(key.to_owned())
            });
        }

        self.node.local.spawn("states", async move {
            let lost_keys = join_all(handoffs).await.into_iter().flatten().collect();
            let _ = responder.send(lost_keys);
        });
    }
}

/// Exchanges states with other members until this node has read a copy of each state.
async fn fetch(node: &MembershipContext, states: &[Arc<StateHolders>]) {
    while node.joining.attempts.is_searching() {
        sleep(JOIN_POLL_INTERVAL).await;
    }

    let is_read = |holders: &Arc<StateHolders>| holders.has_read_any(&node.core.view.borrow()) == Some(true);
    let is_starting_holder = |member: Arc<Member>| {
        member.phase() == Phase::Starting && states.iter().all(|holders| holders.contains(&member.id))
    };
    let mut exchanges = exchanges(&node.shared, |member| member.phase() != Phase::Starting);
    let mut starting_holders = 0;
    while !states.iter().all(is_read) && starting_holders < MAX_STARTING_HOLDERS {
        let Some(partner) = exchanges.next().await else { break };
        starting_holders += usize::from(partner.is_some_and(is_starting_holder));
    }

    for holders in states {
        holders.is_searched.store(true, Relaxed);
    }
}

/// Sends a state to a holder that stays, and tries the known holders first. Returns `None` if no member takes it.
async fn hand_over(node: &NodeShared, holders: &StateHolders, state: Bytes, deadline: Instant) -> Option<()> {
    let mut exchanges = exchanges(node, |member| holders.contains(&member.id));
    loop {
        let Some(partner) = exchanges.next().await? else { continue };
        // The exchange has refreshed the partner's phase, so two holders that leave together do not rely on each other.
        let stays =
            phase_of(&partner.id, &node.core.view.borrow()).is_some_and(|phase| phase != Phase::Leaving);
        let timeout = deadline.saturating_duration_since(now());
        if stays && holders.contains(&partner.id) {
            let Some(deliver) = &holders.deliver else { return Some(()) };
            if deliver(partner.id.clone(), state.clone(), timeout).await {
                return Some(());
            }
        }
    }
}

/// Runs a push/pull with one member after the other, the preferred ones first. Yields each partner once Delegates has seen
/// its states, or `None` for a failed exchange.
fn exchanges(
    node: &NodeShared,
    is_preferred: impl Fn(&Member) -> bool,
) -> impl Stream<Item = Option<Arc<Member>>> {
    let mut tried = SortedSet::new();
    // Each exchange can reveal new members and phases, so each partner is chosen from the current view.
    let partners = iter::from_fn(move || {
        let members = choose_partners(&node.core, usize::MAX).into_iter();
        let partner =
            members.filter(|member| !tried.contains(&member.id)).max_by_key(|member| is_preferred(member))?;
        tried.insert(partner.id.clone());
        Some(partner)
    });

    let exchange = move |partner: Arc<Member>| async move {
        let has_succeeded = push_pull_with(node, &partner).await;
        let (responder, response) = oneshot::channel();
        let after_merge = ToDelegates::Work(Box::pin(async { _ = responder.send(()) }));
        node.mailboxes.delegates.push_unbounded(after_merge).ok()?;
        (response.await.is_ok() && has_succeeded).then_some(partner)
    };
    stream::iter(partners).take(MAX_PARTNERS).map(exchange).buffer_unordered(CONCURRENT_EXCHANGES)
}
