use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::*;
use crate::membership::member::MAX_FIRST_INCARNATION;
use crate::membership::suspicion::Bounds;
use crate::membership::{Evidence, PackedTags, Tags, VersionRange, Versions};
use crate::wire::Wire;
use crate::wire::message::{Alive, Dead, Message, Remembered, Suspect};

mod accusations;
mod flapping;
mod forced_leaves;
mod replaced;
mod restored;
mod unreachable;

const SELF_RUN: u64 = 11;
const RUN: u64 = 7;
const FULL: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };
const NO_NACKS: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 0, healthy: true };

/// Returns a configuration that applies dead messages immediately, so that a test can kill a member with one
/// call. `own_verdicts` is tested separately.
fn trusting_config() -> Config {
    Config { own_verdicts: false, ..Config::lan() }
}

type Outcome = Result<Effects, UpdateDropReason>;

/// A table with a simulated clock.
struct Fixture {
    table: Members,
    now: Instant,
    rng: Xoshiro256PlusPlus,
}

impl Fixture {
    fn new() -> Self {
        Self::with(trusting_config())
    }

    fn with(config: Config) -> Self {
        let now = Instant::now();
        let mut local = Member::new(NodeId::new("self", SELF_RUN), addr(1), 1, now);
        local.versions = config.versions();
        Self {
            table: Members::new(Arc::new(config), local, 5),
            now,
            rng: Xoshiro256PlusPlus::seed_from_u64(1),
        }
    }

    /// Creates a table with `x` alive at incarnation 5, and four more peers so that confirmations count.
    fn with_x() -> Self {
        Self::with_x_and(trusting_config())
    }

    fn with_x_and(config: Config) -> Self {
        let mut fixture = Self::with(config);
        for i in 0..4 {
            fixture.alive(alive(&format!("other{i}"), RUN, 1, 50 + i)).unwrap();
        }
        fixture.alive(alive("x", RUN, 5, 2)).unwrap();
        fixture
    }

    /// Runs a rule and applies its decision.
    fn decide(
        &mut self,
        rule: impl FnOnce(&Members, Instant, &mut Xoshiro256PlusPlus) -> RuleResult,
    ) -> Outcome {
        let decision = rule(&self.table, self.now, &mut self.rng)?;
        Ok(self.table.apply(decision, self.now))
    }

    fn alive(&mut self, message: Alive) -> Outcome {
        self.decide(|table, now, rng| table.alive(&message, now, rng))
    }

    fn suspect(&mut self, name: &str, run: u64, incarnation: u32, from: &str) -> Outcome {
        let id = NodeId::new(name, run);
        let message = Suspect { id, incarnation, from: from.into(), evidence: Evidence::Hearsay };
        self.decide(|table, now, rng| table.suspect(&message, now, rng))
    }

    fn dead(&mut self, name: &str, run: u64, incarnation: u32, from: &str) -> Outcome {
        let message =
            Dead::declared_by(&from.into(), &NodeId::new(name, run), incarnation, Evidence::Hearsay);
        self.dead_message(&message)
    }

    fn dead_message(&mut self, message: &Dead) -> Outcome {
        self.decide(|table, now, rng| table.dead(message, now, rng))
    }

    /// Reports a failed probe of `x` by the local node.
    fn accuse(&mut self, evidence: Evidence) -> Outcome {
        self.decide(|table, now, rng| table.accuse(&NodeId::new("x", RUN), 5, evidence, now, rng))
    }

    fn merge(&mut self, alive: Alive, state: MemberState) -> Outcome {
        self.decide(|table, now, rng| table.merge(&Remembered { alive, state }, now, rng))
    }

    fn update(&mut self, meta: &'static [u8]) -> Outcome {
        self.decide(|table, _, rng| table.update(None, Some(Bytes::from_static(meta)), rng))
    }

    fn force_leave(&mut self, name: &str) -> Result<Effects, ForceLeaveError> {
        let decision = self.table.force_leave(name, self.now)?;
        Ok(self.table.apply(decision, self.now))
    }

    fn rejoin(&mut self) -> Outcome {
        self.decide(|table, now, rng| table.rejoin(now, rng))
    }

    fn leave(&mut self) -> Outcome {
        self.decide(|table, now, _| table.leave(now))
    }

    /// Advances the clock to the next timer and returns its effects.
    fn next_due(&mut self) -> Effects {
        self.now = self.table.due();
        let decision = self.table.on_time(self.now, &mut self.rng).unwrap();
        self.table.apply(decision, self.now)
    }

    /// Advances the clock by `time`, firing each timer at its deadline.
    fn wait(&mut self, time: Duration) -> Vec<Change> {
        let end = self.now + time;
        let mut changes = Vec::new();
        loop {
            self.now = self.table.due().max(self.now).min(end);
            while let Some(decision) = self.table.on_time(self.now, &mut self.rng) {
                let effects = self.table.apply(decision, self.now);
                changes.extend(effects.changes.into_iter().map(|(_, change)| change));
            }
            if self.now == end {
                return changes;
            }
        }
    }

    /// Returns a member's state and incarnation.
    fn state(&self, name: &str) -> Option<(MemberState, u32)> {
        self.table.members().get(name).map(|member| (member.state, member.incarnation))
    }
}

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7946))
}

fn alive(name: &str, run: u64, incarnation: u32, host: u8) -> Alive {
    Alive::of(&Member::new(NodeId::new(name, run), addr(host), incarnation, Instant::now()))
}

/// Returns the kinds of the events in `effects`.
fn names(effects: &Effects) -> Vec<&'static str> {
    effects
        .changes
        .iter()
        .map(|(_, change)| match change {
            Change::Joined(_) => "joined",
            Change::Updated { .. } => "updated",
            Change::Suspected { .. } => "suspected",
            Change::Refuted(_) => "refuted",
            Change::Left { .. } => "left",
            Change::Dead { .. } => "dead",
            Change::Reaped(_) => "reaped",
            Change::Conflict { .. } => "conflict",
        })
        .collect()
}

use MemberState::{Alive as A, Dead as D, Left as L, Suspect as S};

#[test]
fn alive_message_of_an_unknown_member_joins_and_is_broadcast() {
    let mut fixture = Fixture::new();
    let effects = fixture.alive(alive("x", RUN, 1, 2)).unwrap();
    assert_eq!(names(&effects), ["joined"]);
    assert!(matches!(effects.broadcast, Some((name, Message::Alive(_))) if &*name == "x"));
    assert_eq!(fixture.state("x"), Some((A, 1)));
}

#[test]
fn events_are_numbered_without_a_gap() {
    let mut fixture = Fixture::new();
    let before = fixture.table.view().rev();
    for i in 1..5u64 {
        let effects = fixture.alive(alive(&format!("n{i}"), RUN, 1, 2)).unwrap();
        assert_eq!(effects.changes[0].0, before + i);
    }
    assert_eq!(fixture.table.view().rev(), before + 4);
}

#[test]
fn suspect_is_cleared_only_by_a_higher_incarnation() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    // The suspect is notified only once.
    let sent = fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(matches!(sent.tell, Some((to, _, Message::Suspect(_))) if to == addr(2)));
    assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.state("x"), Some((S, 5)));
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 2)).unwrap()), ["refuted"]);
    assert_eq!(fixture.state("x"), Some((A, 6)));
    assert!(fixture.wait(Duration::from_secs(100)).is_empty(), "the suspicion must have ended");
}

