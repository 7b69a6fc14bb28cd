//! One replica's record of the keys of one slot.

use super::gcra::{Decision, Limit, MAX_DEBT, Nanos};
use super::messages::SlotTransfer;
use super::table::{Debt, KeyId, Table};

/// The settings that all shards of a limiter share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) limit: Limit,
    /// The maximum number of keys in a table.
    pub(super) capacity: usize,
    pub(super) fallback: Fallback,
}

/// The limit that a replica applies to a key whose owner does not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    /// The replica's share of the burst and of the rate.
    Share,
    /// The whole burst, and the replica's share of the rate.
    WholeBurst,
    /// The whole burst and the whole rate.
    WholeLimit,
    Refuse,
}

impl Fallback {
    fn has_whole_burst(self) -> bool {
        matches!(self, Self::WholeBurst | Self::WholeLimit)
    }
}

#[derive(Default)]
pub(super) struct Shard {
    /// On the slot's owner, the debts of all keys. Elsewhere, lower bounds for the debts of some keys.
    pub(super) debts: Table,
    /// Whether `debts` has requests that no other replica knows of.
    pub(super) has_own_debts: bool,
    /// Counts the changes that set `has_own_debts`, so that a transfer can tell whether it has missed any.
    pub(super) revision: u64,
    /// The debts under this replica's share of the limit, for the requests that had to fit into that share. Only
    /// time repays them, because an owner that is always a little late would otherwise renew the share.
    pub(super) share: Table,
    /// The limit under which `share` is measured. Only [`Fallback::WholeBurst`] sets it, because its rate changes
    /// when the owner becomes late or recovers.
    share_limit: Option<Limit>,
    /// The debts for the requests that were allowed without the owner, until the owner has them. They are multiplied
    /// by `charge_scale`, because time repays only this replica's share of the rate.
    pub(super) charges: Table,
    /// The number of hosts at the time of the first charge. With the whole burst it is 1, so that a charge
    /// never exceeds the key's true debt.
    charge_scale: u64,
    /// The keys that have just been reset. Each "debt" is the time for which older messages can still arrive.
    pub(super) resets: Table,
}

impl Shard {
    /// Decides as the slot's owner. Also returns the key's debt afterwards.
    pub(super) fn decide(&mut self, rules: Rules, key: KeyId, cost: u32, now: Nanos) -> (Decision, Nanos) {
        self.settle_locally(rules, now);
        let (decision, amount) = rules.limit.decide(self.debts.debt(key, now), cost);
        self.debts.raise(Debt { key, amount, was_refused: !decision.is_allowed }, now, rules.capacity);
        self.mark_changed();
        (decision, amount)
    }

    fn mark_changed(&mut self) {
        self.has_own_debts = true;
        self.revision += 1;
    }

    /// Forgets what the owner has accepted in a transfer, which was built at `revision`.
    pub(super) fn mark_transferred(&mut self, revision: u64) {
        // If the debts have changed since, they stay due for another transfer.
        if self.has_own_debts && self.revision == revision {
            self.has_own_debts = false;
            self.debts.clear();
        }
        // Charges that were added in the meantime are dropped, so that a busy key returns to its owner.
        self.charges.clear();
    }

    /// Returns the refusal that the owner would certainly give, because a debt never falls faster than time passes.
    /// A cost above the burst is refused whatever the debt.
    pub(super) fn known_refusal(&self, rules: Rules, key: KeyId, cost: u32, now: Nanos) -> Option<Decision> {
        let debt = self.debts.own_debt(key, now).unwrap_or(0);
        let (decision, _) = rules.limit.decide(debt, cost);
        (!decision.is_allowed).then_some(decision)
    }

    /// Decides from this replica's share of the limit, and counts an allowed request against that share.
    pub(super) fn take_share(
        &mut self,
        rules: Rules,
        hosts: u64,
        key: KeyId,
        cost: u32,
        now: Nanos,
    ) -> Decision {
        // A share has room for any single request, so a cost above the whole burst must be refused here.
        let (without_debt, _) = rules.limit.decide(0, cost);
        if !without_debt.is_allowed {
            return without_debt;
        }

        let limit = match rules.fallback {
            Fallback::WholeBurst => {
                let limit = rules.limit.share_of_rate(hosts);
                self.set_share_limit(limit, now);
                limit
            }
            Fallback::WholeLimit => rules.limit,
            Fallback::Share | Fallback::Refuse => rules.limit.share(hosts, cost),
        };
        let (decision, amount) = limit.decide(self.share.debt(key, now), cost);
        self.share.raise(Debt { key, amount, was_refused: !decision.is_allowed }, now, rules.capacity);
        decision
    }

    /// Returns whether this replica would allow the request without the owner. Counts nothing.
    pub(super) fn allows_alone(&self, rules: Rules, hosts: u64, key: KeyId, cost: u32, now: Nanos) -> bool {
        let limit = match rules.fallback {
            Fallback::Share => rules.limit.share(hosts, cost),
            Fallback::WholeBurst => self.share_limit.unwrap_or(rules.limit),
            Fallback::WholeLimit => rules.limit,
            Fallback::Refuse => return false,
        };
        let (decision, _) = limit.decide(self.share.debt(key, now), cost);
        decision.is_allowed
    }

    /// Lets whole bursts return at the whole rate until the owner is late again. At a share of the rate, repeated
    /// stalls would exhaust a key that is below its limit.
    pub(super) fn recover(&mut self, rules: Rules, now: Nanos) {
        if rules.fallback == Fallback::WholeBurst {
            self.set_share_limit(rules.limit, now);
        }
    }

