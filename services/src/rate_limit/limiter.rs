//! The handle of a rate limiter, and the path of a check.

use std::fmt;
use std::hash::Hasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::{ask_until, at_handler, now};
use actix_memberlist::{Peer, Subscription};
use siphasher::sip::SipHasher13;

use super::gcra::{Decision, Limit, Nanos};
use super::messages::{Check, Checked};
use super::owners::handler_number;
use super::shard::Fallback;
use super::state::State;
use super::table::{Debt, KeyId};
use super::upkeep::Upkeep;
use crate::placement::hashing::slot_of;

/// The longest wait that a refusal without the owner suggests, because the owner may allow the request once it
/// responds.
const RETRY_WITHOUT_OWNER: Duration = Duration::from_secs(1);

/// A rate limit for each key, which holds across all replicas. Create it with
/// [`Services::rate_limiter`](crate::Services::rate_limiter).
///
/// Clones share the limiter, and can be used on any thread. When the last clone is dropped, this replica passes its
/// keys to the other replicas.
#[derive(Clone)]
#[doc(alias = "throttle", alias = "GCRA", alias = "token bucket")]
pub struct RateLimiter(pub(super) Arc<Running>);

/// The state that the clones of a [`RateLimiter`] share. Dropping it stops the limiter.
pub(super) struct Running {
    pub(super) state: Arc<State>,
    pub(super) upkeep: Arc<Upkeep>,
    pub(super) _handlers: [Subscription; 3],
}

impl Drop for Running {
    fn drop(&mut self) {
        self.upkeep.stop();
    }
}

impl fmt::Debug for RateLimiter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RateLimiter").field(&self.0.state.name).finish()
    }
}

impl RateLimiter {
    /// Returns the name of the limiter.
    pub fn name(&self) -> &str {
        &self.0.state.name
    }

    /// Counts one request for `key`, unless that would exceed the key's limit. A key can have any length.
    ///
    /// This never fails, and waits at most for the [timeout](super::RateLimiterBuilder::timeout). The future
    /// requires a tokio runtime with timers.
    pub async fn check(&self, key: &str) -> Decision {
        self.check_cost(key, 1).await
    }

    /// Works like [`check`](Self::check) for a request that counts as `cost` requests. A cost above the burst is always
    /// refused.
    ///
    /// **A cost of 0 limits nothing.** It counts nothing, and is allowed even if the key has no requests left. A login
    /// that checks with a cost of 0 and counts only failures therefore allows unlimited guesses. Count every attempt
    /// instead, and [`reset`](Self::reset) the key after a success.
    pub async fn check_cost(&self, key: &str, cost: u32) -> Decision {
        let decision = self.decide(new_check(key, cost)).await;

        let state = &self.0.state;
        let counter = if decision.is_allowed { &state.counters.allowed } else { &state.counters.refused };
        state.count(counter);
        decision
    }

    /// Decides locally, by asking the owner, or from this replica's share.
    ///
    /// The rare requests are boxed, because each caller would otherwise allocate and copy their futures.
    async fn decide(&self, check: Check) -> Decision {
        let state = &self.0.state;
        let began = state.now();
        let (owner, orphaned_until) = {
            let owners = state.owners();
            (owners.of(check.slot).cloned(), owners.orphaned_until(check.slot))
        };

        // The successor of a crashed owner may not know yet what the replicas have allowed from their shares. With
        // `Fallback::Share`, a request for an orphaned slot must therefore fit into the share first, and is then
        // decided as usual.
        let is_orphaned = orphaned_until.is_some_and(|end| began < end);
        let keeps_to_share = is_orphaned && state.settings.rules.fallback == Fallback::Share;
        let share_decision = keeps_to_share.then(|| self.take_share(check));
        if share_decision.is_some_and(|decision| !decision.is_allowed) {
            return self.fall_back(check, share_decision);
        }

        // Without a peer that owns the slot, this replica is the owner.
        let Some(owner) = owner else { return self.decide_as_owner(check, began).await };

        // A remembered refusal saves the round trip.
        let has_charges = {
            let shard = state.shard(check.slot);
            if let Some(refusal) = shard.known_refusal(state.settings.rules, check.key, check.cost, began) {
                return refusal;
            }
            shard.charges.debt(check.key, began) > 0
        };

        // An owner that has not received the key's charges yet would allow the same requests again, so this replica
        // decides alone. That is unnecessary if the share has already allowed the request.
        let is_allowed_by_share = share_decision.is_some();
        if !is_allowed_by_share && (has_charges || !self.is_safe_to_ask(&owner, check, began).await) {
            return self.fall_back(check, None);
        }

        match self.ask(&owner, check, began).await {
            Some(decision) => decision,
            None => self.fall_back(check, share_decision),
        }
    }

    /// Returns whether the request may be sent to the owner, and probes the owner if necessary.
    ///
    /// A late owner would count a request that this replica refuses after the timeout. Before it gets such a request,
    /// it must therefore respond to a check without a cost in time.
    async fn is_safe_to_ask(&self, owner: &Peer, check: Check, began: Nanos) -> bool {
        if !self.expects_refusal_alone(check) {
            return true;
        }
        let probe = Check { cost: 0, ..check };
        Box::pin(self.ask(owner, probe, began)).await.is_some()
    }