#[test]
fn duplicate_alive_message_changes_nothing() {
    let mut fixture = Fixture::with_x();
    let since = fixture.table.members().get("x").unwrap().since;
    assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    fixture.now += Duration::from_secs(1);
    let effects = fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(effects.changes.is_empty());
    assert_eq!(fixture.table.members().get("x").unwrap().since, since, "the state did not change");
}

#[test]
fn changed_metadata_tags_or_versions_are_an_update() {
    let mut fixture = Fixture::with_x();
    let mut m = alive("x", RUN, 6, 2);
    m.meta = Bytes::from_static(b"new");
    assert_eq!(names(&fixture.alive(m.clone()).unwrap()), ["updated"]);
    m.incarnation += 1;
    m.tags = PackedTags::pack(&Tags::from([("k".into(), "v".into())]));
    assert_eq!(names(&fixture.alive(m.clone()).unwrap()), ["updated"]);
    m.incarnation += 1;
    m.versions = Versions::from_bytes([1, 9, 1, 0, 0, 0]);
    assert_eq!(names(&fixture.alive(m).unwrap()), ["updated"]);
}

#[test]
fn suspect_is_declared_dead_after_the_timeout() {
    let mut fixture = Fixture::with_x();
    assert_eq!(names(&fixture.suspect("x", RUN, 5, "a").unwrap()), ["suspected"]);
    assert!(fixture.wait(Duration::from_secs(23)).is_empty());
    let changes = fixture.wait(Duration::from_secs(2));
    let [Change::Dead { member, why }] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((member.state, &*why.by), (D, "a"));
    assert_eq!(why.confirmed_by.len(), 0);
}

#[test]
fn confirmations_of_others_shorten_a_suspicion_and_are_passed_on() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(fixture.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    assert!(fixture.suspect("x", RUN, 5, "b").unwrap().broadcast.is_some());
    let effects = fixture.suspect("x", RUN, 5, "c").unwrap();
    assert_eq!(effects.confirmed.unwrap().1.confirmed_by, ["b".into(), "c".into()]);
    assert_eq!(fixture.suspect("x", RUN, 5, "d").unwrap_err(), UpdateDropReason::Stale);
    let changes = fixture.wait(Duration::from_millis(4001));
    assert!(matches!(&changes[..], [Change::Dead { why, .. }] if why.confirmed_by.len() == 2), "{changes:?}");
}

#[test]
fn repeated_accusation_changes_nothing_and_is_not_passed_on() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    let since = fixture.table.members().get("x").unwrap().since;
    assert!(fixture.wait(Duration::from_secs(1)).is_empty());
    assert_eq!(fixture.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    let effects = fixture.suspect("x", RUN, 5, "b").unwrap();
    assert!(effects.changes.is_empty(), "a confirmation does not change the state");
    assert_eq!(fixture.table.members().get("x").unwrap().since, since);
}

#[test]
fn a_late_confirmation_ends_a_suspicion_at_once_and_only_once() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    // Wait for longer than the minimum timeout, but less than the maximum.
    assert!(fixture.wait(Duration::from_secs(20)).is_empty());
    fixture.suspect("x", RUN, 5, "b").unwrap();
    fixture.suspect("x", RUN, 5, "c").unwrap();
    let changes = fixture.wait(Duration::ZERO);
    assert!(matches!(&changes[..], [Change::Dead { .. }]), "{changes:?}");
    fixture.suspect("x", RUN, 5, "d").unwrap_err();
    assert!(fixture.wait(Duration::from_secs(100)).is_empty());
}

#[test]
fn accusations_of_unknown_or_gone_members_change_nothing() {
    let mut fixture = Fixture::with_x();
    assert_eq!(fixture.suspect("nobody", RUN, 1, "a").unwrap_err(), UpdateDropReason::Unknown);
    assert_eq!(fixture.suspect("x", RUN, 4, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.dead("x", RUN, 4, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.dead("nobody", RUN, 4, "a").unwrap_err(), UpdateDropReason::Unknown);
    fixture.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(fixture.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.dead("x", RUN, 5, "b").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.state("x"), Some((D, 5)));
}

#[test]
fn dead_message_counts_at_once_and_a_leave_message_means_left() {
    let mut fixture = Fixture::with_x();
    assert_eq!(names(&fixture.dead("x", RUN, 5, "a").unwrap()), ["dead"]);
    fixture.alive(alive("y", RUN, 1, 3)).unwrap();
    assert_eq!(names(&fixture.dead("y", RUN, 1, "y").unwrap()), ["left"]);
    assert_eq!(fixture.state("y"), Some((L, 1)));
    assert_eq!(fixture.dead("y", RUN, 1, "a").unwrap_err(), UpdateDropReason::Stale, "left stays left");
}

/// Builds a message in which `from` declares `x` dead, with conclusive evidence.
fn verdict(from: &str, confirmed_by: &[&str]) -> Dead {
    Dead {
        confirmed_by: confirmed_by.iter().map(|name| (*name).into()).collect(),
        ..Dead::declared_by(&from.into(), &NodeId::new("x", RUN), 5, FULL)
    }
}

#[test]
fn own_verdicts_treat_another_nodes_verdict_as_accusations() {
    let mut fixture = Fixture::with_x_and(Config { own_verdicts: true, ..Config::lan() });
    // The dead message counts as a suspicion, and is broadcast once in the accuser's name.
    let effects = fixture.dead_message(&verdict("other1", &[])).unwrap();
    assert_eq!(names(&effects), ["suspected"]);
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if *m.by == *"other1"));
    assert_eq!(fixture.dead_message(&verdict("other1", &[])).unwrap_err(), UpdateDropReason::Stale);
    // The listed confirmations count too. Two of them reduce the timeout to the minimum.
    let min = Bounds::new(&Config::lan(), 6).min;
    assert!(fixture.dead_message(&verdict("other1", &["other2", "other3"])).unwrap().broadcast.is_some());
    assert!(fixture.wait(min - Duration::from_millis(1)).is_empty());
    assert!(matches!(&fixture.wait(Duration::from_millis(2))[..], [Change::Dead { .. }]));
}

#[test]
fn own_verdicts_leave_the_suspect_time_to_refute() {
    let mut fixture = Fixture::with_x_and(Config { own_verdicts: true, ..Config::lan() });
    fixture.dead_message(&verdict("other1", &["other2", "other3"])).unwrap();
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 2)).unwrap()), ["refuted"]);
    assert!(fixture.wait(Duration::from_secs(600)).is_empty());
    // A member's own leave message applies immediately.
    assert_eq!(names(&fixture.dead("x", RUN, 6, "x").unwrap()), ["left"]);
}

#[test]
fn own_verdicts_declare_a_member_dead_immediately_after_enough_refusals() {
    let config = Config { own_verdicts: true, count_refusals: true, ..Config::lan() };
    let mut refused = Fixture::with_x_and(config);
    let message = Dead { evidence: Evidence::Refused, ..verdict("other1", &["other2", "other3"]) };
    refused.dead_message(&message).unwrap();
    assert!(matches!(&refused.wait(Duration::from_millis(1))[..], [Change::Dead { .. }]));
}

#[test]
fn dead_member_returns_only_with_a_higher_incarnation() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    let sent = fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(
        matches!(sent.tell, Some((_, _, Message::Dead(_)))),
        "the member is notified so that it can refute"
    );
    assert_eq!(fixture.state("x"), Some((D, 5)));
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 2)).unwrap()), ["joined"]);
}

