//! The suspicion timeout: how long a suspected member has to refute the suspicion before it is declared dead
//! (Lifeguard, section IV.B).
//!
//! The members that report the suspect are its accusers. Each accuser after the first is a confirmation, and
//! an accuser with [conclusive evidence](Evidence::is_full) is a witness.
//!
//! The timeout starts long and shrinks with each independent confirmation. If enough members find the
//! suspect's host [unreachable](Evidence::Silent), the timeout drops to [`Config::frozen_host_limit`]. That
//! limit is the longest time for which a host may be paused without being declared dead. The timeout can fall
//! below the limit only if the host has refused a connection.
//!
//! In the names of this module, an unreachable host is *silent*, and a paused host is *frozen*.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::config::Config;
use crate::membership::{Evidence, Name};

/// The bounds of the suspicion timeout in a cluster of a given size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// Number of confirmations from other members that are needed to reduce the suspicion timeout to `min`.
    pub needed: u32,
    /// The suspicion timeout once `needed` members have confirmed the suspicion.
    pub min: Duration,
    /// The suspicion timeout while no other member has confirmed the suspicion.
    pub max: Duration,
    /// Whether the suspicion timeout can drop below `min`. This happens when more than the needed number of
    /// members confirm the suspicion with [conclusive evidence](Evidence::is_full).
    pub early: bool,
    /// Whether refused connections can end a suspicion early. If set, the suspect is declared dead as soon as
    /// enough members report that its host refused a connection.
    pub refusals: bool,
}

impl Bounds {
    /// Computes the bounds for a cluster of `members` alive or suspect members, including the local node and
    /// the suspect.
    ///
    /// - `needed` is `suspicion_mult - 2`, or 0 if the cluster has too few other members to confirm.
    /// - `min` is `suspicion_mult * max(1, log10(members)) * probe_interval`, with the logarithm truncated to
    ///   three decimals.
    /// - `max` is `suspicion_max_timeout_mult * min`.
    pub fn new(config: &Config, members: usize) -> Self {
        let desired_confirmations = config.suspicion_mult.saturating_sub(2);
        // Neither the first accuser nor the suspect can confirm.
        let possible_confirmations = u32::try_from(members.saturating_sub(2)).unwrap_or(u32::MAX);
        let needed = if possible_confirmations < desired_confirmations { 0 } else { desired_confirmations };

        let scale = (members.max(1) as f64).log10().max(1.0);
        let scale_thousandths = (scale * 1000.0).floor() as u32;
        let min = config.suspicion_base() * config.suspicion_mult * scale_thousandths / 1000;

        Self {
            needed,
            min,
            max: min * config.suspicion_max_timeout_mult,
            early: config.early_verdicts,
            refusals: config.count_refusals,
        }
    }

    /// Returns the timeout after `confirmations` confirmations, measured from the start of the suspicion.
    ///
    /// The timeout is `max - ln(confirmations + 1) / ln(needed + 1) * (max - min)`, rounded down to whole
    /// milliseconds. It is never less than `min`.
    pub fn timeout(&self, confirmations: u32) -> Duration {
        if self.needed == 0 {
            return self.min;
        }

        let fraction = f64::from(confirmations + 1).ln() / f64::from(self.needed + 1).ln();
        let reduction = fraction * (self.max - self.min).as_secs_f64();
        let seconds = self.max.as_secs_f64() - reduction;
        let millis = (seconds * 1000.0).floor().max(0.0);
        Duration::from_millis(millis as u64).max(self.min)
    }

    /// Returns `true` if conclusive evidence can reduce the timeout below `min`.
    fn allows_early_timeout(&self) -> bool {
        self.early && self.needed > 0
    }

    /// Returns the number of accusing members at which the suspicion timeout stops shrinking. Further
    /// accusers have an effect only if they report a refused connection or an unreachable host.
    fn max_effective_accusers(&self) -> u32 {
        let accusers_for_min = self.needed + 1;
        if self.allows_early_timeout() { 2 * accusers_for_min } else { accusers_for_min }
    }

