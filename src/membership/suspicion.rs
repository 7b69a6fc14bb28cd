//! The suspicion timeout: how long a suspect has to refute (Lifeguard, section IV.B). It is long
//! while one node alone accuses the suspect, and shorter with each node that confirms. A host that
//! enough members found [silent](Evidence::Silent) has the time for which hosts may stand still
//! ([`Config::frozen_host_limit`]), and nobody has less whose host refuses no connection.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::config::Config;
use crate::membership::{Evidence, Name};

/// The bounds of the suspicion timeout in a cluster of a given size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bounds {
    /// The number of confirmations that shorten the timeout to `min`.
    pub needed: u32,
    /// Shortest timeout, with all confirmations.
    pub min: Duration,
    /// Longest timeout, without confirmations.
    pub max: Duration,
    /// Whether more accusers with full evidence than needed shorten it below `min`.
    pub early: bool,
    /// Whether enough accusers with a refused connection end the suspicion.
    pub refusals: bool,
}

impl Bounds {
    /// The bounds in a cluster of `members` present members, self and the suspect included.
    ///
    /// `needed = suspicion_mult - 2`, but 0 where fewer than that many others could confirm;
    /// `min = suspicion_mult * max(1, log10 members) * probe_interval`, the logarithm cut to three
    /// decimals; `max = suspicion_max_timeout_mult * min`.
    pub fn new(config: &Config, members: usize) -> Self {
        let wanted = config.suspicion_mult.saturating_sub(2);
        let others = u32::try_from(members.saturating_sub(2)).unwrap_or(u32::MAX);
        let needed = if others < wanted { 0 } else { wanted };
        let scale = (members.max(1) as f64).log10().max(1.0);
        let thousandths = (scale * 1000.0).floor() as u32;
        let min = config.suspicion_base() * config.suspicion_mult * thousandths / 1000;
        Self {
            needed,
            min,
            max: min * config.suspicion_max_timeout_mult,
            early: config.early_verdicts,
            refusals: config.count_refusals,
        }
    }

    /// Time that a suspect has in all, counted from the first accusation, after `confirmations`
    /// others: `max - ln(confirmations + 1) / ln(needed + 1) * (max - min)`, in whole milliseconds,
    /// at least `min`.
    pub fn timeout(&self, confirmations: u32) -> Duration {
        if self.needed == 0 {
            return self.min;
        }
        let share = f64::from(confirmations + 1).ln() / f64::from(self.needed + 1).ln();
        let span = (self.max - self.min).as_secs_f64();
        let millis = ((self.max.as_secs_f64() - share * span) * 1000.0).floor().max(0.0);
        Duration::from_millis(millis as u64).max(self.min)
    }

    /// Most accusers that can shorten the timeout, if all have full evidence.
    fn most(&self) -> u32 {
        if self.early && self.needed > 0 { 2 * (self.needed + 1) } else { self.needed + 1 }
    }

    /// Time that a suspect has in all, if `witnesses` of its accusers, the first one included, have
    /// full evidence. With more than the `needed + 1` that shorten the time to `min` it is
    /// `min * (needed + 1) / witnesses`; with twice as many, half of `min`. It is never less,
    /// because a member that is wrongly accused has to receive the accusation, and its refutation
    /// has to spread.
    fn early(&self, witnesses: u32) -> Option<Duration> {
        let enough = self.needed + 1;
        let counted = witnesses.min(self.most());
        (self.early && self.needed > 0 && counted > enough).then(|| self.min * enough / counted)
    }

    /// The shortest time after which a silent member can be declared dead.
    pub(crate) fn shortest(&self) -> Duration {
        self.early(self.most()).unwrap_or(self.min)
    }
}

/// Most accusers that are counted, whatever their evidence.
const MOST: u32 = 32;

/// One running suspicion.
#[derive(Clone, Debug)]
pub struct Suspicion {
    bounds: Bounds,
    start: Instant,
    /// When the last confirmation came. The suspicion cannot have ended before.
    last_confirmed: Instant,
    accuser: Name,
    confirmed_by: SmallVec<[Name; 4]>,
    /// The number of accusers, the first one included, with full evidence.
    witnesses: u32,
    /// The accusers that were refused a connection: one bit for each, the lowest for the first accuser.
    refused: u128,
    /// The accusers that found the suspect's host silent.
    silent: u128,
    /// Most helpers of one accuser that found it silent, too.
    silent_helpers: u8,
    /// When the first accuser found the host silent. It may have taken connections until then.
    silent_since: Instant,
    /// [`Config::frozen_limit`].
    frozen_limit: Option<Duration>,
    /// Whether another instance claims the suspect's name.
    claimed: bool,
}