#[test]
fn local_node_refutes_accusations() {
    let mut fixture = Fixture::with_x();
    for (accused, next) in [(1, 2), (7, 8)] {
        let effects = fixture.suspect("self", SELF_RUN, accused, "a").unwrap();
        assert!(effects.refuted);
        assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.incarnation == next));
    }
    assert!(fixture.dead("self", SELF_RUN, 8, "a").unwrap().refuted);
    assert_eq!(fixture.state("self"), Some((A, 9)));
    assert_eq!(fixture.suspect("self", SELF_RUN, 8, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.table.local().incarnation, 9);
}

#[test]
fn accuser_that_missed_a_refutation_gets_it_again() {
    let mut fixture = Fixture::with_x();
    let first = fixture.suspect("self", SELF_RUN, 1, "x").unwrap();
    assert!(
        first.refuted
            && matches!(first.tell, Some((to, _, Message::Alive(m))) if to == addr(2) && m.incarnation == 2)
    );
    assert_eq!(fixture.suspect("self", SELF_RUN, 1, "x").unwrap_err(), UpdateDropReason::Stale);
    fixture.now += Duration::from_secs(1);
    let sent = fixture.suspect("self", SELF_RUN, 1, "x").unwrap();
    assert!(matches!(sent.tell, Some((to, _, Message::Alive(m))) if to == addr(2) && m.incarnation == 2));
    assert!(!sent.refuted && sent.broadcast.is_none());
    assert_eq!(fixture.dead("self", SELF_RUN, 1, "x").unwrap_err(), UpdateDropReason::Stale);
    fixture.now += Duration::from_secs(1);
    assert!(fixture.dead("self", SELF_RUN, 1, "x").unwrap().tell.is_some());
    assert_eq!(fixture.suspect("self", SELF_RUN, 1, "stranger").unwrap_err(), UpdateDropReason::Stale);
}

#[test]
fn local_node_refutes_foreign_updates_and_ignores_echoes() {
    let mut fixture = Fixture::new();
    let mut echo = alive("self", SELF_RUN, 1, 1);
    assert_eq!(fixture.alive(echo.clone()).unwrap_err(), UpdateDropReason::Stale);
    echo.meta = Bytes::from_static(b"before the restart");
    assert!(fixture.alive(echo).unwrap().refuted);
    assert_eq!(fixture.table.local().incarnation, 2);
    assert!(fixture.table.local().meta.is_empty());
}

#[test]
fn new_instance_at_the_same_address_supersedes_the_old_instance() {
    let mut fixture = Fixture::with_x();
    let effects = fixture.alive(alive("x", RUN + 1, 1, 2)).unwrap();
    let Some((to, _, Message::Alive(shown))) = effects.tell else { panic!("{effects:?}") };
    assert_eq!((to, shown.id.run(), shown.incarnation), (addr(2), RUN, 5));
    let effects = fixture.alive(alive("x", RUN + 1, 6, 2)).unwrap();
    assert_eq!(names(&effects), ["dead", "joined"], "the old instance dies and the new instance joins");
    assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);
}

#[test]
fn restarted_node_overrides_the_record_of_its_previous_instance() {
    let mut fixture = Fixture::new();
    assert!(fixture.alive(alive("self", SELF_RUN + 1, 5, 1)).unwrap().refuted);
    assert_eq!(fixture.table.local().incarnation, 6);
    assert_eq!(fixture.table.local().id.run(), SELF_RUN);
}

#[test]
fn new_instance_replaces_a_dead_or_left_member_at_any_address() {
    for from in ["a", "x"] {
        let mut fixture = Fixture::with_x();
        fixture.dead("x", RUN, 5, from).unwrap();
        assert_eq!(names(&fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap()), ["joined"]);
        assert_eq!(fixture.state("x"), Some((A, 1)));
    }
}

#[test]
fn name_in_use_cannot_be_taken_from_another_address() {
    let mut fixture = Fixture::with_x();
    for rival in [alive("x", RUN + 1, 9, 99), alive("x", RUN, 5, 98)] {
        assert_eq!(names(&fixture.alive(rival.clone()).unwrap()), ["conflict"]);
        assert_eq!(
            fixture.alive(rival).unwrap_err(),
            UpdateDropReason::NameTaken,
            "conflict reports are rate-limited"
        );
        fixture.now += Duration::from_secs(1);
    }
    assert_eq!(fixture.state("x"), Some((A, 5)));
    assert_eq!(names(&fixture.alive(alive("self", 1, 9, 99)).unwrap()), ["conflict"]);
    assert_eq!(fixture.table.local().incarnation, 1);
}

#[test]
fn view_digest_exists_once_the_table_has_settled() {
    let mut fixture = Fixture::with_x();
    let settling = Config::lan().settling_time(fixture.table.members().present());
    assert!(settling > Duration::from_secs(1) && settling < Duration::from_secs(2), "{settling:?}");
    let digest = |fixture: &Fixture| fixture.table.view().digest(fixture.now);
    fixture.now += settling;
    let before = digest(&fixture).expect("the table has settled");
    // A suspicion does not change the digest, but a new incarnation does.
    fixture.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(digest(&fixture), Some(before));
    fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    assert_eq!(digest(&fixture), None);
    fixture.now += settling;
    assert!(digest(&fixture).is_some_and(|now| now != before));
    let off = Fixture::with(Config { compare_views: false, ..Config::lan() });
    assert_eq!(off.table.view().digest(off.now + settling), None);
}

#[test]
fn the_claim_of_another_run_waits_until_the_name_is_free() {
    for gone_by in ["a", "x"] {
        let mut fixture = Fixture::with_x();
        fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap();
        let claim = fixture.dead("x", RUN, 5, gone_by).unwrap().claimant.expect("the claim was kept");
        assert_eq!(names(&fixture.alive(claim).unwrap()), ["joined"]);
        assert_eq!(fixture.table.members().get("x").unwrap().id.run(), RUN + 1);
    }
}

#[test]
fn holder_of_a_claimed_name_is_probed_and_gets_the_minimum_timeout() {
    let bounds = Bounds::new(&Config::lan(), 6);
    assert!(bounds.needed > 0 && bounds.min < bounds.max);
    let (old, new) = (NodeId::new("x", RUN), alive("x", RUN + 1, 1, 99));
    for claim_first in [true, false] {
        let mut fixture = Fixture::with_x();
        let steps = [claim_first, !claim_first].map(|claims| {
            let step =
                if claims { fixture.alive(new.clone()) } else { fixture.suspect("x", RUN, 5, "a") }.unwrap();
            assert_eq!(step.claimed, claims.then(|| old.clone()));
            step.claimant
        });
        // The claimant is not probed until the holder is suspect, because its address could be forged.
        assert_eq!(steps, [None, Some(new.clone())]);
        assert!(!fixture.table.answered(&old, fixture.now), "the old instance has no claim");
        assert!(fixture.table.answered(&new.id, fixture.now));
        assert!(fixture.wait(bounds.min - Duration::from_millis(1)).is_empty());
        assert!(matches!(&fixture.wait(Duration::from_millis(1))[..], [Change::Dead { .. }]));
    }
}

#[test]
fn unresponsive_claimant_does_not_shorten_the_timeout() {
    let bounds = Bounds::new(&Config::lan(), 6);
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    assert!(fixture.wait(bounds.min).is_empty());
}

#[test]
fn stale_alive_message_of_the_old_instance_does_not_affect_the_new_instance() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    let old = fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    assert_eq!((names(&old), old.claimed), (vec!["conflict"], None));
}

