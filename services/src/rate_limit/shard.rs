//! One replica's record of the keys of one slot.

use super::gcra::{Decision, Limit, MAX_DEBT, Nanos};
use super::table::{Debt, KeyId, Table};

/// The settings that all shards of a limiter share.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    pub(super) limit: Limit,
    /// The maximum number of keys in a table.
    pub(super) capacity: usize,
}

#[derive(Default)]
pub(super) struct Shard {
    /// On the slot's owner, the debts of all keys. Elsewhere, lower bounds for the debts of some keys.
    pub(super) debts: Table,
    /// Whether `debts` has requests that no other replica knows of.
    pub(super) has_own_debts: bool,
    /// Counts the changes that set `has_own_debts`.
    pub(super) revision: u64,
    /// The debts under this replica's share of the limit, for the requests that had to fit into that share. Only
    /// time repays them, because an owner that is always a little late would otherwise renew the share.
    pub(super) share: Table,
    /// The debts for the requests that were allowed without the owner, until the owner has them. They are multiplied
    /// by `charge_scale`, because time repays only this replica's share of the rate.
    pub(super) charges: Table,
    /// The number of hosts at the time of the first charge.
    charge_scale: u64,
}

impl Shard {
    /// Decides as the slot's owner. Also returns the key's debt afterwards.
    pub(super) fn decide(&mut self, rules: Rules, key: KeyId, cost: u32, now: Nanos) -> (Decision, Nanos) {
        self.settle_locally(rules, now);
        let (decision, amount) = rules.limit.decide(self.debts.debt(key, now), cost);
        self.debts.raise(Debt { key, amount, was_refused: !decision.is_allowed }, now, rules.capacity);
        (self.has_own_debts, self.revision) = (true, self.revision + 1);
        (decision, amount)
    }

    /// Returns the refusal that the owner would certainly give, because a debt never falls faster than time passes.
    /// A cost above the burst is refused whatever the debt.
    pub(super) fn known_refusal(&self, rules: Rules, key: KeyId, cost: u32, now: Nanos) -> Option<Decision> {
        Some(rules.limit.decide(self.debts.own_debt(key, now).unwrap_or(0), cost).0)
            .filter(|decision| !decision.is_allowed)
    }

    /// Decides from this replica's share of the limit.
    pub(super) fn take_share(
        &mut self,
        rules: Rules,
        hosts: u64,
        key: KeyId,
        cost: u32,
        now: Nanos,
    ) -> Decision {
        let (without_debt, _) = rules.limit.decide(0, cost);
        if !without_debt.is_allowed {
            return without_debt;
        }
        let (decision, amount) = rules.limit.share(hosts, cost).decide(self.share.debt(key, now), cost);
        self.share.raise(Debt { key, amount, was_refused: !decision.is_allowed }, now, rules.capacity);
        decision
    }

    /// Records a request that was allowed without the owner.
    pub(super) fn charge(&mut self, rules: Rules, hosts: u64, key: KeyId, cost: u32, now: Nanos) {
        if self.charges.len() == 0 {
            self.charge_scale = hosts.max(1);
        }
        let price = rules.limit.interval.saturating_mul(cost.into()).saturating_mul(self.charge_scale);
        let amount = self.charges.debt(key, now).saturating_add(price).min(2 * MAX_DEBT);
        self.charges.raise(Debt { key, amount, was_refused: false }, now, rules.capacity);
    }

    /// Returns the charges as debts under the whole limit.
    pub(super) fn charged_debts(&self, now: Nanos) -> Vec<Debt> {
        self.charges.debts(now).map(|debt| Debt { amount: debt.amount / self.charge_scale, ..debt }).collect()
    }

    /// Adds the charges to the debts, because this replica now decides for the slot.
    pub(super) fn settle_locally(&mut self, rules: Rules, now: Nanos) {
        if self.charges.len() > 0 {
            let charges = self.charged_debts(now);
            self.charges.clear();
            self.merge(rules, rules.limit, &[], &charges, now);
        }
    }

    /// Takes the maximum with the `debts` of a previous owner, and adds the `charges` of a replica that decided alone.
    /// Both are measured under the sender's limit `theirs`.
    pub(super) fn merge(
        &mut self,
        rules: Rules,
        theirs: Limit,
        debts: &[Debt],
        charges: &[Debt],
        now: Nanos,
    ) {
        let Rules { limit, capacity } = rules;
        for debt in debts {
            self.debts.raise(Debt { amount: limit.convert(debt.amount, theirs), ..*debt }, now, capacity);
        }
        for charge in charges {
            let amount = self.debts.debt(charge.key, now) + limit.convert(charge.amount, theirs);
            self.debts.raise(Debt { amount: amount.min(2 * limit.window), ..*charge }, now, capacity);
        }
        (self.has_own_debts, self.revision) = (true, self.revision + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_higher_debt_of_each_key_and_adds_charges() {
        let rules = Rules { limit: Limit { interval: 100, window: 1000 }, capacity: 8 };
        let (mut shard, debt) = (Shard::default(), |key, amount| Debt { key, amount, was_refused: false });
        for key in 0..3 {
            assert!(shard.decide(rules, key, 3, 0).0.is_allowed);
        }
        shard.merge(rules, rules.limit, &[debt(0, 100), debt(1, 700), debt(3, 200)], &[debt(2, 100)], 0);
        assert_eq!([0, 1, 2, 3].map(|key| shard.debts.debt(key, 0)), [300, 700, 400, 200]);
    }
}
