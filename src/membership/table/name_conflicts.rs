//! Tracks name conflicts, in which a node claims the name of a member that is still alive or suspect.
//!
//! A node that restarts at a new address may join through a peer that knows that the old instance is dead.
//! The alive and dead messages then spread concurrently, and some members receive the alive message first.
//! Those members remember the claim, because they would otherwise reject the new instance until their next
//! push/pull.
//!
//! Some members miss the dead message entirely. Their peers know only the new instance, and so never confirm
//! a suspicion of the old instance. A node that receives a claim therefore runs a liveness check on the old
//! instance. If the old instance is suspect, the node also checks the new instance. If the new instance
//! responds, the suspicion is treated as fully confirmed. Otherwise, the claim is treated as stale and has no
//! effect.

use std::time::{Duration, Instant};

use crate::internal::SortedMap;
use crate::membership::{Name, NodeId};
use crate::wire::message::Alive;

/// Maximum number of name conflicts to remember. Each conflict stores an alive message. If all those messages
/// have the maximum metadata size, they use about 300 KiB in total.
const MAX_CLAIMS: usize = 256;

/// For each contested name, the most recent alive message from a node that wants to use that name. Entries
/// expire, and their number is limited.
#[derive(Debug, Default)]
pub(super) struct NameConflicts(SortedMap<Name, NameConflict>);

/// A claim to a name that is in use. The node that makes the claim is the claimant.
#[derive(Debug)]
struct NameConflict {
    /// The claimant's alive message.
    alive: Alive,
    /// The time at which the claim expires.
    until: Instant,
    /// Time until which the node that claims the contested name is assumed to be running. Set when that node
    /// acknowledges a ping.
    ///
    /// An alive message can keep circulating after the node that it describes has stopped, so the assumption
    /// must expire.
    verified_until: Option<Instant>,
    /// Earliest time at which a further name conflict can trigger another probe of the existing member.
    next_probe: Instant,
}

impl NameConflict {
    fn is_active(&self, now: Instant) -> bool {
        self.until > now
    }

    fn is_verified(&self, now: Instant) -> bool {
        self.verified_until.is_some_and(|until| until > now)
    }

    /// Replaces the stored message with `alive` and extends the claim, unless `alive` is older.
    fn renew(&mut self, alive: Alive, until: Instant) {
        if alive.incarnation < self.alive.incarnation {
            return;
        }

        // An ack from the previous claimant says nothing about a different instance.
        if alive.id != self.alive.id {
            self.verified_until = None;
        }
        self.alive = alive;
        self.until = until;
    }
}

impl NameConflicts {
    /// Remembers an alive message that conflicts with an existing member's name. The message is kept for
    /// `lifetime`. Does nothing if the maximum number of conflicts is already stored.
    ///
    /// Returns `true` if the existing member should be probed now. This happens on the first conflict, and
    /// then at most once per `lifetime`.
    pub(super) fn note(&mut self, alive: Alive, lifetime: Duration, now: Instant) -> bool {
        let Self(claims) = self;
        let name = alive.id.shared_name().clone();
        if claims.len() >= MAX_CLAIMS && !claims.contains_key(&name) {
            claims.retain(|_, claim| claim.is_active(now));
            if claims.len() >= MAX_CLAIMS {
                return false;
            }
        }

        let until = now + lifetime;
        let active_claim = claims.get_mut(&name).filter(|claim| claim.is_active(now));
        let Some(claim) = active_claim else {
            claims.insert(name, NameConflict { alive, until, verified_until: None, next_probe: until });
            return true;
        };

        let should_probe = claim.next_probe <= now;
        if should_probe {
            claim.next_probe = until;
        }
        claim.renew(alive, until);
        should_probe
    }

    /// Records an ack from the node `id`. Returns `true` if that node is waiting to take over an existing
    /// member's name.
    pub(super) fn on_ack(&mut self, id: &NodeId, now: Instant) -> bool {
        let Self(claims) = self;
        let Some(claim) = claims.get_mut(id.name()) else { return false };

        let is_claimant = claim.is_active(now) && claim.alive.id == *id;
        if is_claimant {
            claim.verified_until = Some(claim.until);
        }
        is_claimant
    }

    /// Returns `true` if another node is trying to join under the existing name `name`.
    pub(super) fn is_claimed(&self, name: &str, now: Instant) -> bool {
        self.get(name).is_some_and(|claim| claim.is_active(now))
    }

    /// Returns `true` if another node is trying to join under `name` and is known to be running. The node
    /// proves this by responding to a ping.
    pub(super) fn has_live_claimant(&self, name: &str, now: Instant) -> bool {
        self.get(name).is_some_and(|claim| claim.is_verified(now))
    }