#[test]
fn holder_that_refutes_is_probed_again_while_its_name_is_claimed() {
    let mut fixture = Fixture::with_x();
    fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    for (incarnation, is_probed) in [(6, true), (7, false)] {
        fixture.suspect("x", RUN, incarnation - 1, "a").unwrap();
        // The refutation may be a stale message from a dead instance, forwarded by a node that missed the
        // death.
        let refuted = fixture.alive(alive("x", RUN, incarnation, 2)).unwrap();
        assert_eq!(names(&refuted), ["refuted"]);
        assert_eq!(refuted.claimed, is_probed.then(|| NodeId::new("x", RUN)));
        fixture.now += Bounds::new(&Config::lan(), 2).max;
    }
}

#[test]
fn claim_is_forgotten_when_the_member_outlives_it() {
    let mut fixture = Fixture::with_x();
    fixture.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    fixture.now += Bounds::new(&Config::lan(), 2).max;
    assert!(fixture.dead("x", RUN, 5, "a").unwrap().claimant.is_none());
}

#[test]
fn member_that_moves_does_not_claim_its_own_name() {
    let mut fixture = Fixture::with_x();
    fixture.alive(alive("x", RUN, 6, 99)).unwrap();
    assert!(fixture.dead("x", RUN, 6, "a").unwrap().claimant.is_none());
}

#[test]
fn hashicorp_wire_detects_a_restart_by_its_new_address() {
    let (wire, reclaim) = (Wire::HashiCorp, Duration::from_secs(10));
    let config = Config { wire, hashicorp_protocol: 1, dead_node_reclaim_time: reclaim, ..Config::lan() };
    let mut fixture = Fixture::with(config.on_its_wire());
    let x = |incarnation, host| alive("x", NodeId::ANY_RUN, incarnation, host);
    fixture.alive(x(5, 2)).unwrap();
    // While the holder is present, claims from other addresses are reported but change nothing.
    assert_eq!(names(&fixture.alive(x(9, 3)).unwrap()), ["conflict"]);
    fixture.dead("x", NodeId::ANY_RUN, 5, "y").unwrap();
    assert!(
        names(&fixture.alive(x(1, 2)).unwrap()).is_empty(),
        "at the old address, a higher incarnation is required"
    );
    fixture.wait(Duration::from_secs(5));
    assert_eq!(names(&fixture.alive(x(1, 3)).unwrap()), ["conflict"]);
    fixture.wait(Duration::from_secs(6));
    assert_eq!(names(&fixture.alive(x(1, 3)).unwrap()), ["joined"]);
    // A claim to the local name is also only reported, because two nodes would keep refuting each other
    // forever.
    let rival = fixture.alive(alive("self", SELF_RUN, 9, 4)).unwrap();
    assert!(names(&rival) == ["conflict"] && !rival.refuted);
    // Port 0 means the receiver's own port.
    let mut old = alive("old", NodeId::ANY_RUN, 1, 5);
    old.addr.set_port(0);
    fixture.alive(old).unwrap();
    assert_eq!(fixture.table.members().get("old").unwrap().addr, addr(5));
}

#[test]
fn the_same_run_reclaims_its_name_elsewhere_only_after_the_reclaim_time() {
    // Uses HashiCorp's wire format, because an instance on the native wire can change its address at any
    // time.
    let (wire, reclaim) = (Wire::HashiCorp, Duration::from_secs(10));
    let config = Config { wire, hashicorp_protocol: 1, dead_node_reclaim_time: reclaim, ..Config::lan() };
    let mut fixture = Fixture::with(config.on_its_wire());
    fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    fixture.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 3)).unwrap()), ["conflict"]);
    fixture.wait(Duration::from_secs(11));
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 3)).unwrap()), ["joined"]);
}

#[test]
fn member_whose_host_changes_its_address_moves_there() {
    let mut mover = Fixture::new();
    let moved = mover.decide(|table, _, rng| table.relocate(addr(9).ip(), rng)).unwrap();
    assert_eq!(names(&moved), ["updated"]);
    let Some((_, Message::Alive(message))) = moved.broadcast else { panic!("{moved:?}") };
    assert_eq!((message.addr, message.incarnation, message.id.run()), (addr(9), 2, SELF_RUN));
    // The node ignores an echo of its old alive message.
    assert_eq!(mover.alive(alive("self", SELF_RUN, 1, 1)).unwrap_err(), UpdateDropReason::Stale);
    mover.leave().unwrap();
    assert_eq!(mover.table.relocate(addr(1).ip(), &mut mover.rng).unwrap_err(), UpdateDropReason::Leaving);
}

#[test]
fn new_address_is_accepted_whether_the_member_was_alive_suspect_or_dead() {
    for (state, sent) in [(A, "updated"), (S, "refuted"), (D, "joined")] {
        let mut fixture = Fixture::with_x();
        match state {
            S => drop(fixture.suspect("x", RUN, 5, "a").unwrap()),
            D => drop(fixture.dead("x", RUN, 5, "a").unwrap()),
            _ => {}
        }
        let effects = fixture.alive(alive("x", RUN, 6, 99)).unwrap();
        assert_eq!(names(&effects)[0], sent);
        let member = fixture.table.members().get("x").unwrap();
        assert_eq!((member.state, member.addr), (A, addr(99)));
        assert_eq!(
            fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(),
            UpdateDropReason::Stale,
            "the old address is stale"
        );
    }
}

#[test]
fn only_a_member_that_is_new_returns_or_moves_needs_admission() {
    let needs_admission = |state, message: Alive| {
        let mut fixture = Fixture::with_x();
        match state {
            S => drop(fixture.suspect("x", RUN, 5, "a").unwrap()),
            D => drop(fixture.dead("x", RUN, 5, "a").unwrap()),
            _ => {}
        }
        let decision = fixture.table.alive(&message, fixture.now, &mut fixture.rng).unwrap();
        decision.introduces().is_some_and(|member| member.id == message.id && member.addr == message.addr)
    };

    assert!(needs_admission(A, alive("y", RUN, 1, 3)));
    assert!(needs_admission(A, alive("x", RUN + 1, 6, 2)));
    for state in [A, S, D] {
        let with_new_metadata = Alive { meta: Bytes::from_static(b"new"), ..alive("x", RUN, 6, 2) };
        assert_eq!(needs_admission(state, with_new_metadata), state == D, "{state:?}");
        assert!(needs_admission(state, alive("x", RUN, 6, 99)), "{state:?}");
    }
}

#[test]
fn member_that_flapped_is_back_at_once_at_another_address() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    fixture.dead("x", RUN, 6, "a").unwrap();
    fixture.alive(alive("x", RUN, 7, 2)).unwrap();
    assert_eq!(fixture.state("x"), Some((MemberState::Dead, 6)), "on probation");
    assert_eq!(names(&fixture.alive(alive("x", RUN, 8, 99)).unwrap()), ["joined"]);
    assert_eq!(fixture.table.view().on_probation().len(), 0);
}

#[test]
fn dead_message_about_a_former_instance_repeats_the_present_one() {
    let mut fixture = Fixture::new();
    let effects = fixture.dead("self", SELF_RUN + 1, 3, "a").unwrap();
    assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.id.run() == SELF_RUN));
    assert!(!effects.refuted);
    assert_eq!(fixture.dead("self", SELF_RUN + 1, 3, "a").unwrap_err(), UpdateDropReason::OtherRun);
}