/// The bit of an accuser by its place. The limit of `suspicion_mult` keeps the number of accusers
/// below 128.
fn bit(place: usize) -> u128 {
    1_u128.checked_shl(place as u32).unwrap_or(0)
}

/// The effect of a further accusation on a suspicion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// It counts, and is to be broadcast.
    New,
    /// It does not count: the accuser was known and has no more evidence than before, or enough
    /// have confirmed.
    Known,
}

impl Suspicion {
    /// A suspicion that starts with an accusation by `accuser`.
    pub fn new(bounds: Bounds, accuser: Name, evidence: Evidence, now: Instant) -> Self {
        let mut new = Self {
            bounds,
            start: now,
            last_confirmed: now,
            accuser,
            confirmed_by: SmallVec::new(),
            witnesses: u32::from(evidence.is_full()),
            refused: 0,
            silent: 0,
            silent_helpers: 0,
            silent_since: now,
            frozen_limit: None,
            claimed: false,
        };
        new.note_dial(0, evidence);
        new
    }

    /// The same suspicion, with the time for which hosts may stand still. Without it no connection
    /// shows that a host is silent.
    #[must_use]
    pub fn with_frozen_limit(self, limit: Option<Duration>) -> Self {
        Self { frozen_limit: limit, ..self }
    }

    /// Notes what an accuser's connection to the suspect has shown.
    fn note_dial(&mut self, place: usize, evidence: Evidence) {
        match evidence {
            Evidence::Refused => self.refused |= bit(place),
            Evidence::Silent { helpers } => {
                if self.silent == 0 {
                    self.silent_since = self.last_confirmed;
                }
                self.silent |= bit(place);
                self.silent_helpers = self.silent_helpers.max(helpers);
            }
            _ => {}
        }
    }

    /// The place of a node among the accusers, the first one included.
    fn place(&self, from: &str) -> Option<usize> {
        std::iter::once(&self.accuser).chain(&self.confirmed_by).position(|name| **name == *from)
    }

    /// The effect that an accusation by `from` would have.
    pub fn weigh(&self, from: &str, evidence: Evidence) -> Confirmation {
        let refused = self.bounds.refusals && evidence == Evidence::Refused && !self.is_refused();
        let silent = evidence.is_silence() && self.frozen_limit.is_some() && !self.is_silent();
        let counts = if let Some(place) = self.place(from) {
            // An accuser without an answer may learn more from a connection later.
            refused && self.refused & bit(place) == 0 || silent && self.silent & bit(place) == 0
        } else {
            let accusers = self.confirmed_by.len() as u32 + 1;
            accusers <= self.bounds.needed
                || evidence.is_full() && accusers < self.bounds.most()
                || (refused || silent) && accusers < MOST
        };
        if counts { Confirmation::New } else { Confirmation::Known }
    }

    /// Adds a confirmation by `from`, unless it does not count.
    pub fn confirm(&mut self, from: Name, evidence: Evidence, now: Instant) -> Confirmation {
        let weight = self.weigh(&from, evidence);
        if weight == Confirmation::New {
            self.last_confirmed = now;
            let place = self.place(&from).unwrap_or_else(|| {
                self.confirmed_by.push(from);
                self.witnesses += u32::from(evidence.is_full());
                self.confirmed_by.len()
            });
            self.note_dial(place, evidence);
        }
        weight
    }