    /// Returns `true` if the owner is late, and this replica would refuse the request without it.
    fn expects_refusal_alone(&self, Check { slot, key, cost, .. }: Check) -> bool {
        let state = &self.0.state;
        if !state.is_late(slot) {
            return false;
        }
        let hosts = state.owners().count();
        !state.shard(slot).allows_alone(state.settings.rules, hosts, key, cost, state.now())
    }

    /// Decides for a slot of this replica. A new host asks the slot's previous owner first, which may still have the
    /// debts.
    async fn decide_as_owner(&self, check: Check, began: Nanos) -> Decision {
        let state = &self.0.state;
        let predecessor = state.owners().predecessor(check.slot, began).cloned();
        if let Some(predecessor) = predecessor
            && let Some(decision) = Box::pin(self.ask(&predecessor, check, began)).await
        {
            return decision;
        }

        let (decision, _debt) = state.decide(check);
        decision
    }

    /// Returns the decision of the owner, or `None` if it does not arrive in time. Remembers a refusal.
    async fn ask(&self, owner: &Peer, check: Check, began: Nanos) -> Option<Decision> {
        match self.send_check(owner, check, began, self.0.state.settings.timeout).await? {
            Checked::Allowed { remaining } => {
                Some(Decision { is_allowed: true, remaining, retry_after: Duration::ZERO })
            }
            Checked::Refused { remaining, retry_after, debt, limit } => {
                self.remember_refusal(check, debt, limit, began);
                Some(Decision { is_allowed: false, remaining, retry_after })
            }
            Checked::Elsewhere(_) | Checked::Gone => None,
        }
    }

    /// Stores the debt as of `began`. That is a lower bound, because the owner has measured it later.
    fn remember_refusal(&self, check: Check, debt: Nanos, owner_limit: Limit, began: Nanos) {
        let state = &self.0.state;
        let rules = state.settings.rules;
        let mut shard = state.shard(check.slot);
        // A debt predicts the owner's decisions only under the same limit.
        if owner_limit != rules.limit || shard.was_just_reset(check.key, began) {
            return;
        }

        let amount = debt.min(2 * owner_limit.window);
        shard.debts.raise(Debt { key: check.key, amount, was_refused: false }, began, rules.capacity);
    }

    /// Sends a check to `owner`, and follows one redirection. Returns `None` if no response arrives in time.
    pub(super) async fn send_check(
        &self,
        owner: &Peer,
        check: Check,
        began: Nanos,
        timeout: Duration,
    ) -> Option<Checked> {
        let deadline = self.0.state.deadline(began, timeout);
        if now() > deadline {
            return None;
        }

        match ask_until(owner, &check, deadline.into()).await.ok()? {
            Checked::Elsewhere(name) => Box::pin(self.redirect(name, check, deadline)).await,
            response => Some(response),
        }
    }

    /// Repeats a check on the node `name`, which the first receiver has named as the owner. It may be this node.
    async fn redirect(&self, name: String, check: Check, deadline: Instant) -> Option<Checked> {
        let state = &self.0.state;
        let check = Check { is_redirected: true, ..check };
        let node = self.0.upkeep.node()?;
        let id = node.view().get(&name)?.id.clone();
        if id == node.view().local().id {
            return Some(state.respond(check));
        }

        let time_left = deadline.checked_duration_since(now())?;
        let owner = at_handler(&node.peer(&id)?, handler_number(&state.name));
        owner.ask(&check, time_left).await.ok()
    }

    /// Decides without the owner, marks the slot as late, and records an allowed request as a charge.
    ///
    /// If the caller has already called `take_share`, it passes that result, so that the request counts only once.
    fn fall_back(&self, check: Check, share_decision: Option<Decision>) -> Decision {
        let state = &self.0.state;
        state.count(&state.counters.fallbacks);
        if state.settings.rules.fallback == Fallback::Refuse {
            state.mark_late(check.slot);
            return Decision { is_allowed: false, remaining: 0, retry_after: RETRY_WITHOUT_OWNER };
        }

        let mut decision = share_decision.unwrap_or_else(|| self.take_share(check));
        state.mark_late(check.slot);

        let exceeds_burst = decision.retry_after == Duration::MAX;
        if decision.is_allowed {
            let hosts = state.owners().count();
            state.shard(check.slot).charge(state.settings.rules, hosts, check.key, check.cost, state.now());
            state.has_transfers.notify_one();
        } else if !exceeds_burst {
            decision.retry_after = decision.retry_after.min(RETRY_WITHOUT_OWNER);
        }
        decision
    }

    /// Decides from this replica's share, and counts an allowed request against that share.
    fn take_share(&self, Check { slot, key, cost, .. }: Check) -> Decision {
        let state = &self.0.state;
        let hosts = state.owners().count();
        state.shard(slot).take_share(state.settings.rules, hosts, key, cost, state.now())
    }
}

pub(super) fn new_check(key: &str, cost: u32) -> Check {
    Check { slot: slot_of(key), key: key_id(key), cost, is_redirected: false }
}

/// This hash is part of the protocol. It is independent of the hash that selects the slot.
pub(super) fn key_id(key: &str) -> KeyId {
    let mut hasher = SipHasher13::new_with_keys(1, 0);
    hasher.write(key.as_bytes());
    hasher.finish()
}