#[test]
fn dead_and_left_members_are_reaped_after_their_retention() {
    let hours = |n: u64| Duration::from_secs(3600 * n);
    let mut fixture = Fixture::with_x();
    fixture.alive(alive("y", RUN, 1, 3)).unwrap();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.dead("y", RUN, 1, "y").unwrap();
    assert!(matches!(&fixture.wait(hours(25))[..], [Change::Reaped(id)] if id.name() == "y"));
    assert!(matches!(&fixture.wait(hours(48))[..], [Change::Reaped(id)] if id.name() == "x"));
    assert_eq!(fixture.state("x"), None);
}

#[test]
fn a_member_that_came_back_is_not_forgotten() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(fixture.wait(Duration::from_secs(100 * 3600)).is_empty());
}

#[test]
fn full_table_evicts_the_member_next_due_for_reaping() {
    let mut fixture = Fixture::with(Config { max_members: 3, ..trusting_config() });
    fixture.alive(alive("x", RUN, 1, 2)).unwrap();
    fixture.alive(alive("y", RUN, 1, 3)).unwrap();
    assert_eq!(fixture.alive(alive("z", RUN, 1, 4)).unwrap_err(), UpdateDropReason::TableFull);
    fixture.dead("x", RUN, 1, "a").unwrap();
    assert_eq!(names(&fixture.alive(alive("z", RUN, 1, 4)).unwrap()), ["reaped", "joined"]);
    assert_eq!(fixture.table.members().len(), 3);
    fixture.dead("y", RUN, 1, "a").unwrap();
    fixture.wait(Duration::from_secs(60));
    fixture.dead("z", RUN, 1, "z").unwrap();
    fixture.alive(alive("w", RUN, 1, 5)).unwrap();
    assert_eq!((fixture.state("y"), fixture.state("z")), (Some((MemberState::Dead, 1)), None));
}

#[test]
fn learn_has_the_same_effect_as_a_decision() {
    let (mut fast, mut reference) = (Fixture::with_x(), Fixture::with_x());
    reference.now = fast.now;
    let start = 1_797_890_077;
    let newcomer = Alive { tags: PackedTags::default().with_start(start), ..alive("new", RUN, 3, 9) };
    let (rev, member) = fast.table.learn(&newcomer, fast.now).unwrap();
    let effects = reference.alive(newcomer).unwrap();
    assert!(matches!(&effects.changes[..], [(number, Change::Joined(_))] if *number == rev), "{effects:?}");
    let seen = |fixture: &Fixture| {
        let (table, view) = (&fixture.table, fixture.table.view());
        let record = format!(
            "{:?}",
            view.get("new").map(|member| Member { since: fixture.now, ..(**member).clone() })
        );
        let digest_at = table.settled - fixture.now;
        (
            record,
            view.rev(),
            table.version(),
            table.members().digest(),
            digest_at,
            view.oldest().map(|m| m.id.clone()),
        )
    };
    assert_eq!(seen(&fast), seen(&reference));
    assert_eq!(member.start(), start);
}

#[test]
fn learn_accepts_only_valid_new_members() {
    let mut fixture =
        Fixture::with(Config { max_members: 4, tombstone_retention: Duration::MAX, ..trusting_config() });
    let new = || alive("new", RUN, 1, 9);
    fixture.alive(alive("x", RUN, 1, 2)).unwrap();
    fixture.alive(alive("x", RUN + 1, 1, 2)).unwrap();
    fixture.alive(alive("y", RUN, 1, 3)).unwrap();
    let newer = Versions::from_bytes([3, 3, 3, 0, 0, 0]);
    let other = [
        alive("self", SELF_RUN, 2, 1),
        alive("x", RUN, 1, 2),
        alive("x", RUN + 1, 2, 2),
        Alive { incarnation: 0, ..new() },
        Alive { incarnation: MAX_FIRST_INCARNATION + 1, ..new() },
        Alive { versions: newer, ..new() },
        Alive { addr: "0.0.0.0:1".parse().unwrap(), ..new() },
    ];
    let before = fixture.table.version();
    assert!(other.iter().all(|m| fixture.table.learn(m, fixture.now).is_none()));
    assert_eq!(fixture.table.version(), before);
    assert!(fixture.table.learn(&new(), fixture.now).is_some());
    assert!(fixture.table.learn(&alive("one too many", RUN, 1, 10), fixture.now).is_none());
}

#[test]
fn suspicions_restart_once_when_this_node_was_declared_dead() {
    let mut fixture = Fixture::with_x();
    let time = Bounds::new(&Config::lan(), 6).max;
    fixture.suspect("x", RUN, 5, "self").unwrap();
    let almost = time - Duration::from_secs(1);
    assert!(fixture.wait(almost).is_empty());
    fixture.dead("self", SELF_RUN, 1, "a").unwrap();
    assert!(fixture.wait(almost).is_empty(), "the timeout has restarted");
    fixture.dead("self", SELF_RUN, 2, "a").unwrap();
    assert!(
        matches!(fixture.wait(Duration::from_secs(2))[..], [Change::Dead { .. }]),
        "the timeout restarts only once"
    );
}

#[test]
fn suspicions_do_not_restart_when_this_node_was_only_suspected() {
    let almost = Bounds::new(&Config::lan(), 6).max - Duration::from_secs(1);
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "self").unwrap();
    assert!(fixture.wait(almost).is_empty());
    fixture.suspect("self", SELF_RUN, 1, "a").unwrap();
    let died = fixture.wait(Duration::from_secs(2));
    assert!(
        matches!(died[..], [Change::Dead { .. }]),
        "being suspected must not restart the timeout: {died:?}"
    );
}

#[test]
fn deaths_in_a_peer_state_are_unconfirmed() {
    let mut fixture = Fixture::with_x();
    for (name, run) in [("s", 1), ("d", 1), ("l", 1)] {
        fixture.alive(alive(name, run, 1, 9)).unwrap();
    }
    assert_eq!(names(&fixture.merge(alive("new", 1, 1, 8), A).unwrap()), ["joined"]);
    for (name, state) in [("s", S), ("d", D)] {
        assert!(
            fixture.merge(alive(name, 1, 1, 9), state).unwrap().changes.is_empty(),
            "the death is unconfirmed"
        );
    }
    let accused: Vec<_> =
        second(&mut fixture).into_iter().chain(second(&mut fixture)).flat_map(|e| e.changes).collect();
    let [(_, Change::Suspected { why, .. }), _] = &accused[..] else { panic!("{accused:?}") };
    assert_eq!((&*why.by, why.evidence), ("self", Evidence::PushPull));
    assert_eq!(names(&fixture.merge(alive("l", 1, 1, 9), L).unwrap()), ["left"]);
    assert_eq!(fixture.merge(alive("unknown", 1, 1, 9), D).unwrap_err(), UpdateDropReason::Unknown);
}

/// Advances the clock by one second and returns the effects.
fn second(fixture: &mut Fixture) -> Vec<Effects> {
    fixture.now += Duration::from_secs(1);
    let mut all = Vec::new();
    while let Some(decision) = fixture.table.on_time(fixture.now, &mut fixture.rng) {
        all.push(fixture.table.apply(decision, fixture.now));
    }
    all
}