    /// Returns a timeout below `min` if more than `needed + 1` members have reported conclusive evidence.
    /// Otherwise, returns `None`. `witnesses` is the number of members with conclusive evidence, including
    /// the first accuser.
    ///
    /// The timeout is `min * (needed + 1) / witnesses`, but at least half of `min`. This lower bound gives a
    /// wrongly suspected member time to learn of the suspicion and spread its refutation.
    fn early_timeout(&self, witnesses: u32) -> Option<Duration> {
        let accusers_for_min = self.needed + 1;
        let effective_witnesses = witnesses.min(self.max_effective_accusers());
        if !self.allows_early_timeout() || effective_witnesses <= accusers_for_min {
            return None;
        }
        Some(self.min * accusers_for_min / effective_witnesses)
    }

    /// Returns the shortest timeout after which an unresponsive member can be declared dead.
    pub(crate) fn shortest(&self) -> Duration {
        self.early_timeout(self.max_effective_accusers()).unwrap_or(self.min)
    }
}

/// Limit on the number of accusers that a suspicion records for their connection evidence. A report of a
/// refused connection or an unreachable host normally adds its sender as an accuser. At this limit, such a
/// report alone is not enough.
const MAX_ACCUSERS: u32 = 32;

/// The state of one active suspicion.
#[derive(Clone, Debug)]
pub struct Suspicion {
    bounds: Bounds,
    start: Instant,
    /// Time of the most recent evidence that could shorten the timeout: a confirmation, a claim to the
    /// suspect's name, or its exit. The deadline is never earlier, so such evidence cannot move it into the
    /// past.
    last_evidence_at: Instant,
    /// The first accuser.
    accuser: Name,
    /// The other accusers, in order of arrival.
    confirmed_by: SmallVec<Name, 4>,
    /// Number of members that have reported conclusive evidence, including the first accuser.
    witnesses: u32,
    /// Bit set of the accusers whose connection attempt was refused by the suspect's host. Bit 0 is the first
    /// accuser.
    refused_bits: u128,
    /// Bit set of the accusers that found the suspect's host unreachable.
    silent_bits: u128,
    /// The largest number of peers that confirmed a single unreachable-host report about the suspect.
    silent_helpers: u8,
    /// Time at which the suspect's host was first reported as unreachable. The host may have accepted
    /// connections until then.
    silent_since: Instant,
    /// How long the suspect's host may be paused without being declared dead. Copied from
    /// [`Config::frozen_limit`].
    frozen_limit: Option<Duration>,
    /// Whether another node is trying to join under the suspect's name.
    claimed: bool,
    /// Whether the cluster consists of only this node and the suspect.
    is_alone: bool,
    /// Number of refused connections that are enough for a verdict because the suspect's process is known to
    /// have closed a connection. `None` without that evidence.
    exit_quorum: Option<u32>,
}

/// The index of the first accuser. The accusers in `confirmed_by` follow it.
const FIRST_ACCUSER: usize = 0;

/// Returns the bit mask for the accuser at `index`. A `u128` is wide enough because the upper limit on
/// `suspicion_mult` keeps the number of accusers below 128.
fn accuser_bit(index: usize) -> u128 {
    1_u128.checked_shl(index as u32).unwrap_or(0)
}

/// The effect of an additional suspect message on a suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// The message is a new confirmation of the suspicion and should be broadcast.
    New,
    /// The message has no effect, for one of two reasons:
    ///
    /// - The accuser has already confirmed the suspicion and has no new evidence.
    /// - The suspicion already has enough confirmations.
    Known,
}