    /// Notes that another instance claims the suspect's name at another address. Nodes that know
    /// that instance do not confirm the suspicion any more, so the claim counts as all missing
    /// confirmations.
    pub fn claim(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.claimed, true) {
            self.last_confirmed = now;
        }
    }

    /// When the suspect is declared dead unless it refutes.
    pub fn deadline(&self) -> Instant {
        if self.is_refused() {
            return self.last_confirmed;
        }
        let needed = self.bounds.needed;
        let confirmations = if self.claimed { needed } else { needed.min(self.confirmed_by.len() as u32) };
        let usual = self.bounds.timeout(confirmations);
        let time = self.bounds.early(self.witnesses).map_or(usual, |early| early.min(usual));
        let time = match self.frozen_limit {
            Some(limit) if self.is_silent() => time.clamp(limit, limit + (self.silent_since - self.start)),
            // A host that refuses a connection does not stand still.
            Some(limit) if self.refused == 0 => time.max(limit),
            _ => time,
        };
        self.last_confirmed.max(self.start + time)
    }

    /// Whether enough members found the suspect's host silent: as many as would shorten the timeout
    /// to `min`, helpers included, and never one alone, who may be at fault itself.
    pub fn is_silent(&self) -> bool {
        let members = self.silent.count_ones() + u32::from(self.silent_helpers);
        self.frozen_limit.is_some() && self.silent > 0 && members > self.bounds.needed.max(1)
    }

    /// The evidence of that, for one accuser.
    pub(crate) fn silence(&self) -> Option<Evidence> {
        self.is_silent().then_some(Evidence::Silent { helpers: self.silent_helpers })
    }

    /// Whether enough accusers were refused a connection by the suspect's host.
    pub fn is_refused(&self) -> bool {
        self.bounds.refusals && self.bounds.needed > 0 && self.refused.count_ones() > self.bounds.needed
    }

    /// Whether at least one accuser has full evidence.
    pub fn is_witnessed(&self) -> bool {
        self.witnesses > 0
    }

    /// Whether enough accusers have full evidence to shorten the timeout to `min`.
    pub fn is_proven(&self) -> bool {
        self.bounds.needed > 0 && self.witnesses > self.bounds.needed
    }

    /// The members that have confirmed, in order.
    pub fn confirmed_by(&self) -> &[Name] {
        &self.confirmed_by
    }

    /// Whether fewer members have confirmed than needed.
    pub fn is_degraded(&self) -> bool {
        !self.claimed && (self.confirmed_by.len() as u32) < self.bounds.needed
    }

    /// Restarts the timeout. Confirmations stay.
    pub fn renew(&mut self, now: Instant) {
        (self.start, self.last_confirmed, self.silent_since) = (now, now, now);
    }

    /// Postpones the deadline by the time in which this node itself did not run (`stood`, until
    /// `now`) and by `grace`. Events since then are moved only by the part of that time that came
    /// after them.
    pub fn postpone(&mut self, stood: Duration, grace: Duration, now: Instant) {
        for at in [&mut self.start, &mut self.last_confirmed, &mut self.silent_since] {
            *at += stood.min(now.saturating_duration_since(*at)) + grace;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORD: Evidence = Evidence::Hearsay;
    const FULL: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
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
    fn suspicion_waits_for_nobody_where_too_few_could_confirm() {
        let bounds = Bounds::new(&Config::lan(), 3);
        assert_eq!(bounds.needed, 0);
        let now = Instant::now();
        let mut suspicion = Suspicion::new(bounds, "a".into(), WORD, now);
        assert_eq!(suspicion.confirm("b".into(), WORD, now), Confirmation::Known);
        assert_eq!(suspicion.deadline(), suspicion.start + bounds.min);
    }

    #[test]
    fn repeated_and_surplus_accusers_do_not_confirm() {
        let now = Instant::now();
        let bounds = Bounds { needed: 2, min: ms(100), max: ms(1000), early: false, refusals: false };
        let mut suspicion = Suspicion::new(bounds, "a".into(), WORD, now);
        assert_eq!(suspicion.confirm("a".into(), WORD, now), Confirmation::Known);
        assert_eq!(suspicion.deadline(), now + ms(1000));
        assert_eq!(suspicion.confirm("b".into(), WORD, now), Confirmation::New);
        assert_eq!(suspicion.confirm("b".into(), WORD, now), Confirmation::Known);
        assert!(suspicion.is_degraded());
        assert_eq!(suspicion.confirm("c".into(), WORD, now), Confirmation::New);
        assert_eq!(suspicion.deadline(), now + ms(100));
        assert_eq!(suspicion.confirm("d".into(), WORD, now), Confirmation::Known);
        assert!(!suspicion.is_degraded());
    }

    #[test]
    fn more_witnesses_than_are_needed_end_a_suspicion_sooner() {
        let now = Instant::now();
        let bounds = Bounds { needed: 2, min: ms(9000), max: ms(54_000), early: true, refusals: false };
        let mut suspicion = Suspicion::new(bounds, "a".into(), FULL, now);
        let mut times = Vec::new();
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), FULL, now);
            times.push(suspicion.deadline() - now);
        }
        // Three accusers shorten it to the shortest time, six to half of that, and a seventh
        // changes nothing.
        assert_eq!(times[1..], [9000, 6750, 5400, 4500, 4500].map(ms));
        // Accusers without full evidence shorten it to the shortest time at most.
        let mut suspicion = Suspicion::new(bounds, "a".into(), WORD, now);
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), WORD, now);
        }
        assert_eq!((suspicion.deadline() - now, suspicion.confirmed_by().len()), (ms(9000), 2));
        // Without the setting, full evidence counts like any other.
        let mut suspicion = Suspicion::new(Bounds { early: false, ..bounds }, "a".into(), FULL, now);
        for from in ["b", "c", "d", "e", "f", "g"] {
            suspicion.confirm(from.into(), FULL, now);
        }
        assert_eq!((suspicion.deadline() - now, suspicion.confirmed_by().len()), (ms(9000), 2));
    }

    #[test]
    fn a_suspicion_ends_at_once_when_enough_were_refused_a_connection() {
        let now = Instant::now();
        let bounds = Bounds { needed: 2, min: ms(9000), max: ms(54_000), early: false, refusals: true };
        let mut suspicion = Suspicion::new(bounds, "a".into(), WORD, now);
        for from in ["b", "c", "d"] {
            suspicion.confirm(from.into(), WORD, now);
        }
        assert_eq!(suspicion.deadline() - now, ms(9000));
        // Accusers that were refused a connection count even if there are enough others.
        for (from, refused) in
            [("e", Confirmation::New), ("f", Confirmation::New), ("e", Confirmation::Known)]
        {
            assert_eq!(suspicion.confirm(from.into(), Evidence::Refused, now + ms(10)), refused);
            assert_eq!(suspicion.deadline() - now, ms(9000));
        }
        // So does an accuser that had only missed an answer before.
        assert_eq!(suspicion.confirm("b".into(), Evidence::Refused, now + ms(20)), Confirmation::New);
        assert_eq!(suspicion.deadline() - now, ms(20));
        assert_eq!(suspicion.confirm("h".into(), Evidence::Refused, now + ms(30)), Confirmation::Known);
        // Where no other member could confirm, a refusal counts like silence.
        let bounds = Bounds { needed: 0, ..bounds };
        let suspicion = Suspicion::new(bounds, "a".into(), Evidence::Refused, now);
        assert_eq!(suspicion.deadline() - now, ms(9000));
    }

    const SILENT: Evidence = Evidence::Silent { helpers: 3 };

    /// A suspicion with that first evidence, in a cluster of 100 with the settings for a LAN.
    fn suspicion(evidence: Evidence, limit: u64) -> (Suspicion, Instant) {
        let (now, bounds) = (Instant::now(), Bounds::new(&Config::lan(), 100));
        (Suspicion::new(bounds, "a".into(), evidence, now).with_frozen_limit(Some(ms(limit))), now)
    }

    #[test]
    fn silent_host_has_the_time_for_which_hosts_may_stand_still() {
        let (silent, now) = suspicion(SILENT, 3000);
        assert_eq!((silent.is_silent(), silent.deadline() - now), (true, ms(3000)));
        let off = silent.with_frozen_limit(None);
        assert_eq!((off.is_silent(), off.deadline() - now), (false, ms(48_000)));
        // Nobody has less time, whatever the evidence.
        let (mut stalled, now) = suspicion(FULL, 20_000);
        for name in ["b", "c", "d", "e", "f"] {
            assert_eq!(stalled.confirm(name.into(), FULL, now), Confirmation::New);
        }
        assert_eq!((stalled.is_silent(), stalled.deadline() - now), (false, ms(20_000)));
        assert_eq!(stalled.confirm("a".into(), Evidence::Refused, now), Confirmation::New);
        assert_eq!(stalled.deadline() - now, ms(4000), "its host runs");
    }

    #[test]
    fn silence_takes_as_many_members_as_a_short_timeout() {
        let (mut alone, now) = suspicion(Evidence::Silent { helpers: 1 }, 3000);
        assert!(!alone.is_silent(), "two of three");
        assert_eq!(alone.confirm("a".into(), SILENT, now), Confirmation::Known, "one accuser counts once");
        assert_eq!(alone.confirm("b".into(), SILENT, now), Confirmation::New);
        assert_eq!(alone.silence(), Some(SILENT));
        // An accuser without an answer has learnt more since.
        let (mut usual, now) = suspicion(FULL, 3000);
        assert_eq!(usual.confirm("a".into(), SILENT, now), Confirmation::New);
        assert_eq!((usual.is_silent(), usual.confirmed_by().len()), (true, 0));
        // Where there are three nodes, one helper is all that there can be; one node alone is not enough.
        let bounds = Bounds::new(&Config::lan(), 3);
        for (helpers, silent) in [(1, true), (0, false)] {
            let evidence = Evidence::Silent { helpers };
            let suspicion =
                Suspicion::new(bounds, "a".into(), evidence, now).with_frozen_limit(Some(ms(3000)));
            assert_eq!(suspicion.is_silent(), silent);
        }
    }
}