#[test]
fn unconfirmed_death_is_sent_to_the_member_before_it_is_suspected() {
    let mut fixture = Fixture::with_x();
    fixture.merge(alive("x", RUN, 7, 2), D).unwrap();
    assert_eq!(
        fixture.merge(alive("x", RUN, 6, 2), D).unwrap_err(),
        UpdateDropReason::Stale,
        "the unconfirmed death is already recorded"
    );
    assert!(fixture.table.due() <= fixture.now + Duration::from_secs(1));
    let sent = second(&mut fixture);
    let [Effects { tell: Some((to, _, Message::Dead(message))), .. }] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((*to, message.incarnation, &*message.from), (addr(2), 7, "self"));
    assert_eq!(fixture.state("x"), Some((A, 5)));
    let suspected = second(&mut fixture);
    assert_eq!(names(&suspected[0]), ["suspected"]);
    assert_eq!(fixture.state("x"), Some((S, 7)));
}

#[test]
fn unconfirmed_death_ends_with_an_alive_message_of_the_member() {
    let mut fixture = Fixture::with_x();
    fixture.merge(alive("x", RUN, 5, 2), D).unwrap();
    assert_eq!(second(&mut fixture).len(), 1, "told");
    fixture.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(second(&mut fixture).is_empty());
    assert_eq!(fixture.state("x"), Some((A, 6)));
    // The usual rules apply to an excessive incarnation, another instance and the local node.
    assert_eq!(
        fixture.merge(alive("x", RUN, 7 + Config::lan().accusation_step(), 2), D).unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    assert_eq!(fixture.merge(alive("x", 99, 9, 2), D).unwrap_err(), UpdateDropReason::OtherRun);
    assert!(fixture.merge(alive("self", SELF_RUN, 1, 1), D).unwrap().refuted);
}

#[test]
fn local_stall_extends_suspicion_timeouts() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    fixture.now += Duration::from_secs(600);
    assert!(
        fixture.table.on_time(fixture.now, &mut fixture.rng).is_none(),
        "x could not refute while this node was paused"
    );
    assert_eq!(fixture.state("x"), Some((S, 5)));
    assert_eq!(fixture.wait(Duration::from_secs(25)).len(), 1);
}

#[test]
fn suspicion_started_after_a_stall_is_not_extended_by_it() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("other0", RUN, 1, "a").unwrap();
    fixture.now += Duration::from_secs(600);
    // The suspect message is handled before the table detects the pause.
    fixture.suspect("x", RUN, 5, "a").unwrap();
    assert!(fixture.table.on_time(fixture.now, &mut fixture.rng).is_none());
    assert_eq!(fixture.wait(Duration::from_secs(25)).len(), 2);
}

#[test]
fn tombstone_outlasts_the_record_of_its_member() {
    let config = Config::lan();
    let (kept, covered) = (config.left_retention, config.tombstone_retention);
    let mut fixture = Fixture::with(config);
    fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    fixture.dead("x", RUN, 5, "x").unwrap();
    fixture.wait(kept + Duration::from_secs(1));
    assert_eq!(fixture.state("x"), None);
    fixture.wait(covered - Duration::from_secs(1));
    // A member that is still running is notified of its death and incarnation, so that it can refute.
    let sent = fixture.alive(alive("x", RUN, 4, 2)).unwrap();
    assert!(matches!(&sent.tell, Some((_, RUN, Message::Dead(m))) if m.incarnation == 5), "{:?}", sent.tell);
    assert_eq!((names(&sent), fixture.state("x")), (vec![], None));
    assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);
    fixture.wait(Duration::from_secs(120));
    assert_eq!(names(&fixture.alive(alive("x", RUN, 5, 2)).unwrap()), ["joined"]);
}

#[test]
fn unconfirmed_death_is_noted_again_only_for_a_higher_incarnation_or_another_instance() {
    let mut fixture = Fixture::with_x();
    fixture.merge(alive("x", RUN, 6, 2), D).unwrap();

    let is_noted = [5, 6, 7].map(|incarnation| fixture.merge(alive("x", RUN, incarnation, 2), D).is_ok());
    assert_eq!(is_noted, [false, false, true]);

    assert_eq!(names(&fixture.alive(alive("x", RUN + 1, 6, 2)).unwrap()).last(), Some(&"joined"));
    assert!(fixture.merge(alive("x", RUN + 1, 6, 2), D).is_ok());
}

#[test]
fn returning_member_is_told_only_the_leaves_since_its_death() {
    let mut fixture = Fixture::with_x();
    fixture.dead("other0", RUN, 1, "other0").unwrap();
    fixture.wait(Duration::from_secs(1));
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.dead("other1", RUN, 1, "other1").unwrap();

    let decision = fixture.table.alive(&alive("x", RUN, 6, 2), fixture.now, &mut fixture.rng).unwrap();
    let mut leaves = Vec::new();
    for action in fixture.table.carry_out(decision, fixture.now) {
        if let MembershipAction::Broadcast { about, message: Message::Dead(dead) } = action {
            assert!(dead.is_left());
            leaves.push(about);
        }
    }
    assert_eq!(leaves, ["other1".into()]);
}

#[test]
fn leaving_node_does_not_answer_old_dead_messages_with_an_alive_message() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("self", SELF_RUN, 1, "x").unwrap();
    fixture.leave().unwrap();

    for run in [SELF_RUN, SELF_RUN + 1] {
        assert!(fixture.dead("self", run, 1, "other0").is_err(), "instance {run}");
    }
}