impl Suspicion {
    /// Starts a suspicion based on a report by `accuser`.
    pub fn new(bounds: Bounds, accuser: Name, evidence: Evidence, now: Instant) -> Self {
        let mut suspicion = Self {
            bounds,
            start: now,
            last_evidence_at: now,
            accuser,
            confirmed_by: SmallVec::new(),
            witnesses: 0,
            refused_bits: 0,
            silent_bits: 0,
            silent_helpers: 0,
            silent_since: now,
            frozen_limit: None,
            claimed: false,
            is_alone: false,
            exit_quorum: None,
        };

        if evidence.is_full() {
            suspicion.witnesses = 1;
        }
        suspicion.note_connection_attempt(FIRST_ACCUSER, evidence, now);
        suspicion
    }

    /// Sets how long the suspect's host may be paused without being declared dead. With `None`, reports of an
    /// unreachable host are treated like ordinary confirmations.
    #[must_use]
    pub(crate) fn with_frozen_limit(self, limit: Option<Duration>) -> Self {
        Self { frozen_limit: limit, ..self }
    }

    /// Sets whether the cluster consists of only this node and the suspect, so that no peer can confirm.
    #[must_use]
    pub(crate) fn with_alone(self, is_alone: bool) -> Self {
        Self { is_alone, ..self }
    }

    /// Records that the suspect has closed a connection with a FIN. From now on, `quorum` refused connections
    /// are enough for a verdict.
    pub(crate) fn exited(&mut self, quorum: u32, now: Instant) {
        let lowest_quorum = self.exit_quorum.map_or(quorum, |previous| previous.min(quorum));
        self.exit_quorum = Some(lowest_quorum);

        // If the refusals are now enough, the suspicion ends now: its deadline is then `last_evidence_at`.
        if self.is_refused() {
            self.last_evidence_at = now;
        }
    }

    /// Records the result of an accuser's attempt to connect to the suspect: whether the connection was
    /// refused or the host was unreachable.
    fn note_connection_attempt(&mut self, accuser_index: usize, evidence: Evidence, now: Instant) {
        match evidence {
            Evidence::Refused => self.refused_bits |= accuser_bit(accuser_index),
            Evidence::Silent { helpers } => {
                if self.silent_bits == 0 {
                    self.silent_since = now;
                }
                self.silent_bits |= accuser_bit(accuser_index);
                self.silent_helpers = self.silent_helpers.max(helpers);
            }
            _ => {}
        }
    }

    /// Returns the index of `from` among the accusers, where the first accuser has index 0.
    fn accuser_index(&self, from: &str) -> Option<usize> {
        let mut accusers = std::iter::once(&self.accuser).chain(&self.confirmed_by);
        accusers.position(|name| **name == *from)
    }

    /// Returns the effect that a confirmation by `from` would have, without applying it.
    ///
    /// A new accuser counts if it shortens the timeout, either as a needed confirmation or as a further
    /// witness. Any accuser counts if it adds a connection result that the suspicion still needs.
    pub fn weigh(&self, from: &str, evidence: Evidence) -> Confirmation {
        let is_new = match self.accuser_index(from) {
            Some(index) => self.adds_connection_result(index, evidence),
            None => self.needs_another_accuser(evidence),
        };
        if is_new { Confirmation::New } else { Confirmation::Known }
    }

    /// Returns `true` if `evidence` is a needed connection result that this accuser has not reported before.
    fn adds_connection_result(&self, accuser_index: usize, evidence: Evidence) -> bool {
        let reported_bits = if evidence == Evidence::Refused { self.refused_bits } else { self.silent_bits };
        let has_reported = reported_bits & accuser_bit(accuser_index) != 0;
        self.is_needed_connection_result(evidence) && !has_reported
    }

    /// Returns `true` if a further accuser with this evidence could shorten the timeout.
    fn needs_another_accuser(&self, evidence: Evidence) -> bool {
        let confirmations = self.confirmed_by.len() as u32;
        let accusers = confirmations + 1;

        let needs_confirmation = confirmations < self.bounds.needed;
        let needs_witness = evidence.is_full() && accusers < self.bounds.max_effective_accusers();
        let needs_connection_result = self.is_needed_connection_result(evidence) && accusers < MAX_ACCUSERS;
        needs_confirmation || needs_witness || needs_connection_result
    }