    /// Keeps each key's number of used requests when the share's rate changes.
    fn set_share_limit(&mut self, limit: Limit, now: Nanos) {
        if let Some(old_limit) = self.share_limit.replace(limit)
            && old_limit != limit
        {
            self.share.convert(now, |debt| limit.convert(debt, old_limit));
        }
    }

    /// Records a request that was allowed without the owner.
    pub(super) fn charge(&mut self, rules: Rules, hosts: u64, key: KeyId, cost: u32, now: Nanos) {
        if self.charges.len() == 0 {
            self.charge_scale = if rules.fallback.has_whole_burst() { 1 } else { hosts.max(1) };
        }
        let price = rules.limit.interval.saturating_mul(cost.into()).saturating_mul(self.charge_scale);
        let amount = self.charges.debt(key, now).saturating_add(price).min(2 * MAX_DEBT);
        self.charges.raise(Debt { key, amount, was_refused: false }, now, rules.capacity);
    }

    /// Returns the charges under the whole limit, as the `debts` and the `charges` for [`merge`](Self::merge).
    fn charges_to_merge(&self, rules: Rules, now: Nanos) -> (Vec<Debt>, Vec<Debt>) {
        let unscale = |debt: Debt| Debt { amount: debt.amount / self.charge_scale, ..debt };
        let charges = self.charges.debts(now).map(unscale).collect();
        // `merge` adds charges, but takes the maximum of debts. A sum can count a request twice after a late response
        // or a repeated transfer. The fallbacks with a whole burst must avoid refusals, so their charges are passed as
        // debts.
        if rules.fallback.has_whole_burst() { (charges, Vec::new()) } else { (Vec::new(), charges) }
    }

    /// Returns the usage that the slot's owner does not know of.
    pub(super) fn to_transfer(&self, rules: Rules, slot: u16, now: Nanos) -> SlotTransfer {
        let (mut debts, charges) = self.charges_to_merge(rules, now);
        if self.has_own_debts {
            debts.extend(self.debts.debts(now));
        }
        SlotTransfer { slot, debts, charges }
    }

    /// Forgets the usage of a key. The key counts as just reset for `duration`.
    pub(super) fn reset(&mut self, rules: Rules, key: KeyId, duration: Nanos, now: Nanos) {
        for table in [&mut self.debts, &mut self.share, &mut self.charges] {
            table.remove(key);
        }
        self.resets.raise(Debt { key, amount: duration, was_refused: false }, now, rules.capacity);
    }

    /// Returns whether a peer's report of the key's usage may date from before a reset.
    pub(super) fn was_just_reset(&self, key: KeyId, now: Nanos) -> bool {
        self.resets.own_debt(key, now).is_some()
    }

    /// Adds the charges to the debts, because this replica now decides for the slot.
    pub(super) fn settle_locally(&mut self, rules: Rules, now: Nanos) {
        if self.charges.len() > 0 {
            let (debts, charges) = self.charges_to_merge(rules, now);
            self.charges.clear();
            self.merge(rules, rules.limit, &debts, &charges, now);
        }
    }

    /// Takes the maximum with the `debts` of a previous owner, and adds the `charges` of a replica that decided alone.
    /// Both are measured under `sender_limit`.
    pub(super) fn merge(
        &mut self,
        rules: Rules,
        sender_limit: Limit,
        debts: &[Debt],
        charges: &[Debt],
        now: Nanos,
    ) {
        let Rules { limit, capacity, .. } = rules;
        for debt in debts {
            let amount = limit.convert(debt.amount, sender_limit);
            self.debts.raise(Debt { amount, ..*debt }, now, capacity);
        }
        for charge in charges {
            let amount = self.debts.debt(charge.key, now) + limit.convert(charge.amount, sender_limit);
            self.debts.raise(Debt { amount: amount.min(2 * limit.window), ..*charge }, now, capacity);
        }
        self.mark_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Limit = Limit { interval: 100, window: 1000 };

    /// Returns how many of the `requests` fit into the share of a replica that allows the whole burst.
    fn take(shard: &mut Shard, limit: Limit, hosts: u64, requests: usize, now: Nanos) -> usize {
        let rules = Rules { limit, capacity: 8, fallback: Fallback::WholeBurst };
        (0..requests).filter(|_| shard.take_share(rules, hosts, 0, 1, now).is_allowed).count()
    }

    #[test]
    fn whole_burst_returns_at_a_share_of_the_rate() {
        let mut shard = Shard::default();
        assert_eq!([0, 399, 400].map(|now| take(&mut shard, LIMIT, 4, 20, now)), [10, 0, 1]);
    }

    #[test]
    fn whole_burst_does_not_depend_on_the_number_of_hosts() {
        for limit in [LIMIT, Limit { interval: MAX_DEBT / 10, window: MAX_DEBT }] {
            for hosts in [0, 2, 9, u64::MAX] {
                let mut shard = Shard::default();
                assert_eq!(take(&mut shard, limit, 4, 6, 0), 6);
                assert_eq!(take(&mut shard, limit, hosts, 20, 0), 4, "{hosts} hosts");
            }
        }
    }

    #[test]
    fn merge_keeps_the_higher_debt_of_each_key_and_adds_charges() {
        let rules = Rules { limit: LIMIT, capacity: 8, fallback: Fallback::Share };
        let debt = |key, amount| Debt { key, amount, was_refused: false };
        let mut shard = Shard::default();
        for key in 0..3 {
            assert!(shard.decide(rules, key, 3, 0).0.is_allowed);
        }
        shard.merge(rules, rules.limit, &[debt(0, 100), debt(1, 700), debt(3, 200)], &[debt(2, 100)], 0);
        assert_eq!([0, 1, 2, 3].map(|key| shard.debts.debt(key, 0)), [300, 700, 400, 200]);
    }
}