#[test]
fn leave_message_is_sent_once_and_nothing_after_it() {
    let mut fixture = Fixture::with_x();
    let effects = fixture.leave().unwrap();
    assert_eq!(names(&effects), ["left"]);
    assert!(matches!(effects.broadcast, Some((_, Message::Dead(m))) if m.is_farewell()));
    assert_eq!(fixture.leave().unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(fixture.suspect("self", SELF_RUN, 1, "a").unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(fixture.dead("self", SELF_RUN, 1, "a").unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(fixture.alive(alive("self", SELF_RUN, 9, 1)).unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(fixture.accuse(Evidence::Refused).unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(fixture.update(b"late").unwrap_err(), UpdateDropReason::Leaving);
}

#[test]
fn view_reflects_the_table_state() {
    let mut fixture = Fixture::with_x();
    fixture.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(fixture.table.view().get("x").unwrap().state, S);
    let changes = fixture.wait(Duration::from_secs(30));
    assert!(matches!(&changes[..], [Change::Dead { member, .. }] if member.state == D));
    assert_eq!(fixture.table.view().get("x").unwrap().state, D);
}

#[test]
fn unsound_versions_never_enter_the_table() {
    let mut fixture = Fixture::new();
    for bytes in [[0, 0, 0, 0, 0, 0], [1, 0, 0, 0, 0, 0], [2, 1, 1, 0, 0, 0]] {
        let m = Alive { versions: Versions::from_bytes(bytes), ..alive("x", RUN, 1, 2) };
        assert_eq!(fixture.alive(m).unwrap_err(), UpdateDropReason::Versions);
    }
    assert_eq!(fixture.table.members().len(), 1);
}

#[test]
fn member_with_incompatible_versions_is_refused_alone() {
    let delegate_version = VersionRange { min: 1, max: 2, current: 2 };
    let mut fixture = Fixture::with(Config { delegate_version, ..Config::lan() });
    let with_delegate_versions = |name: &str, delegate: [u8; 3]| {
        let [min, max, current] = delegate;
        Alive { versions: Versions::from_bytes([1, 6, 1, min, max, current]), ..alive(name, RUN, 1, 2) }
    };
    for delegate in [[0, 0, 0], [1, 1, 1], [3, 4, 3], [1, 3, 3]] {
        assert_eq!(
            fixture.alive(with_delegate_versions("x", delegate)).unwrap_err(),
            UpdateDropReason::Incompatible,
            "{delegate:?}"
        );
    }
    let later = Alive { versions: Versions::from_bytes([2, 3, 2, 1, 2, 2]), ..alive("x", RUN, 1, 2) };
    assert_eq!(fixture.alive(later).unwrap_err(), UpdateDropReason::Incompatible);
    assert_eq!(names(&fixture.alive(with_delegate_versions("y", [2, 5, 2])).unwrap()), ["joined"]);
    assert_eq!((fixture.state("x"), fixture.state("y")), (None, Some((A, 1))));
}

#[test]
fn an_address_outside_the_list_never_enters_the_table() {
    let cidrs_allowed = Some(vec!["10.0.0.0/30".parse().unwrap()]);
    let mut fixture = Fixture::with(Config { cidrs_allowed, ..Config::lan() });
    assert_eq!(fixture.alive(alive("x", RUN, 1, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(names(&fixture.alive(alive("x", RUN, 1, 2)).unwrap()), ["joined"]);
    // A member cannot move to a forbidden address, and a claim from there is not reported as a conflict.
    assert_eq!(fixture.alive(alive("x", RUN + 1, 2, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(fixture.alive(alive("self", RUN, 9, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(fixture.state("x"), Some((A, 1)));
    assert_eq!(fixture.merge(alive("y", RUN, 1, 4), A).unwrap_err(), UpdateDropReason::NotAllowed);
}

#[test]
fn node_with_an_empty_allow_list_still_has_itself() {
    let mut fixture = Fixture::with(Config { cidrs_allowed: Some(Vec::new()), ..Config::lan() });
    assert_eq!(fixture.alive(alive("x", RUN, 1, 2)).unwrap_err(), UpdateDropReason::NotAllowed);
    let effects = fixture.alive(alive("self", SELF_RUN, 5, 1)).unwrap();
    assert!(effects.refuted, "messages about the local node are still handled");
    assert_eq!(fixture.table.local().incarnation, 6);
}

#[test]
fn incarnation_zero_is_rejected() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.alive(alive("x", RUN, 0, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.state("x"), None);
}

#[test]
fn the_two_forms_of_an_address_are_no_conflict() {
    let mut fixture = Fixture::with_x();
    let mut m = alive("x", RUN, 6, 2);
    m.addr = "[::ffff:10.0.0.2]:7946".parse().unwrap();
    let effects = fixture.alive(m).unwrap();
    assert!(effects.changes.is_empty());
    assert_eq!(fixture.table.members().get("x").unwrap().addr, addr(2));
}

#[test]
fn a_refutation_is_queued_under_the_name_and_never_wraps() {
    let mut fixture = Fixture::new();
    let effects = fixture.suspect("self", SELF_RUN, 1, "a").unwrap();
    assert_eq!(&*effects.broadcast.unwrap().0, "self");
    let step = Config::lan().accusation_step();
    for _ in 0..=u32::MAX / step {
        assert_eq!(fixture.table.local().id.run(), SELF_RUN);
        let accused = fixture.table.local().incarnation.saturating_add(step);
        fixture.suspect("self", SELF_RUN, accused, "a").unwrap();
    }
    assert_ne!(fixture.table.local().id.run(), SELF_RUN, "an overflow creates a new instance");
    assert_eq!(fixture.table.local().incarnation, 1);
}

#[test]
fn update_incarnation_exceeds_an_intervening_refutation() {
    let mut fixture = Fixture::new();
    fixture.update(b"one").unwrap();
    fixture.suspect("self", SELF_RUN, 2, "a").unwrap();
    let effects = fixture.update(b"two").unwrap();
    let Some((_, Message::Alive(m))) = effects.broadcast else { panic!() };
    assert_eq!((m.incarnation, &m.meta[..]), (4, &b"two"[..]));
}

#[test]
fn node_that_left_keeps_its_record_and_rejects_updates() {
    let mut fixture = Fixture::new();
    fixture.leave().unwrap();
    fixture.wait(Duration::from_secs(100 * 3600));
    assert_eq!(fixture.table.local().state, L);
    assert!(fixture.table.view().get("self").is_some());
    assert_eq!(fixture.update(b"x").unwrap_err(), UpdateDropReason::Leaving);
}

#[test]
fn stale_alive_message_does_not_revive_a_left_member() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "x").unwrap();
    assert_eq!(fixture.alive(alive("x", RUN, 4, 99)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.state("x"), Some((L, 5)));
}

#[test]
fn stale_alive_message_does_not_revive_a_reaped_member() {
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    fixture.wait(Duration::from_secs(73 * 3600));
    assert_eq!(fixture.state("x"), None);
    let sent = fixture.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(
        names(&sent).is_empty() && matches!(&sent.tell, Some((_, RUN, Message::Dead(_)))),
        "{:?}",
        sent.tell
    );
    assert_eq!(fixture.state("x"), None);
    assert_eq!(names(&fixture.alive(alive("x", RUN, 6, 2)).unwrap()), ["joined"], "a refutation is accepted");
}

#[test]
fn an_incarnation_far_above_the_known_one_is_refused() {
    let mut fixture = Fixture::with_x();
    for far in [u32::MAX, 5 + Config::lan().max_incarnation_step + 1] {
        assert_eq!(fixture.suspect("x", RUN, far, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(fixture.dead("x", RUN, far, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(fixture.alive(alive("x", RUN, far, 2)).unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(
            fixture.suspect("self", SELF_RUN, far, "a").unwrap_err(),
            UpdateDropReason::IncarnationStep
        );
        assert_eq!(
            fixture.alive(alive("self", SELF_RUN, far, 1)).unwrap_err(),
            UpdateDropReason::IncarnationStep
        );
    }
    assert_eq!((fixture.state("x"), fixture.table.local().incarnation), (Some((A, 5)), 1));
    for far in [u32::MAX, MAX_FIRST_INCARNATION + 1] {
        assert_eq!(fixture.alive(alive("new", RUN, far, 3)).unwrap_err(), UpdateDropReason::IncarnationStep);
    }
}

#[test]
fn incarnations_at_their_limits_are_accepted() {
    let mut fixture = Fixture::new();
    fixture.alive(alive("x", RUN, MAX_FIRST_INCARNATION, 2)).unwrap();
    assert!(fixture.table.learn(&alive("y", RUN, MAX_FIRST_INCARNATION, 3), fixture.now).is_some());

    let highest = fixture.table.local().incarnation + Config::lan().max_incarnation_step;
    fixture.alive(alive("self", SELF_RUN, highest, 1)).unwrap();
    assert!(fixture.table.local().incarnation > highest);
}

#[test]
fn forgotten_member_with_a_mapped_address_is_answered_over_ipv4() {
    let config = Config { wire: Wire::HashiCorp, hashicorp_protocol: 1, ..trusting_config() };
    let mut fixture = Fixture::with(config.on_its_wire());
    fixture.alive(alive("x", NodeId::ANY_RUN, 5, 2)).unwrap();
    fixture.dead("x", NodeId::ANY_RUN, 5, "a").unwrap();
    fixture.wait(Duration::from_secs(73 * 3600));
    let mut message = alive("x", NodeId::ANY_RUN, 1, 2);
    let (addr, IpAddr::V4(ip)) = (message.addr, message.addr.ip()) else {
        panic!("expected an IPv4 address")
    };
    message.addr.set_ip(ip.to_ipv6_mapped().into());
    let sent = fixture.alive(message).unwrap();
    assert!(matches!(&sent.tell, Some((to, _, Message::Dead(_))) if *to == addr), "{:?}", sent.tell);
}

#[test]
fn refutation_is_accepted_by_nodes_that_missed_the_accusation() {
    let (mut accused, mut other) = (Fixture::new(), Fixture::new());
    let own = accused.table.local().incarnation;
    other.alive(alive("x", RUN, own, 2)).unwrap();
    let highest = own + Config::lan().accusation_step();
    assert_eq!(
        accused.suspect("self", SELF_RUN, highest + 1, "a").unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    accused.suspect("self", SELF_RUN, highest, "a").unwrap();
    let response = accused.table.local().incarnation;
    assert!(response > highest && response <= MAX_FIRST_INCARNATION, "{response}");
    other.alive(alive("x", RUN, response, 2)).unwrap();
    assert_eq!(other.state("x"), Some((A, response)));
}

#[test]
fn max_incarnation_step_is_configurable() {
    let mut fixture = Fixture::with(Config { max_incarnation_step: 100_000, ..Config::lan() });
    fixture.alive(alive("x", RUN, 500_000, 2)).expect("a new member may have a high incarnation");
    assert_eq!(fixture.suspect("x", RUN, 550_001, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(fixture.dead("x", RUN, 550_001, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(fixture.alive(alive("x", RUN, 600_001, 2)).unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(
        fixture.suspect("self", SELF_RUN, 50_002, "a").unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    assert_eq!(
        fixture.alive(alive("self", SELF_RUN, 100_002, 1)).unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    assert!(fixture.suspect("self", SELF_RUN, 50_001, "a").is_ok());
    assert_eq!(fixture.table.local().incarnation, 50_002);
    assert!(fixture.alive(alive("x", RUN, 600_000, 2)).is_ok());
}

#[test]
fn higher_accused_incarnation_blocks_older_alive_messages() {
    // The member is dead at incarnation 5, and a peer reports it dead at 8. An alive message with incarnation
    // 7 must not revive it.
    let mut fixture = Fixture::with_x();
    fixture.dead("x", RUN, 5, "a").unwrap();
    assert!(fixture.dead("x", RUN, 8, "b").unwrap().changes.is_empty());
    assert_eq!(fixture.state("x"), Some((D, 8)));
    assert!(fixture.alive(alive("x", RUN, 7, 2)).is_ok_and(|effects| effects.changes.is_empty()));
    assert_eq!(fixture.state("x"), Some((D, 8)));
    // The same holds for a suspect.
    fixture.alive(alive("y", RUN, 1, 3)).unwrap();
    fixture.suspect("y", RUN, 1, "a").unwrap();
    fixture.suspect("y", RUN, 4, "a").unwrap();
    assert_eq!(fixture.state("y"), Some((S, 4)));
}

#[test]
fn a_decision_that_is_not_applied_changes_nothing() {
    let mut fixture = Fixture::with_x();
    let (rev, version) = (fixture.table.view().rev(), fixture.table.version());
    let _ = fixture.table.dead(
        &Dead::farewell(fixture.table.members().get("x").unwrap()),
        fixture.now,
        &mut fixture.rng,
    );
    let _ = fixture.table.leave(fixture.now);
    assert_eq!((fixture.table.view().rev(), fixture.table.version()), (rev, version));
    assert_eq!(fixture.state("x"), Some((A, 5)));
}

#[test]
fn rejoin_makes_another_instance_with_the_same_metadata() {
    let mut fixture = Fixture::with_x();
    assert_eq!(fixture.rejoin().unwrap_err(), UpdateDropReason::Stale, "the node has not left");
    fixture.update(b"meta").unwrap();
    fixture.leave().unwrap();
    let effects = fixture.rejoin().unwrap();
    assert_eq!(names(&effects), ["joined"]);
    let local = fixture.table.local().clone();
    assert_ne!(local.id.run(), SELF_RUN);
    assert_eq!((local.state, local.incarnation, &local.meta[..]), (A, 3, &b"meta"[..]));
    assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.id == local.id));
    assert_eq!(fixture.table.members().present(), fixture.table.members().len());

    // Late messages about the old instance at most trigger a rebroadcast of the alive message.
    assert_eq!(fixture.suspect("self", SELF_RUN, 9, "x").unwrap_err(), UpdateDropReason::OtherRun);
    assert!(!fixture.dead("self", SELF_RUN, 2, "self").unwrap().refuted);
    assert_eq!(fixture.alive(alive("self", SELF_RUN, 2, 1)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(fixture.table.local().id, local.id);
    // Messages about the new instance apply as usual.
    assert!(fixture.suspect("self", local.id.run(), 3, "a").unwrap().refuted);
    assert!(fixture.update(b"new").is_ok());
    assert!(fixture.leave().is_ok() && fixture.rejoin().is_ok());
}

#[test]
fn instance_that_rejoins_replaces_the_old_one_everywhere() {
    for heard in [true, false] {
        let mut fixture = Fixture::with_x();
        if heard {
            fixture.dead("x", RUN, 5, "x").unwrap();
        }
        let effects = fixture.alive(alive("x", RUN + 1, 6, 2)).unwrap();
        assert_eq!(names(&effects).last(), Some(&"joined"));
        assert_eq!(fixture.dead("x", RUN, 5, "x").unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(fixture.merge(alive("x", RUN, 5, 2), L).unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(fixture.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(fixture.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);
        assert_eq!(fixture.table.members().get("x").unwrap().id.run(), RUN + 1);
    }
}

/// Makes the member `other{by}` suspect `x` with conclusive evidence.
fn accuse_x(fixture: &mut Fixture, incarnation: u32, by: usize) -> Outcome {
    let from = format!("other{by}").into();
    let message = Suspect { id: NodeId::new("x", RUN), incarnation, from, evidence: FULL };
    fixture.decide(|table, now, rng| table.suspect(&message, now, rng))
}

#[test]
fn every_echo_is_dropped_as_stale() {
    type Setup = fn(&mut Fixture);
    let setups: [Setup; 4] = [
        |_| {},
        |fixture| drop(fixture.suspect("x", RUN, 5, "other1").unwrap()),
        |fixture| drop(fixture.dead("x", RUN, 5, "other1").unwrap()),
        |fixture| drop(fixture.dead("x", RUN, 5, "x").unwrap()),
    ];
    let mut echoes = 0;
    for (setup, name, run) in setups.iter().flat_map(|setup| {
        [("x", RUN), ("x", RUN + 1), ("stranger", RUN), ("self", SELF_RUN)].map(|(n, r)| (setup, n, r))
    }) {
        for (incarnation, host, newer) in [0, 1, 4, 5, 6]
            .into_iter()
            .flat_map(|i| [1, 2, 3].map(|h| (i, h)))
            .flat_map(|(i, h)| [(i, h, false), (i, h, true)])
        {
            let mut fixture = Fixture::with_x();
            setup(&mut fixture);
            let mut news = alive(name, run, incarnation, host);
            if newer {
                news.versions.delegate = VersionRange { min: 3, max: 4, current: 3 };
            }
            if fixture.table.view().is_echo(&news) {
                echoes += 1;
                assert_eq!(fixture.alive(news.clone()).err(), Some(UpdateDropReason::Stale), "{news:?}");
            }
        }
    }
    assert_eq!(echoes, 4, "only the four incarnations up to the alive member's own are echoes");
}