    /// Returns `true` if `evidence` is a refusal or an unreachable host, that result is counted, and too few
    /// accusers have reported it so far.
    fn is_needed_connection_result(&self, evidence: Evidence) -> bool {
        match evidence {
            Evidence::Refused => self.bounds.refusals && !self.is_refused(),
            Evidence::Silent { .. } => self.frozen_limit.is_some() && !self.is_silent(),
            _ => false,
        }
    }

    /// Records a confirmation by the member `from`, unless the confirmation adds nothing new. Returns whether
    /// it was recorded.
    pub fn confirm(&mut self, from: Name, evidence: Evidence, now: Instant) -> Confirmation {
        if self.weigh(&from, evidence) == Confirmation::Known {
            return Confirmation::Known;
        }

        self.last_evidence_at = now;
        let index = match self.accuser_index(&from) {
            Some(index) => index,
            None => self.add_accuser(from, evidence),
        };
        self.note_connection_attempt(index, evidence, now);
        Confirmation::New
    }

    /// Adds an accuser, and returns its index.
    fn add_accuser(&mut self, name: Name, evidence: Evidence) -> usize {
        self.confirmed_by.push(name);
        if evidence.is_full() {
            self.witnesses += 1;
        }
        self.confirmed_by.len()
    }

    /// Records that another node at a different address is trying to join under the suspect's name.
    ///
    /// Peers that already know the new node will never confirm a suspicion of the old one. The suspicion is
    /// therefore treated as fully confirmed.
    pub fn claim(&mut self, now: Instant) {
        if !self.claimed {
            self.claimed = true;
            self.last_evidence_at = now;
        }
    }

    /// Returns the time at which the suspect is declared dead unless it refutes.
    pub fn deadline(&self) -> Instant {
        // Enough refusals end the suspicion immediately.
        if self.is_refused() {
            return self.last_evidence_at;
        }

        let timeout = self.apply_frozen_limit(self.confirmed_timeout());
        self.last_evidence_at.max(self.start + timeout)
    }

    /// Returns the timeout that follows from the numbers of confirmations and witnesses.
    fn confirmed_timeout(&self) -> Duration {
        let needed = self.bounds.needed;
        let confirmations = if self.claimed { needed } else { needed.min(self.confirmed_by.len() as u32) };
        let timeout = self.bounds.timeout(confirmations);
        match self.bounds.early_timeout(self.witnesses) {
            Some(early_timeout) => timeout.min(early_timeout),
            None => timeout,
        }
    }

    /// Adjusts `timeout` to the time for which the suspect's host may be paused. For an unreachable host, the
    /// limit can shorten or extend the timeout. For any other host, it can only extend the timeout.
    fn apply_frozen_limit(&self, timeout: Duration) -> Duration {
        let Some(frozen_limit) = self.frozen_limit else { return timeout };

        if self.is_silent() {
            // The suspicion lasts at least `frozen_limit`, and ends at most that long after the host was
            // first found unreachable.
            let time_until_silence = self.silent_since - self.start;
            return timeout.clamp(frozen_limit, frozen_limit + time_until_silence);
        }

        // The limit applies only without refusals, because a paused host cannot refuse a connection.
        let may_be_paused = self.refused_bits == 0;
        if may_be_paused { timeout.max(frozen_limit) } else { timeout }
    }

    /// Returns `true` if enough members found the suspect's host unreachable.
    ///
    /// More than `needed` members must agree, counting both the accusers and the peers that checked on their
    /// behalf. A single member is enough only in a cluster of two, because its own network may be at fault.
    pub fn is_silent(&self) -> bool {
        if self.frozen_limit.is_none() || self.silent_bits == 0 {
            return false;
        }
        let agreeing_members = self.silent_bits.count_ones() + u32::from(self.silent_helpers);
        self.is_alone || agreeing_members > self.bounds.needed.max(1)
    }