    /// Returns the alive message of the node that is trying to join under `name`, if that node has not
    /// responded to a ping yet.
    pub(super) fn unverified_claimant(&self, name: &str, now: Instant) -> Option<&Alive> {
        let claim = self.get(name)?;
        let is_unverified = claim.is_active(now) && !claim.is_verified(now);
        is_unverified.then_some(&claim.alive)
    }

    /// Removes and returns the alive message of the node that was waiting to use `name`. Called when the name
    /// becomes free.
    pub(super) fn take(&mut self, name: &str, now: Instant) -> Option<Alive> {
        let Self(claims) = self;
        let claim = claims.remove(name)?;
        claim.is_active(now).then_some(claim.alive)
    }

    fn get(&self, name: &str) -> Option<&NameConflict> {
        let Self(claims) = self;
        claims.get(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Member;

    fn claim(name: &str, run: u64) -> Alive {
        Alive::of(&Member::new(NodeId::new(name, run), "10.0.0.9:1".parse().unwrap(), 1, Instant::now()))
    }

    #[test]
    fn latest_claim_is_kept_until_taken_or_expired() {
        let (mut claims, now, second) = (NameConflicts::default(), Instant::now(), Duration::from_secs(1));
        for (name, run) in [("a", 1), ("a", 2), ("b", 3)] {
            claims.note(claim(name, run), second, now);
        }
        assert_eq!(claims.take("a", now).map(|c| c.id.run()), Some(2));
        assert_eq!(claims.take("a", now), None);
        assert_eq!(claims.take("b", now + second), None, "the claim has expired");
    }

    #[test]
    fn probes_of_the_name_holder_are_rate_limited() {
        let (mut claims, now, second) = (NameConflicts::default(), Instant::now(), Duration::from_secs(1));
        let probes = [0, 500, 999, 1000, 1500, 2000].map(|ms| now + Duration::from_millis(ms));
        let probes = probes.map(|at| claims.note(claim("a", 1), second, at));
        assert_eq!(probes, [true, false, false, true, false, true]);
    }

    #[test]
    fn a_claimant_counts_once_it_has_answered() {
        let (mut claims, now, second) = (NameConflicts::default(), Instant::now(), Duration::from_secs(1));
        // Returns whether a claimant has responded, and whether a claimant needs a probe.
        let status = |claims: &NameConflicts, at| {
            (claims.has_live_claimant("a", at), claims.unverified_claimant("a", at).is_some())
        };
        assert_eq!(status(&claims, now), (false, false));
        claims.note(claim("a", 1), second, now);
        assert!(!claims.on_ack(&NodeId::new("a", 2), now), "a different instance");
        assert_eq!(status(&claims, now), (false, true));
        assert!(claims.on_ack(&NodeId::new("a", 1), now));
        claims.note(claim("a", 1), second, now);
        assert_eq!(status(&claims, now), (true, false), "the same claim is repeated");
        claims.note(claim("a", 2), second, now);
        assert_eq!(status(&claims, now), (false, true), "the claimant restarted");
        assert_eq!(status(&claims, now + second), (false, false), "the claim has expired");
        assert!(!claims.on_ack(&NodeId::new("a", 2), now + second));
        // A stale message may keep circulating for a long time.
        assert!(claims.on_ack(&NodeId::new("a", 2), now));
        claims.note(claim("a", 2), second, now + second / 2);
        assert_eq!(status(&claims, now + second), (false, true), "the claimant is probed again");
    }

    #[test]
    fn claim_of_an_earlier_instance_does_not_replace_a_later_one() {
        let (mut claims, now, second) = (NameConflicts::default(), Instant::now(), Duration::from_secs(1));
        claims.note(Alive { incarnation: 7, ..claim("a", 9) }, second, now);
        claims.note(Alive { incarnation: 6, ..claim("a", 8) }, second, now + second / 2);
        assert_eq!(claims.take("a", now + second / 2).map(|c| c.id.run()), Some(9));
    }

    #[test]
    fn claims_are_bounded_and_old_ones_make_room() {
        let (mut claims, now, second) = (NameConflicts::default(), Instant::now(), Duration::from_secs(1));
        for i in 0..2 * MAX_CLAIMS {
            claims.note(claim(&format!("{i:04}"), 1), second, now);
        }
        assert_eq!(claims.0.len(), MAX_CLAIMS);
        claims.note(claim("0000", 2), second, now);
        claims.note(claim("new", 1), second, now + second);
        assert_eq!(claims.0.len(), 1);
    }
}