    /// Returns [`Evidence::Silent`] if enough members found the suspect's host unreachable, or `None`
    /// otherwise. If several accusers reported the host as unreachable, the evidence describes the report
    /// with the most confirmations.
    pub(crate) fn silence(&self) -> Option<Evidence> {
        self.is_silent().then_some(Evidence::Silent { helpers: self.silent_helpers })
    }

    /// Returns `true` if the suspect can be declared dead immediately because enough accusers had their
    /// connections to its host refused.
    pub fn is_refused(&self) -> bool {
        let refusals = self.refused_bits.count_ones();
        let is_confirmed = self.bounds.needed > 0 && refusals > self.bounds.needed;
        let has_exit_quorum = self.exit_quorum.is_some_and(|quorum| refusals >= quorum);
        self.bounds.refusals && (is_confirmed || has_exit_quorum)
    }

    /// Returns `true` if at least one accuser has [conclusive evidence](Evidence::is_full).
    pub(crate) fn is_witnessed(&self) -> bool {
        self.witnesses > 0
    }

    /// Returns `true` if the accusers with conclusive evidence are enough on their own to reduce the
    /// suspicion timeout to its minimum.
    pub(crate) fn is_proven(&self) -> bool {
        self.bounds.needed > 0 && self.witnesses > self.bounds.needed
    }

    /// Returns the members that confirmed the suspicion, in order of arrival.
    pub fn confirmed_by(&self) -> &[Name] {
        &self.confirmed_by
    }

    /// Returns `true` if the suspicion has too few confirmations to reduce its timeout to the minimum.
    pub(crate) fn is_degraded(&self) -> bool {
        !self.claimed && (self.confirmed_by.len() as u32) < self.bounds.needed
    }

    /// Restarts the suspicion timeout, and keeps the confirmations received so far.
    pub fn renew(&mut self, now: Instant) {
        self.start = now;
        self.last_evidence_at = now;
        self.silent_since = now;
    }

    /// Extends the suspicion's deadline after the local node was stalled. The stall lasted for `stall` and
    /// ended at `now`. The deadline moves by `stall` plus `grace`.
    ///
    /// If a timestamp was recorded during the stall, it moves only by the remainder of the stall plus
    /// `grace`.
    pub fn postpone(&mut self, stall: Duration, grace: Duration, now: Instant) {
        for timestamp in [&mut self.start, &mut self.last_evidence_at, &mut self.silent_since] {
            let age = now.saturating_duration_since(*timestamp);
            *timestamp += stall.min(age) + grace;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEARSAY: Evidence = Evidence::Hearsay;
    const FULL: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_timeout_shrinks_with_each_confirmation() {
        let bounds = Bounds { needed: 3, min: ms(2000), max: ms(30000), early: false, refusals: false };
        assert_eq!([0, 1, 2, 3, 4].map(|n| bounds.timeout(n)), [30000, 16000, 7810, 2000, 2000].map(ms));
        let bounds = Bounds { needed: 3, min: ms(500), max: ms(2000), early: false, refusals: false };
        assert_eq!([1, 2, 3].map(|n| bounds.timeout(n)), [1250, 811, 500].map(ms));
        let bounds = Bounds { needed: 3, min: ms(500), max: ms(1000), early: false, refusals: false };
        assert_eq!([0, 1, 2, 3].map(|n| bounds.timeout(n)), [1000, 750, 603, 500].map(ms));
    }

    #[test]
    fn bounds_grow_with_the_logarithm_of_the_cluster() {
        let of = |config: Config, n| Bounds::new(&config, n);
        assert_eq!(
            of(Config::lan(), 10),
            Bounds { needed: 2, min: ms(4000), max: ms(24000), early: true, refusals: true }
        );
        assert_eq!(
            of(Config::wan(), 10),
            Bounds { needed: 4, min: ms(30000), max: ms(180_000), early: true, refusals: true }
        );
        assert_eq!(
            of(Config::local(), 10),
            Bounds { needed: 1, min: ms(3000), max: ms(18000), early: true, refusals: true }
        );
        let config = Config { suspicion_mult: 3, probe_interval: ms(1000), ..Config::lan() };
        assert_eq!([5, 50, 500].map(|n| of(config.clone(), n).min), [3000, 5094, 8094].map(ms));
    }

    #[test]
    fn small_cluster_needs_no_confirmations() {
        let bounds = Bounds::new(&Config::lan(), 3);
        assert_eq!(bounds.needed, 0);
        let now = Instant::now();
        let mut suspicion = Suspicion::new(bounds, "a".into(), HEARSAY, now);
        assert_eq!(suspicion.confirm("b".into(), HEARSAY, now), Confirmation::Known);
        assert_eq!(suspicion.deadline(), suspicion.start + bounds.min);
    }

    #[test]
    fn repeated_and_surplus_accusers_do_not_confirm() {
        let now = Instant::now();
        let bounds = Bounds { needed: 2, min: ms(100), max: ms(1000), early: false, refusals: false };
        let mut suspicion = Suspicion::new(bounds, "a".into(), HEARSAY, now);
        assert_eq!(suspicion.confirm("a".into(), HEARSAY, now), Confirmation::Known);
        assert_eq!(suspicion.deadline(), now + ms(1000));
        assert_eq!(suspicion.confirm("b".into(), HEARSAY, now), Confirmation::New);
        assert_eq!(suspicion.confirm("b".into(), HEARSAY, now), Confirmation::Known);
        assert!(suspicion.is_degraded());
        assert_eq!(suspicion.confirm("c".into(), HEARSAY, now), Confirmation::New);
        assert_eq!(suspicion.deadline(), now + ms(100));
        assert_eq!(suspicion.confirm("d".into(), HEARSAY, now), Confirmation::Known);
        assert!(!suspicion.is_degraded());
    }

    fn early_bounds() -> Bounds {
        Bounds { needed: 2, min: ms(9000), max: ms(54_000), early: true, refusals: false }
    }

    #[test]
    fn extra_full_confirmations_end_a_suspicion_sooner() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(early_bounds(), "a".into(), FULL, now);
        let mut times = Vec::new();
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), FULL, now);
            times.push(suspicion.deadline() - now);
        }
        // Three accusers reduce the timeout to `min`, six reduce it to half of `min`, and a seventh has no
        // effect.
        assert_eq!(times[1..], [9000, 6750, 5400, 4500, 4500].map(ms));
    }

    #[test]
    fn accusers_without_conclusive_evidence_cannot_reduce_the_timeout_below_the_minimum() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(early_bounds(), "a".into(), HEARSAY, now);
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), HEARSAY, now);
        }
        assert_eq!((suspicion.deadline() - now, suspicion.confirmed_by().len()), (ms(9000), 2));
    }

    #[test]
    fn conclusive_evidence_has_no_additional_effect_without_early_verdicts() {
        let now = Instant::now();
        let mut suspicion = Suspicion::new(Bounds { early: false, ..early_bounds() }, "a".into(), FULL, now);
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), FULL, now);
        }
        assert_eq!((suspicion.deadline() - now, suspicion.confirmed_by().len()), (ms(9000), 2));
    }

    #[test]
    fn a_suspicion_ends_at_once_when_enough_were_refused_a_connection() {
        let now = Instant::now();
        let bounds = Bounds { needed: 2, min: ms(9000), max: ms(54_000), early: false, refusals: true };
        let mut suspicion = Suspicion::new(bounds, "a".into(), HEARSAY, now);
        for from in ["b", "c", "d"] {
            suspicion.confirm(from.into(), HEARSAY, now);
        }
        assert_eq!(suspicion.deadline() - now, ms(9000));
        // Refused connections count even if there are already enough confirmations.
        for (from, refused) in
            [("e", Confirmation::New), ("f", Confirmation::New), ("e", Confirmation::Known)]
        {
            assert_eq!(suspicion.confirm(from.into(), Evidence::Refused, now + ms(10)), refused);
            assert_eq!(suspicion.deadline() - now, ms(9000));
        }
        // A known accuser counts again if it now reports a refused connection.
        assert_eq!(suspicion.confirm("b".into(), Evidence::Refused, now + ms(20)), Confirmation::New);
        assert_eq!(suspicion.deadline() - now, ms(20));
        assert_eq!(suspicion.confirm("h".into(), Evidence::Refused, now + ms(30)), Confirmation::Known);
    }

    #[test]
    fn refusal_counts_like_a_missing_ack_if_no_other_member_can_confirm() {
        let now = Instant::now();
        let bounds = Bounds { needed: 0, min: ms(9000), max: ms(54_000), early: false, refusals: true };
        let suspicion = Suspicion::new(bounds, "a".into(), Evidence::Refused, now);
        assert_eq!(suspicion.deadline() - now, ms(9000));
    }

    const SILENT: Evidence = Evidence::Silent { helpers: 3 };

    /// Starts a suspicion in a 100-member cluster with the LAN preset. A host may be paused for `limit`
    /// milliseconds without being declared dead.
    fn suspicion(evidence: Evidence, limit: u64) -> (Suspicion, Instant) {
        let now = Instant::now();
        let bounds = Bounds::new(&Config::lan(), 100);
        let suspicion = Suspicion::new(bounds, "a".into(), evidence, now).with_frozen_limit(Some(ms(limit)));
        (suspicion, now)
    }

    #[test]
    fn unreachable_host_times_out_at_the_frozen_limit() {
        let (silent, now) = suspicion(SILENT, 3000);
        assert_eq!((silent.is_silent(), silent.deadline() - now), (true, ms(3000)));
        let off = silent.with_frozen_limit(None);
        assert_eq!((off.is_silent(), off.deadline() - now), (false, ms(48_000)));
    }

    #[test]
    fn only_a_refusal_reduces_the_timeout_below_the_frozen_limit() {
        let (mut stalled, now) = suspicion(FULL, 20_000);
        for name in ["b", "c", "d", "e", "f"] {
            assert_eq!(stalled.confirm(name.into(), FULL, now), Confirmation::New);
        }
        assert_eq!((stalled.is_silent(), stalled.deadline() - now), (false, ms(20_000)));
        assert_eq!(stalled.confirm("a".into(), Evidence::Refused, now), Confirmation::New);
        assert_eq!(stalled.deadline() - now, ms(4000), "a refusal proves that the host is running");
    }

    #[test]
    fn unreachable_host_requires_enough_confirmations() {
        let (mut alone, now) = suspicion(Evidence::Silent { helpers: 1 }, 3000);
        assert!(!alone.is_silent(), "only two of the three required members");
        assert_eq!(alone.confirm("a".into(), SILENT, now), Confirmation::Known, "one accuser counts once");
        assert_eq!(alone.confirm("b".into(), SILENT, now), Confirmation::New);
        assert_eq!(alone.silence(), Some(SILENT));
    }

    #[test]
    fn known_accuser_counts_again_when_it_finds_the_host_unreachable() {
        let (mut usual, now) = suspicion(FULL, 3000);
        assert_eq!(usual.confirm("a".into(), SILENT, now), Confirmation::New);
        assert_eq!((usual.is_silent(), usual.confirmed_by().len()), (true, 0));
    }

    #[test]
    fn unreachable_host_in_a_cluster_of_three_requires_the_only_possible_helper() {
        let now = Instant::now();
        let bounds = Bounds::new(&Config::lan(), 3);
        for (helpers, silent) in [(1, true), (0, false)] {
            let evidence = Evidence::Silent { helpers };
            let suspicion =
                Suspicion::new(bounds, "a".into(), evidence, now).with_frozen_limit(Some(ms(3000)));
            assert_eq!(suspicion.is_silent(), silent);
        }
    }
}
