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

mod unreachable;

const SELF_RUN: u64 = 11;
const RUN: u64 = 7;
const FULL: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };

/// A configuration in which a dead message counts at once, so that one line makes a member dead.
/// Own verdicts have tests of their own.
fn believing() -> Config {
    Config { own_verdicts: false, ..Config::lan() }
}

type Outcome = Result<Effects, UpdateDropReason>;

/// A table under test, with its clock.
struct Bench {
    table: Members,
    now: Instant,
    rng: Xoshiro256PlusPlus,
}

impl Bench {
    fn new() -> Self {
        Self::with(believing())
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

    /// A table with `x` alive at incarnation 5, and four others so that confirmations count.
    fn with_x() -> Self {
        Self::with_x_and(believing())
    }

    fn with_x_and(config: Config) -> Self {
        let mut bench = Self::with(config);
        for i in 0..4 {
            bench.alive(alive(&format!("other{i}"), RUN, 1, 50 + i)).unwrap();
        }
        bench.alive(alive("x", RUN, 5, 2)).unwrap();
        bench
    }

    /// Applies the decision of a rule.
    fn decide(
        &mut self,
        rule: impl FnOnce(&Members, Instant, &mut Xoshiro256PlusPlus) -> RuleResult,
    ) -> Outcome {
        let decision = rule(&self.table, self.now, &mut self.rng)?;
        Ok(self.table.apply(decision, self.now))
    }

    fn alive(&mut self, m: Alive) -> Outcome {
        self.decide(|table, now, rng| table.alive(&m, now, rng))
    }

    fn suspect(&mut self, name: &str, run: u64, incarnation: u32, from: &str) -> Outcome {
        let (id, from) = (NodeId::new(name, run), from.into());
        let m = Suspect { id, incarnation, from, evidence: Evidence::Hearsay };
        self.decide(|table, now, rng| table.suspect(&m, now, rng))
    }

    fn dead(&mut self, name: &str, run: u64, incarnation: u32, from: &str) -> Outcome {
        self.dead_message(&Dead::by(&from.into(), &NodeId::new(name, run), incarnation, Evidence::Hearsay))
    }

    fn dead_message(&mut self, m: &Dead) -> Outcome {
        self.decide(|table, now, rng| table.dead(m, now, rng))
    }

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
        let decision = self.table.force_leave(name, self.now);
        decision.map(|decision| self.table.apply(decision, self.now))
    }

    fn rejoin(&mut self) -> Outcome {
        self.decide(|table, now, rng| table.rejoin(now, rng))
    }

    fn leave(&mut self) -> Outcome {
        self.decide(|table, now, _| table.leave(now))
    }

    /// The next effects of time alone, at the next moment that something is due.
    fn next_due(&mut self) -> Effects {
        self.now = self.table.due();
        let decision = self.table.on_time(self.now, &mut self.rng).unwrap();
        self.table.apply(decision, self.now)
    }

    /// Lets time pass as an actor does, which wakes at each deadline.
    fn wait(&mut self, time: Duration) -> Vec<Change> {
        let end = self.now + time;
        let mut changes = Vec::new();
        loop {
            self.now = self.table.due().max(self.now).min(end);
            while let Some(decision) = self.table.on_time(self.now, &mut self.rng) {
                changes.extend(self.table.apply(decision, self.now).changes.into_iter().map(|(_, c)| c));
            }
            if self.now == end {
                return changes;
            }
        }
    }

    fn state(&self, name: &str) -> Option<(MemberState, u32)> {
        self.table.members().get(name).map(|m| (m.state, m.incarnation))
    }
}

fn addr(n: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, n], 7946))
}

fn alive(name: &str, run: u64, incarnation: u32, host: u8) -> Alive {
    Alive::of(&Member::new(NodeId::new(name, run), addr(host), incarnation, Instant::now()))
}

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
fn news_of_an_unknown_member_is_a_join_and_is_passed_on() {
    let mut bench = Bench::new();
    let effects = bench.alive(alive("x", RUN, 1, 2)).unwrap();
    assert_eq!(names(&effects), ["joined"]);
    assert!(matches!(effects.broadcast, Some((name, Message::Alive(_))) if &*name == "x"));
    assert_eq!(bench.state("x"), Some((A, 1)));
}

#[test]
fn events_are_numbered_without_a_gap() {
    let mut bench = Bench::new();
    let before = bench.table.view().rev();
    for i in 1..5u64 {
        let effects = bench.alive(alive(&format!("n{i}"), RUN, 1, 2)).unwrap();
        assert_eq!(effects.changes[0].0, before + i);
    }
    assert_eq!(bench.table.view().rev(), before + 4);
}

#[test]
fn suspect_is_cleared_only_by_a_higher_incarnation() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    // The member gets the accusation once, and not again and again.
    let told = bench.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(matches!(told.tell, Some((to, _, Message::Suspect(_))) if to == addr(2)));
    assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.state("x"), Some((S, 5)));
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 2)).unwrap()), ["refuted"]);
    assert_eq!(bench.state("x"), Some((A, 6)));
    assert!(bench.wait(Duration::from_secs(100)).is_empty(), "the suspicion must have ended");
}

#[test]
fn the_same_news_twice_changes_nothing() {
    let mut bench = Bench::with_x();
    let since = bench.table.members().get("x").unwrap().since;
    assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Stale);
    bench.now += Duration::from_secs(1);
    let effects = bench.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(effects.changes.is_empty());
    assert_eq!(bench.table.members().get("x").unwrap().since, since, "the state did not change");
}

#[test]
fn changed_metadata_tags_or_versions_are_an_update() {
    let mut bench = Bench::with_x();
    let mut m = alive("x", RUN, 6, 2);
    m.meta = Bytes::from_static(b"new");
    assert_eq!(names(&bench.alive(m.clone()).unwrap()), ["updated"]);
    m.incarnation += 1;
    m.tags = PackedTags::pack(&Tags::from([("k".into(), "v".into())]));
    assert_eq!(names(&bench.alive(m.clone()).unwrap()), ["updated"]);
    m.incarnation += 1;
    m.versions = Versions::from_bytes([1, 9, 1, 0, 0, 0]);
    assert_eq!(names(&bench.alive(m).unwrap()), ["updated"]);
}

#[test]
fn a_suspect_that_does_not_refute_is_dead_when_its_time_is_up() {
    let mut bench = Bench::with_x();
    assert_eq!(names(&bench.suspect("x", RUN, 5, "a").unwrap()), ["suspected"]);
    assert!(bench.wait(Duration::from_secs(23)).is_empty());
    let changes = bench.wait(Duration::from_secs(2));
    let [Change::Dead { member, why }] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((member.state, &*why.by), (D, "a"));
    assert_eq!(why.confirmed_by.len(), 0);
}

#[test]
fn confirmations_of_others_shorten_a_suspicion_and_are_passed_on() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(bench.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    assert!(bench.suspect("x", RUN, 5, "b").unwrap().broadcast.is_some());
    let effects = bench.suspect("x", RUN, 5, "c").unwrap();
    assert_eq!(effects.confirmed.unwrap().1.confirmed_by, ["b".into(), "c".into()]);
    assert_eq!(bench.suspect("x", RUN, 5, "d").unwrap_err(), UpdateDropReason::Stale);
    let changes = bench.wait(Duration::from_millis(4001));
    assert!(matches!(&changes[..], [Change::Dead { why, .. }] if why.confirmed_by.len() == 2), "{changes:?}");
}

#[test]
fn repeated_accusation_changes_nothing_and_is_not_passed_on() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    let since = bench.table.members().get("x").unwrap().since;
    assert!(bench.wait(Duration::from_secs(1)).is_empty());
    assert_eq!(bench.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    let effects = bench.suspect("x", RUN, 5, "b").unwrap();
    assert!(effects.changes.is_empty(), "a confirmation is no change of state");
    assert_eq!(bench.table.members().get("x").unwrap().since, since);
}

#[test]
fn a_late_confirmation_ends_a_suspicion_at_once_and_only_once() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    // This is longer than the timeout with all confirmations, and shorter than without any.
    assert!(bench.wait(Duration::from_secs(20)).is_empty());
    bench.suspect("x", RUN, 5, "b").unwrap();
    bench.suspect("x", RUN, 5, "c").unwrap();
    let changes = bench.wait(Duration::ZERO);
    assert!(matches!(&changes[..], [Change::Dead { .. }]), "{changes:?}");
    bench.suspect("x", RUN, 5, "d").unwrap_err();
    assert!(bench.wait(Duration::from_secs(100)).is_empty());
}

#[test]
fn accusations_of_unknown_or_gone_members_change_nothing() {
    let mut bench = Bench::with_x();
    assert_eq!(bench.suspect("nobody", RUN, 1, "a").unwrap_err(), UpdateDropReason::Unknown);
    assert_eq!(bench.suspect("x", RUN, 4, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.dead("x", RUN, 4, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.dead("nobody", RUN, 4, "a").unwrap_err(), UpdateDropReason::Unknown);
    bench.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(bench.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.dead("x", RUN, 5, "b").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.state("x"), Some((D, 5)));
}

#[test]
fn dead_message_counts_at_once_and_a_leave_message_means_left() {
    let mut bench = Bench::with_x();
    assert_eq!(names(&bench.dead("x", RUN, 5, "a").unwrap()), ["dead"]);
    bench.alive(alive("y", RUN, 1, 3)).unwrap();
    assert_eq!(names(&bench.dead("y", RUN, 1, "y").unwrap()), ["left"]);
    assert_eq!(bench.state("y"), Some((L, 1)));
    assert_eq!(bench.dead("y", RUN, 1, "a").unwrap_err(), UpdateDropReason::Stale, "left stays left");
}

#[test]
fn own_verdicts_treat_another_nodes_verdict_as_accusations() {
    let mut bench = Bench::with_x_and(Config { own_verdicts: true, ..Config::lan() });
    let word = |from: &str, confirmed_by: &[&str]| Dead {
        confirmed_by: confirmed_by.iter().map(|name| (*name).into()).collect(),
        ..Dead::by(&from.into(), &NodeId::new("x", RUN), 5, FULL)
    };
    // The verdict counts as an accusation, which is broadcast once in the accuser's name.
    let effects = bench.dead_message(&word("other1", &[])).unwrap();
    assert_eq!(names(&effects), ["suspected"]);
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if *m.by == *"other1"));
    assert_eq!(bench.dead_message(&word("other1", &[])).unwrap_err(), UpdateDropReason::Stale);
    // Its confirmations count as well: with both that are needed, the timeout is the shortest.
    let min = Bounds::new(&Config::lan(), 6).min;
    assert!(bench.dead_message(&word("other1", &["other2", "other3"])).unwrap().broadcast.is_some());
    assert!(bench.wait(min - Duration::from_millis(1)).is_empty());
    assert!(matches!(&bench.wait(Duration::from_millis(2))[..], [Change::Dead { .. }]));
    // The accused member has time to refute.
    let mut bench = Bench::with_x_and(Config { own_verdicts: true, ..Config::lan() });
    bench.dead_message(&word("other1", &["other2", "other3"])).unwrap();
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 2)).unwrap()), ["refuted"]);
    assert!(bench.wait(Duration::from_secs(600)).is_empty());
    // It has no time if its host has refused enough connections.
    let config = Config { own_verdicts: true, count_refusals: true, ..Config::lan() };
    let mut refused = Bench::with_x_and(config);
    let word = Dead { evidence: Evidence::Refused, ..word("other1", &["other2", "other3"]) };
    refused.dead_message(&word).unwrap();
    assert!(matches!(&refused.wait(Duration::from_millis(1))[..], [Change::Dead { .. }]));
    // Its own leave message counts at once.
    assert_eq!(names(&bench.dead("x", RUN, 6, "x").unwrap()), ["left"]);
}

#[test]
fn the_dead_come_back_with_a_higher_incarnation_only() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    let told = bench.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(matches!(told.tell, Some((_, _, Message::Dead(_)))), "it may refute");
    assert_eq!(bench.state("x"), Some((D, 5)));
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 2)).unwrap()), ["joined"]);
}

#[test]
fn local_node_refutes_accusations() {
    let mut bench = Bench::with_x();
    for (accused, next) in [(1, 2), (7, 8)] {
        let effects = bench.suspect("self", SELF_RUN, accused, "a").unwrap();
        assert!(effects.refuted);
        assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.incarnation == next));
    }
    assert!(bench.dead("self", SELF_RUN, 8, "a").unwrap().refuted);
    assert_eq!(bench.state("self"), Some((A, 9)));
    assert_eq!(bench.suspect("self", SELF_RUN, 8, "a").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.table.local().incarnation, 9);
}

#[test]
fn accuser_that_missed_a_refutation_gets_it_again() {
    let mut bench = Bench::with_x();
    let first = bench.suspect("self", SELF_RUN, 1, "x").unwrap();
    assert!(
        first.refuted
            && matches!(first.tell, Some((to, _, Message::Alive(m))) if to == addr(2) && m.incarnation == 2)
    );
    assert_eq!(bench.suspect("self", SELF_RUN, 1, "x").unwrap_err(), UpdateDropReason::Stale);
    bench.now += Duration::from_secs(1);
    let told = bench.suspect("self", SELF_RUN, 1, "x").unwrap();
    assert!(matches!(told.tell, Some((to, _, Message::Alive(m))) if to == addr(2) && m.incarnation == 2));
    assert!(!told.refuted && told.broadcast.is_none());
    assert_eq!(bench.dead("self", SELF_RUN, 1, "x").unwrap_err(), UpdateDropReason::Stale);
    bench.now += Duration::from_secs(1);
    assert!(bench.dead("self", SELF_RUN, 1, "x").unwrap().tell.is_some());
    assert_eq!(bench.suspect("self", SELF_RUN, 1, "stranger").unwrap_err(), UpdateDropReason::Stale);
}

#[test]
fn foreign_news_about_this_node_is_outbid_and_its_own_echo_is_not() {
    let mut bench = Bench::new();
    let mut echo = alive("self", SELF_RUN, 1, 1);
    assert_eq!(bench.alive(echo.clone()).unwrap_err(), UpdateDropReason::Stale);
    echo.meta = Bytes::from_static(b"before the restart");
    assert!(bench.alive(echo).unwrap().refuted);
    assert_eq!(bench.table.local().incarnation, 2);
    assert!(bench.table.local().meta.is_empty());
}

#[test]
fn new_instance_at_the_same_address_outbids_the_old_one() {
    let mut bench = Bench::with_x();
    let effects = bench.alive(alive("x", RUN + 1, 1, 2)).unwrap();
    let Some((to, _, Message::Alive(shown))) = effects.tell else { panic!("{effects:?}") };
    assert_eq!((to, shown.id.run(), shown.incarnation), (addr(2), RUN, 5));
    let effects = bench.alive(alive("x", RUN + 1, 6, 2)).unwrap();
    assert_eq!(names(&effects), ["dead", "joined"], "one node went, another came");
    assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);

    // On the other side, a restarted node gets the record of its last instance.
    let mut bench = Bench::new();
    assert!(bench.alive(alive("self", SELF_RUN + 1, 5, 1)).unwrap().refuted);
    assert_eq!(bench.table.local().incarnation, 6);
    assert_eq!(bench.table.local().id.run(), SELF_RUN);
}

#[test]
fn a_new_run_takes_the_place_of_the_dead_and_the_left_at_any_address() {
    for from in ["a", "x"] {
        let mut bench = Bench::with_x();
        bench.dead("x", RUN, 5, from).unwrap();
        assert_eq!(names(&bench.alive(alive("x", RUN + 1, 1, 99)).unwrap()), ["joined"]);
        assert_eq!(bench.state("x"), Some((A, 1)));
    }
}

#[test]
fn a_name_that_is_there_is_not_taken_from_another_address() {
    let mut bench = Bench::with_x();
    for rival in [alive("x", RUN + 1, 9, 99), alive("x", RUN, 5, 98)] {
        assert_eq!(names(&bench.alive(rival.clone()).unwrap()), ["conflict"]);
        assert_eq!(bench.alive(rival).unwrap_err(), UpdateDropReason::NameTaken, "reported once in a while");
        bench.now += Duration::from_secs(1);
    }
    assert_eq!(bench.state("x"), Some((A, 5)));
    assert_eq!(names(&bench.alive(alive("self", 1, 9, 99)).unwrap()), ["conflict"]);
    assert_eq!(bench.table.local().incarnation, 1);
}

#[test]
fn view_digest_exists_once_the_table_has_settled() {
    let mut bench = Bench::with_x();
    let settling = Config::lan().settling_time(bench.table.members().present());
    assert!(settling > Duration::from_secs(1) && settling < Duration::from_secs(2), "{settling:?}");
    let said = |bench: &Bench| bench.table.view().digest(bench.now);
    bench.now += settling;
    let before = said(&bench).expect("it has settled");
    // Neither message changes who is present.
    bench.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(said(&bench), Some(before));
    bench.alive(alive("x", RUN, 6, 2)).unwrap();
    assert_eq!(said(&bench), None);
    bench.now += settling;
    assert!(said(&bench).is_some_and(|now| now != before));
    let off = Bench::with(Config { compare_views: false, ..Config::lan() });
    assert_eq!(off.table.view().digest(off.now + settling), None);
}

#[test]
fn the_claim_of_another_run_waits_until_the_name_is_free() {
    for gone_by in ["a", "x"] {
        let mut bench = Bench::with_x();
        bench.alive(alive("x", RUN + 1, 1, 99)).unwrap();
        let claim = bench.dead("x", RUN, 5, gone_by).unwrap().claimant.expect("it waits");
        assert_eq!(names(&bench.alive(claim).unwrap()), ["joined"]);
        assert_eq!(bench.table.members().get("x").unwrap().id.run(), RUN + 1);
    }
}

#[test]
fn holder_of_a_claimed_name_is_probed_and_has_the_shortest_time() {
    let bounds = Bounds::new(&Config::lan(), 6);
    assert!(bounds.needed > 0 && bounds.min < bounds.max);
    let (old, new) = (NodeId::new("x", RUN), alive("x", RUN + 1, 1, 99));
    for claim_first in [true, false] {
        let mut bench = Bench::with_x();
        let steps = [claim_first, !claim_first].map(|claims| {
            let step =
                if claims { bench.alive(new.clone()) } else { bench.suspect("x", RUN, 5, "a") }.unwrap();
            assert_eq!(step.claimed, claims.then(|| old.clone()));
            step.claimant
        });
        // The claimant of a name that nobody suspects is not probed, since its address may be
        // anybody's.
        assert_eq!(steps, [None, Some(new.clone())]);
        assert!(!bench.table.answered(&old, bench.now), "it claims nothing");
        assert!(bench.table.answered(&new.id, bench.now));
        assert!(bench.wait(bounds.min - Duration::from_millis(1)).is_empty());
        assert!(matches!(&bench.wait(Duration::from_millis(1))[..], [Change::Dead { .. }]));
    }
    // A claimant that does not answer shortens no timeout.
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    bench.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    assert!(bench.wait(bounds.min).is_empty());
    // An alive message of the old instance, which some members still have, does not disturb the new
    // one.
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    let old = bench.alive(alive("x", RUN, 5, 2)).unwrap();
    assert_eq!((names(&old), old.claimed), (vec!["conflict"], None));
}

#[test]
fn holder_that_refutes_is_probed_again_while_its_name_is_claimed() {
    let mut bench = Bench::with_x();
    bench.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    for (incarnation, looked_after) in [(6, true), (7, false)] {
        bench.suspect("x", RUN, incarnation - 1, "a").unwrap();
        // The refutation may be an old message of a dead instance, from a node that has missed its
        // death.
        let refuted = bench.alive(alive("x", RUN, incarnation, 2)).unwrap();
        assert_eq!(names(&refuted), ["refuted"]);
        assert_eq!(refuted.claimed, looked_after.then(|| NodeId::new("x", RUN)));
        bench.now += Bounds::new(&Config::lan(), 2).max;
    }
}

#[test]
fn a_claim_is_forgotten_when_the_member_outlives_it_or_moves_itself() {
    let mut bench = Bench::with_x();
    bench.alive(alive("x", RUN + 1, 1, 99)).unwrap();
    bench.now += Bounds::new(&Config::lan(), 2).max;
    assert!(bench.dead("x", RUN, 5, "a").unwrap().claimant.is_none());
    let mut bench = Bench::with_x();
    bench.alive(alive("x", RUN, 6, 99)).unwrap();
    assert!(bench.dead("x", RUN, 6, "a").unwrap().claimant.is_none());
}

#[test]
fn hashicorps_wire_tells_a_restart_by_its_new_address() {
    let (wire, reclaim) = (Wire::HashiCorp, Duration::from_secs(10));
    let config = Config { wire, hashicorp_protocol: 1, dead_node_reclaim_time: reclaim, ..Config::lan() };
    let mut bench = Bench::with(config.on_its_wire());
    let x = |incarnation, host| alive("x", NodeId::ANY_RUN, incarnation, host);
    bench.alive(x(5, 2)).unwrap();
    // While the holder is present, claims from elsewhere are reported and change nothing.
    assert_eq!(names(&bench.alive(x(9, 3)).unwrap()), ["conflict"]);
    bench.dead("x", NodeId::ANY_RUN, 5, "y").unwrap();
    assert!(names(&bench.alive(x(1, 2)).unwrap()).is_empty(), "where it was, it has to outbid its death");
    bench.wait(Duration::from_secs(5));
    assert_eq!(names(&bench.alive(x(1, 3)).unwrap()), ["conflict"]);
    bench.wait(Duration::from_secs(6));
    assert_eq!(names(&bench.alive(x(1, 3)).unwrap()), ["joined"]);
    // A rival of this node is reported as well: two nodes that outbid each other would never stop.
    let rival = bench.alive(alive("self", SELF_RUN, 9, 4)).unwrap();
    assert!(names(&rival) == ["conflict"] && !rival.refuted);
    // Port 0 stands for the reader's own.
    let mut old = alive("old", NodeId::ANY_RUN, 1, 5);
    old.addr.set_port(0);
    bench.alive(old).unwrap();
    assert_eq!(bench.table.members().get("old").unwrap().addr, addr(5));
}

#[test]
fn the_same_run_reclaims_its_name_elsewhere_only_after_the_reclaim_time() {
    // On a wire with instances, the known instance itself says where it is.
    let (wire, reclaim) = (Wire::HashiCorp, Duration::from_secs(10));
    let config = Config { wire, hashicorp_protocol: 1, dead_node_reclaim_time: reclaim, ..Config::lan() };
    let mut bench = Bench::with(config.on_its_wire());
    bench.alive(alive("x", RUN, 5, 2)).unwrap();
    bench.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 3)).unwrap()), ["conflict"]);
    bench.wait(Duration::from_secs(11));
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 3)).unwrap()), ["joined"]);
}

#[test]
fn member_whose_host_changes_its_address_moves_there() {
    let mut mover = Bench::new();
    let moved = mover.decide(|table, _, rng| table.relocate(addr(9).ip(), rng)).unwrap();
    assert_eq!(names(&moved), ["updated"]);
    let Some((_, Message::Alive(word))) = moved.broadcast else { panic!("{moved:?}") };
    assert_eq!((word.addr, word.incarnation, word.id.run()), (addr(9), 2, SELF_RUN));
    // An echo of its own old message does not move it back, nor does it refute that.
    assert_eq!(mover.alive(alive("self", SELF_RUN, 1, 1)).unwrap_err(), UpdateDropReason::Stale);
    mover.leave().unwrap();
    assert_eq!(mover.table.relocate(addr(1).ip(), &mut mover.rng).unwrap_err(), UpdateDropReason::Leaving);

    // Members for which it is alive, suspect or dead at the old address follow it.
    for (state, told) in [(A, "updated"), (S, "refuted"), (D, "joined")] {
        let mut bench = Bench::with_x();
        match state {
            S => drop(bench.suspect("x", RUN, 5, "a").unwrap()),
            D => drop(bench.dead("x", RUN, 5, "a").unwrap()),
            _ => {}
        }
        let effects = bench.alive(alive("x", RUN, 6, 99)).unwrap();
        assert_eq!(names(&effects)[0], told);
        let member = bench.table.members().get("x").unwrap();
        assert_eq!((member.state, member.addr), (A, addr(99)));
        assert_eq!(
            bench.alive(alive("x", RUN, 5, 2)).unwrap_err(),
            UpdateDropReason::Stale,
            "what it said before"
        );
    }
}

#[test]
fn member_that_flapped_is_back_at_once_at_another_address() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.alive(alive("x", RUN, 6, 2)).unwrap();
    bench.dead("x", RUN, 6, "a").unwrap();
    bench.alive(alive("x", RUN, 7, 2)).unwrap();
    assert_eq!(bench.state("x"), Some((MemberState::Dead, 6)), "on probation");
    assert_eq!(names(&bench.alive(alive("x", RUN, 8, 99)).unwrap()), ["joined"]);
    assert_eq!(bench.table.view().on_probation().len(), 0);
}

#[test]
fn dead_message_about_a_former_instance_repeats_the_present_one() {
    let mut bench = Bench::new();
    let effects = bench.dead("self", SELF_RUN + 1, 3, "a").unwrap();
    assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.id.run() == SELF_RUN));
    assert!(!effects.refuted);
    assert_eq!(bench.dead("self", SELF_RUN + 1, 3, "a").unwrap_err(), UpdateDropReason::OtherRun);
}

#[test]
fn the_gone_are_forgotten_after_their_time() {
    let hours = |n: u64| Duration::from_secs(3600 * n);
    let mut bench = Bench::with_x();
    bench.alive(alive("y", RUN, 1, 3)).unwrap();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.dead("y", RUN, 1, "y").unwrap();
    assert!(matches!(&bench.wait(hours(25))[..], [Change::Reaped(id)] if id.name() == "y"));
    assert!(matches!(&bench.wait(hours(48))[..], [Change::Reaped(id)] if id.name() == "x"));
    assert_eq!(bench.state("x"), None);
}

#[test]
fn a_member_that_came_back_is_not_forgotten() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(bench.wait(Duration::from_secs(100 * 3600)).is_empty());
}

#[test]
fn full_table_replaces_only_the_gone_member_that_would_be_forgotten_first() {
    let mut bench = Bench::with(Config { max_members: 3, ..believing() });
    bench.alive(alive("x", RUN, 1, 2)).unwrap();
    bench.alive(alive("y", RUN, 1, 3)).unwrap();
    assert_eq!(bench.alive(alive("z", RUN, 1, 4)).unwrap_err(), UpdateDropReason::TableFull);
    bench.dead("x", RUN, 1, "a").unwrap();
    assert_eq!(names(&bench.alive(alive("z", RUN, 1, 4)).unwrap()), ["reaped", "joined"]);
    assert_eq!(bench.table.members().len(), 3);
    bench.dead("y", RUN, 1, "a").unwrap();
    bench.wait(Duration::from_secs(60));
    bench.dead("z", RUN, 1, "z").unwrap();
    bench.alive(alive("w", RUN, 1, 5)).unwrap();
    assert_eq!((bench.state("y"), bench.state("z")), (Some((MemberState::Dead, 1)), None));
}

#[test]
fn a_newcomer_that_is_learned_is_taken_in_as_by_a_decision() {
    let (mut learner, mut judge) = (Bench::with_x(), Bench::with_x());
    judge.now = learner.now;
    let start = 1_797_890_077;
    let newcomer = Alive { tags: PackedTags::default().with_start(start), ..alive("new", RUN, 3, 9) };
    let (rev, member) = learner.table.learn(&newcomer, learner.now).unwrap();
    let effects = judge.alive(newcomer).unwrap();
    assert!(matches!(&effects.changes[..], [(number, Change::Joined(_))] if *number == rev), "{effects:?}");
    let seen = |bench: &Bench| {
        let (table, view) = (&bench.table, bench.table.view());
        let record =
            format!("{:?}", view.get("new").map(|member| Member { since: bench.now, ..(**member).clone() }));
        let digest_at = table.settled - bench.now;
        (
            record,
            view.rev(),
            table.version(),
            table.members().digest(),
            digest_at,
            view.oldest().map(|m| m.id.clone()),
        )
    };
    assert_eq!(seen(&learner), seen(&judge));
    assert_eq!(member.start(), start);
}

#[test]
fn learn_leaves_everything_but_newcomers_to_the_rules() {
    let mut bench = Bench::with(Config { max_members: 4, tombstone_retention: Duration::MAX, ..believing() });
    let new = || alive("new", RUN, 1, 9);
    bench.alive(alive("x", RUN, 1, 2)).unwrap();
    bench.alive(alive("x", RUN + 1, 1, 2)).unwrap();
    bench.alive(alive("y", RUN, 1, 3)).unwrap();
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
    let before = bench.table.version();
    assert!(other.iter().all(|m| bench.table.learn(m, bench.now).is_none()));
    assert_eq!(bench.table.version(), before);
    assert!(bench.table.learn(&new(), bench.now).is_some());
    assert!(bench.table.learn(&alive("one too many", RUN, 1, 10), bench.now).is_none());
}

#[test]
fn suspicions_restart_once_when_this_node_was_declared_dead() {
    let mut bench = Bench::with_x();
    let time = Bounds::new(&Config::lan(), 6).max;
    bench.suspect("x", RUN, 5, "self").unwrap();
    let almost = time - Duration::from_secs(1);
    assert!(bench.wait(almost).is_empty());
    bench.dead("self", SELF_RUN, 1, "a").unwrap();
    assert!(bench.wait(almost).is_empty(), "it has all the time again");
    bench.dead("self", SELF_RUN, 2, "a").unwrap();
    assert!(matches!(bench.wait(Duration::from_secs(2))[..], [Change::Dead { .. }]), "but only once");

    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "self").unwrap();
    assert!(bench.wait(almost).is_empty());
    bench.suspect("self", SELF_RUN, 1, "a").unwrap();
    let died = bench.wait(Duration::from_secs(2));
    assert!(matches!(died[..], [Change::Dead { .. }]), "a mere suspicion is no such sign: {died:?}");
}

#[test]
fn a_full_state_of_another_node_is_read_with_doubt() {
    let mut bench = Bench::with_x();
    for (name, run) in [("s", 1), ("d", 1), ("l", 1)] {
        bench.alive(alive(name, run, 1, 9)).unwrap();
    }
    assert_eq!(names(&bench.merge(alive("new", 1, 1, 8), A).unwrap()), ["joined"]);
    for (name, state) in [("s", S), ("d", D)] {
        assert!(bench.merge(alive(name, 1, 1, 9), state).unwrap().changes.is_empty(), "in doubt");
    }
    let accused: Vec<_> =
        second(&mut bench).into_iter().chain(second(&mut bench)).flat_map(|e| e.changes).collect();
    let [(_, Change::Suspected { why, .. }), _] = &accused[..] else { panic!("{accused:?}") };
    assert_eq!((&*why.by, why.evidence), ("self", Evidence::PushPull));
    assert_eq!(names(&bench.merge(alive("l", 1, 1, 9), L).unwrap()), ["left"]);
    assert_eq!(bench.merge(alive("unknown", 1, 1, 9), D).unwrap_err(), UpdateDropReason::Unknown);
}

/// The effects of one second of time.
fn second(bench: &mut Bench) -> Vec<Effects> {
    bench.now += Duration::from_secs(1);
    let mut all = Vec::new();
    while let Some(decision) = bench.table.on_time(bench.now, &mut bench.rng) {
        all.push(bench.table.apply(decision, bench.now));
    }
    all
}

#[test]
fn unconfirmed_death_is_sent_to_the_member_before_it_is_suspected() {
    let mut bench = Bench::with_x();
    bench.merge(alive("x", RUN, 7, 2), D).unwrap();
    assert_eq!(
        bench.merge(alive("x", RUN, 6, 2), D).unwrap_err(),
        UpdateDropReason::Stale,
        "it is in doubt already"
    );
    assert!(bench.table.due() <= bench.now + Duration::from_secs(1));
    let told = second(&mut bench);
    let [Effects { tell: Some((to, _, Message::Dead(word))), .. }] = &told[..] else { panic!("{told:?}") };
    assert_eq!((*to, word.incarnation, &*word.from), (addr(2), 7, "self"));
    assert_eq!(bench.state("x"), Some((A, 5)));
    let suspected = second(&mut bench);
    assert_eq!(names(&suspected[0]), ["suspected"]);
    assert_eq!(bench.state("x"), Some((S, 7)));
}

#[test]
fn unconfirmed_death_ends_with_an_alive_message_of_the_member() {
    let mut bench = Bench::with_x();
    bench.merge(alive("x", RUN, 5, 2), D).unwrap();
    assert_eq!(second(&mut bench).len(), 1, "told");
    bench.alive(alive("x", RUN, 6, 2)).unwrap();
    assert!(second(&mut bench).is_empty());
    assert_eq!(bench.state("x"), Some((A, 6)));
    // A far incarnation, another instance and this node itself are handled as usual.
    assert_eq!(
        bench.merge(alive("x", RUN, 7 + Config::lan().accusation_step(), 2), D).unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    assert_eq!(bench.merge(alive("x", 99, 9, 2), D).unwrap_err(), UpdateDropReason::OtherRun);
    assert!(bench.merge(alive("self", SELF_RUN, 1, 1), D).unwrap().refuted);
}

#[test]
fn suspects_get_the_time_back_in_which_this_node_did_not_run() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    bench.now += Duration::from_secs(600);
    assert!(bench.table.on_time(bench.now, &mut bench.rng).is_none(), "x could not reach a stopped node");
    assert_eq!(bench.state("x"), Some((S, 5)));
    assert_eq!(bench.wait(Duration::from_secs(25)).len(), 1);
}

#[test]
fn suspicion_begun_as_this_node_wakes_lasts_no_longer() {
    let mut bench = Bench::with_x();
    bench.suspect("other0", RUN, 1, "a").unwrap();
    bench.now += Duration::from_secs(600);
    // The accusation is handled before the table notices the pause.
    bench.suspect("x", RUN, 5, "a").unwrap();
    assert!(bench.table.on_time(bench.now, &mut bench.rng).is_none());
    assert_eq!(bench.wait(Duration::from_secs(25)).len(), 2);
}

#[test]
fn tombstone_outlasts_the_record_of_its_member() {
    let config = Config::lan();
    let (kept, covered) = (config.left_retention, config.tombstone_retention);
    let mut bench = Bench::with(config);
    bench.alive(alive("x", RUN, 5, 2)).unwrap();
    bench.dead("x", RUN, 5, "x").unwrap();
    bench.wait(kept + Duration::from_secs(1));
    assert_eq!(bench.state("x"), None);
    bench.wait(covered - Duration::from_secs(1));
    // If the member still runs, it learns that it counts as dead and at which incarnation, and can
    // come back above that.
    let told = bench.alive(alive("x", RUN, 4, 2)).unwrap();
    assert!(matches!(&told.tell, Some((_, RUN, Message::Dead(m))) if m.incarnation == 5), "{:?}", told.tell);
    assert_eq!((names(&told), bench.state("x")), (vec![], None));
    assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);
    bench.wait(Duration::from_secs(120));
    assert_eq!(names(&bench.alive(alive("x", RUN, 5, 2)).unwrap()), ["joined"]);
}

#[test]
fn leave_message_is_sent_once_and_nothing_after_it() {
    let mut bench = Bench::with_x();
    let effects = bench.leave().unwrap();
    assert_eq!(names(&effects), ["left"]);
    assert!(matches!(effects.broadcast, Some((_, Message::Dead(m))) if m.is_farewell()));
    assert_eq!(bench.leave().unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(bench.suspect("self", SELF_RUN, 1, "a").unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(bench.dead("self", SELF_RUN, 1, "a").unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(bench.alive(alive("self", SELF_RUN, 9, 1)).unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(bench.accuse(Evidence::Refused).unwrap_err(), UpdateDropReason::Leaving);
    assert_eq!(bench.update(b"late").unwrap_err(), UpdateDropReason::Leaving);
}

#[test]
fn the_state_that_users_see_is_the_state_that_is_held() {
    let mut bench = Bench::with_x();
    bench.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(bench.table.view().get("x").unwrap().state, S);
    let changes = bench.wait(Duration::from_secs(30));
    assert!(matches!(&changes[..], [Change::Dead { member, .. }] if member.state == D));
    assert_eq!(bench.table.view().get("x").unwrap().state, D);
}

#[test]
fn unsound_versions_never_enter_the_table() {
    let mut bench = Bench::new();
    for bytes in [[0, 0, 0, 0, 0, 0], [1, 0, 0, 0, 0, 0], [2, 1, 1, 0, 0, 0]] {
        let m = Alive { versions: Versions::from_bytes(bytes), ..alive("x", RUN, 1, 2) };
        assert_eq!(bench.alive(m).unwrap_err(), UpdateDropReason::Versions);
    }
    assert_eq!(bench.table.members().len(), 1);
}

#[test]
fn member_with_incompatible_versions_is_refused_alone() {
    let delegate_version = VersionRange { min: 1, max: 2, current: 2 };
    let mut bench = Bench::with(Config { delegate_version, ..Config::lan() });
    let speaks = |name: &str, delegate: [u8; 3]| {
        let [min, max, current] = delegate;
        Alive { versions: Versions::from_bytes([1, 1, 1, min, max, current]), ..alive(name, RUN, 1, 2) }
    };
    for delegate in [[0, 0, 0], [1, 1, 1], [3, 4, 3], [1, 3, 3]] {
        assert_eq!(
            bench.alive(speaks("x", delegate)).unwrap_err(),
            UpdateDropReason::Incompatible,
            "{delegate:?}"
        );
    }
    let later = Alive { versions: Versions::from_bytes([2, 3, 2, 1, 2, 2]), ..alive("x", RUN, 1, 2) };
    assert_eq!(bench.alive(later).unwrap_err(), UpdateDropReason::Incompatible);
    assert_eq!(names(&bench.alive(speaks("y", [2, 5, 2])).unwrap()), ["joined"]);
    assert_eq!((bench.state("x"), bench.state("y")), (None, Some((A, 1))));
}

#[test]
fn an_address_outside_the_list_never_enters_the_table() {
    let cidrs_allowed = Some(vec!["10.0.0.0/30".parse().unwrap()]);
    let mut bench = Bench::with(Config { cidrs_allowed, ..Config::lan() });
    assert_eq!(bench.alive(alive("x", RUN, 1, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(names(&bench.alive(alive("x", RUN, 1, 2)).unwrap()), ["joined"]);
    // No member moves to a forbidden address either, and a rival there is not even a conflict.
    assert_eq!(bench.alive(alive("x", RUN + 1, 2, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(bench.alive(alive("self", RUN, 9, 4)).unwrap_err(), UpdateDropReason::NotAllowed);
    assert_eq!(bench.state("x"), Some((A, 1)));
    assert_eq!(bench.merge(alive("y", RUN, 1, 4), A).unwrap_err(), UpdateDropReason::NotAllowed);
}

#[test]
fn node_with_an_empty_allow_list_still_has_itself() {
    let mut bench = Bench::with(Config { cidrs_allowed: Some(Vec::new()), ..Config::lan() });
    assert_eq!(bench.alive(alive("x", RUN, 1, 2)).unwrap_err(), UpdateDropReason::NotAllowed);
    let effects = bench.alive(alive("self", SELF_RUN, 5, 1)).unwrap();
    assert!(effects.refuted, "it still hears of itself");
    assert_eq!(bench.table.local().incarnation, 6);
}

#[test]
fn incarnation_zero_leaves_no_ghost() {
    let mut bench = Bench::new();
    assert_eq!(bench.alive(alive("x", RUN, 0, 2)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.state("x"), None);
}

#[test]
fn the_two_forms_of_an_address_are_no_conflict() {
    let mut bench = Bench::with_x();
    let mut m = alive("x", RUN, 6, 2);
    m.addr = "[::ffff:10.0.0.2]:7946".parse().unwrap();
    let effects = bench.alive(m).unwrap();
    assert!(effects.changes.is_empty());
    assert_eq!(bench.table.members().get("x").unwrap().addr, addr(2));
}

#[test]
fn a_refutation_is_queued_under_the_name_and_never_wraps() {
    let mut bench = Bench::new();
    let effects = bench.suspect("self", SELF_RUN, 1, "a").unwrap();
    assert_eq!(&*effects.broadcast.unwrap().0, "self");
    let step = Config::lan().accusation_step();
    for _ in 0..=u32::MAX / step {
        assert_eq!(bench.table.local().id.run(), SELF_RUN);
        let accused = bench.table.local().incarnation.saturating_add(step);
        bench.suspect("self", SELF_RUN, accused, "a").unwrap();
    }
    assert_ne!(bench.table.local().id.run(), SELF_RUN, "at the end of the numbers it is another run");
    assert_eq!(bench.table.local().incarnation, 1);
}

#[test]
fn an_update_outbids_an_accusation_that_comes_between() {
    let mut bench = Bench::new();
    bench.update(b"one").unwrap();
    bench.suspect("self", SELF_RUN, 2, "a").unwrap();
    let effects = bench.update(b"two").unwrap();
    let Some((_, Message::Alive(m))) = effects.broadcast else { panic!() };
    assert_eq!((m.incarnation, &m.meta[..]), (4, &b"two"[..]));
}

#[test]
fn a_node_that_left_still_knows_itself_and_answers_errors() {
    let mut bench = Bench::new();
    bench.leave().unwrap();
    bench.wait(Duration::from_secs(100 * 3600));
    assert_eq!(bench.table.local().state, L);
    assert!(bench.table.view().get("self").is_some());
    assert_eq!(bench.update(b"x").unwrap_err(), UpdateDropReason::Leaving);
}

#[test]
fn old_news_from_an_old_address_does_not_revive_one_that_left() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "x").unwrap();
    assert_eq!(bench.alive(alive("x", RUN, 4, 99)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.state("x"), Some((L, 5)));
}

#[test]
fn a_forgotten_member_does_not_return_by_old_news() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.wait(Duration::from_secs(73 * 3600));
    assert_eq!(bench.state("x"), None);
    let told = bench.alive(alive("x", RUN, 5, 2)).unwrap();
    assert!(
        names(&told).is_empty() && matches!(&told.tell, Some((_, RUN, Message::Dead(_)))),
        "{:?}",
        told.tell
    );
    assert_eq!(bench.state("x"), None);
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 2)).unwrap()), ["joined"], "it refutes");
}

#[test]
fn an_incarnation_far_above_the_known_one_is_refused() {
    let mut bench = Bench::with_x();
    for far in [u32::MAX, 5 + Config::lan().max_incarnation_step + 1] {
        assert_eq!(bench.suspect("x", RUN, far, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(bench.dead("x", RUN, far, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(bench.alive(alive("x", RUN, far, 2)).unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(bench.suspect("self", SELF_RUN, far, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
        assert_eq!(
            bench.alive(alive("self", SELF_RUN, far, 1)).unwrap_err(),
            UpdateDropReason::IncarnationStep
        );
    }
    assert_eq!((bench.state("x"), bench.table.local().incarnation), (Some((A, 5)), 1));
    for far in [u32::MAX, MAX_FIRST_INCARNATION + 1] {
        assert_eq!(bench.alive(alive("new", RUN, far, 3)).unwrap_err(), UpdateDropReason::IncarnationStep);
    }
}

#[test]
fn forgotten_member_with_a_mapped_address_is_answered_over_ipv4() {
    let config = Config { wire: Wire::HashiCorp, hashicorp_protocol: 1, ..believing() };
    let mut bench = Bench::with(config.on_its_wire());
    bench.alive(alive("x", NodeId::ANY_RUN, 5, 2)).unwrap();
    bench.dead("x", NodeId::ANY_RUN, 5, "a").unwrap();
    bench.wait(Duration::from_secs(73 * 3600));
    let mut word = alive("x", NodeId::ANY_RUN, 1, 2);
    let (addr, IpAddr::V4(ip)) = (word.addr, word.addr.ip()) else { panic!("an IPv4 address") };
    word.addr.set_ip(ip.to_ipv6_mapped().into());
    let told = bench.alive(word).unwrap();
    assert!(matches!(&told.tell, Some((to, _, Message::Dead(_))) if *to == addr), "{:?}", told.tell);
}

#[test]
fn refutation_is_believed_by_nodes_that_missed_the_accusation() {
    let (mut accused, mut other) = (Bench::new(), Bench::new());
    let own = accused.table.local().incarnation;
    other.alive(alive("x", RUN, own, 2)).unwrap();
    let highest = own + Config::lan().accusation_step();
    assert_eq!(
        accused.suspect("self", SELF_RUN, highest + 1, "a").unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    accused.suspect("self", SELF_RUN, highest, "a").unwrap();
    let answer = accused.table.local().incarnation;
    assert!(answer > highest && answer <= MAX_FIRST_INCARNATION, "{answer}");
    other.alive(alive("x", RUN, answer, 2)).unwrap();
    assert_eq!(other.state("x"), Some((A, answer)));
}

#[test]
fn the_highest_step_of_an_incarnation_is_a_setting() {
    let mut bench = Bench::with(Config { max_incarnation_step: 100_000, ..Config::lan() });
    bench.alive(alive("x", RUN, 500_000, 2)).expect("a newcomer may have had a long life");
    assert_eq!(bench.suspect("x", RUN, 550_001, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(bench.dead("x", RUN, 550_001, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(bench.alive(alive("x", RUN, 600_001, 2)).unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(bench.suspect("self", SELF_RUN, 50_002, "a").unwrap_err(), UpdateDropReason::IncarnationStep);
    assert_eq!(
        bench.alive(alive("self", SELF_RUN, 100_002, 1)).unwrap_err(),
        UpdateDropReason::IncarnationStep
    );
    assert!(bench.suspect("self", SELF_RUN, 50_001, "a").is_ok());
    assert_eq!(bench.table.local().incarnation, 50_002);
    assert!(bench.alive(alive("x", RUN, 600_000, 2)).is_ok());
}

#[test]
fn evidence_of_a_higher_incarnation_closes_the_gap_for_older_news() {
    // The member is dead at 5. Others have seen it alive, and accused, up to 8: an update of 7 must
    // not revive it.
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    assert!(bench.dead("x", RUN, 8, "b").unwrap().changes.is_empty());
    assert_eq!(bench.state("x"), Some((D, 8)));
    assert!(bench.alive(alive("x", RUN, 7, 2)).is_ok_and(|effects| effects.changes.is_empty()));
    assert_eq!(bench.state("x"), Some((D, 8)));
    // The same holds for a suspect.
    bench.alive(alive("y", RUN, 1, 3)).unwrap();
    bench.suspect("y", RUN, 1, "a").unwrap();
    bench.suspect("y", RUN, 4, "a").unwrap();
    assert_eq!(bench.state("y"), Some((S, 4)));
}

#[test]
fn a_decision_that_is_not_applied_changes_nothing() {
    let mut bench = Bench::with_x();
    let (rev, version) = (bench.table.view().rev(), bench.table.version());
    let _ =
        bench.table.dead(&Dead::farewell(bench.table.members().get("x").unwrap()), bench.now, &mut bench.rng);
    let _ = bench.table.leave(bench.now);
    assert_eq!((bench.table.view().rev(), bench.table.version()), (rev, version));
    assert_eq!(bench.state("x"), Some((A, 5)));
}

/// An operator's command that `x` has left, as it comes over the wire.
fn word(incarnation: u32) -> Dead {
    Dead::by(&"operator".into(), &NodeId::new("x", RUN), incarnation, Evidence::ForceLeave)
}

#[test]
fn an_operator_declares_only_the_dead_to_have_left() {
    let mut bench = Bench::with_x();
    assert_eq!(bench.force_leave("nobody").unwrap_err(), ForceLeaveError::Unknown);
    assert_eq!(bench.force_leave("x").unwrap_err(), ForceLeaveError::StillAlive);
    assert_eq!(bench.force_leave("self").unwrap_err(), ForceLeaveError::StillAlive);
    bench.suspect("x", RUN, 5, "a").unwrap();
    assert_eq!(bench.force_leave("x").unwrap_err(), ForceLeaveError::StillAlive, "it may still refute");
    bench.dead("x", RUN, 5, "a").unwrap();
    let effects = bench.force_leave("x").unwrap();
    let [(_, Change::Left { member, why })] = &effects.changes[..] else { panic!("{effects:?}") };
    assert_eq!((member.state, &*why.by, why.evidence), (L, "self", Evidence::ForceLeave));
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if m.is_left() && !m.is_farewell()));
    // A second command only broadcasts the message again.
    let again = bench.force_leave("x").unwrap();
    assert!(again.changes.is_empty() && again.broadcast.is_some());
    assert_eq!(bench.state("x"), Some((L, 5)));
    bench.leave().unwrap();
    assert_eq!(bench.force_leave("x").unwrap_err(), ForceLeaveError::Leaving);
    assert_eq!(bench.force_leave("self").unwrap_err(), ForceLeaveError::Leaving);
}

#[test]
fn left_wins_over_dead_at_the_same_incarnation_in_either_order() {
    let farewell = Dead { from: "x".into(), by: "x".into(), evidence: Evidence::Announced, ..word(5) };
    for how in 0..3 {
        for left_first in [true, false] {
            let mut bench = Bench::with_x();
            if !left_first {
                bench.dead("x", RUN, 5, "a").unwrap();
            }
            let effects = match how {
                0 => bench.dead_message(&word(5)),
                1 => bench.dead_message(&farewell),
                _ => bench.merge(alive("x", RUN, 5, 2), L),
            }
            .unwrap();
            assert_eq!(names(&effects), ["left"]);
            assert!(
                matches!(effects.broadcast, Some((_, Message::Dead(m))) if m.is_left()),
                "it is passed on"
            );
            if left_first {
                assert_eq!(bench.dead("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::Stale);
                assert_eq!(bench.merge(alive("x", RUN, 5, 2), D).unwrap_err(), UpdateDropReason::Stale);
            }
            assert_eq!(bench.state("x"), Some((L, 5)), "{how}");
        }
    }
}

#[test]
fn forced_leave_counts_only_at_the_incarnation_that_it_names() {
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.alive(alive("x", RUN, 6, 2)).unwrap();
    assert_eq!(bench.dead_message(&word(5)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.state("x"), Some((A, 6)));
    // About this node itself it is an accusation like any other.
    let me = Dead { id: NodeId::new("self", SELF_RUN), ..word(1) };
    assert!(bench.dead_message(&me).unwrap().refuted);
}

#[test]
fn member_forced_to_leave_returns_higher_or_as_another_instance() {
    for back in [alive("x", RUN, 6, 2), alive("x", RUN + 1, 1, 99)] {
        let mut bench = Bench::with_x();
        bench.dead("x", RUN, 5, "a").unwrap();
        bench.force_leave("x").unwrap();
        let told = bench.alive(alive("x", RUN, 5, 2)).unwrap();
        assert!(matches!(told.tell, Some((to, _, Message::Dead(_))) if to == addr(2)));
        assert_eq!(names(&bench.alive(back).unwrap()), ["joined"]);
    }
}

#[test]
fn member_forced_to_leave_is_forgotten_after_the_left_retention() {
    let hours = |n: u64| Duration::from_secs(3600 * n);
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    bench.wait(hours(60));
    bench.force_leave("x").unwrap();
    assert!(bench.wait(hours(23)).is_empty(), "it was dead for 72 hours meanwhile");
    assert!(matches!(&bench.wait(hours(2))[..], [Change::Reaped(_)]));
}

#[test]
fn rejoin_makes_another_instance_with_the_same_metadata() {
    let mut bench = Bench::with_x();
    assert_eq!(bench.rejoin().unwrap_err(), UpdateDropReason::Stale, "it has not left");
    bench.update(b"meta").unwrap();
    bench.leave().unwrap();
    let effects = bench.rejoin().unwrap();
    assert_eq!(names(&effects), ["joined"]);
    let local = bench.table.local().clone();
    assert_ne!(local.id.run(), SELF_RUN);
    assert_eq!((local.state, local.incarnation, &local.meta[..]), (A, 3, &b"meta"[..]));
    assert!(matches!(effects.broadcast, Some((_, Message::Alive(m))) if m.id == local.id));
    assert_eq!(bench.table.members().present(), bench.table.members().len());

    // Late messages about the old instance do not concern it, apart from a reminder.
    assert_eq!(bench.suspect("self", SELF_RUN, 9, "x").unwrap_err(), UpdateDropReason::OtherRun);
    assert!(!bench.dead("self", SELF_RUN, 2, "self").unwrap().refuted);
    assert_eq!(bench.alive(alive("self", SELF_RUN, 2, 1)).unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.table.local().id, local.id);
    // Messages about the new one do.
    assert!(bench.suspect("self", local.id.run(), 3, "a").unwrap().refuted);
    assert!(bench.update(b"new").is_ok());
    assert!(bench.leave().is_ok() && bench.rejoin().is_ok());
}

#[test]
fn instance_that_rejoins_replaces_the_old_one_everywhere() {
    for heard in [true, false] {
        let mut bench = Bench::with_x();
        if heard {
            bench.dead("x", RUN, 5, "x").unwrap();
        }
        let effects = bench.alive(alive("x", RUN + 1, 6, 2)).unwrap();
        assert_eq!(names(&effects).last(), Some(&"joined"));
        assert_eq!(bench.dead("x", RUN, 5, "x").unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(bench.merge(alive("x", RUN, 5, 2), L).unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(bench.suspect("x", RUN, 5, "a").unwrap_err(), UpdateDropReason::OtherRun);
        assert_eq!(bench.alive(alive("x", RUN, 5, 2)).unwrap_err(), UpdateDropReason::Tombstone);
        assert_eq!(bench.table.members().get("x").unwrap().id.run(), RUN + 1);
    }
}

/// Accuses `x` with full evidence, by the member `other{by}`.
fn accuse_x(bench: &mut Bench, incarnation: u32, by: usize) -> Outcome {
    let from = format!("other{by}").into();
    let m = Suspect { id: NodeId::new("x", RUN), incarnation, from, evidence: FULL };
    bench.decide(|table, now, rng| table.suspect(&m, now, rng))
}

#[test]
fn member_that_dies_again_soon_is_on_probation() {
    let secs = Duration::from_secs;
    let mut bench = Bench::with_x();
    bench.dead("x", RUN, 5, "a").unwrap();
    assert_eq!(names(&bench.alive(alive("x", RUN, 6, 2)).unwrap()), ["joined"], "once is nothing");
    bench.wait(secs(299));
    bench.dead("x", RUN, 6, "a").unwrap();
    // Its alive message is broadcast, and it is probed.
    let effects = bench.alive(alive("x", RUN, 7, 2)).unwrap();
    assert!(effects.changes.is_empty() && effects.watched.as_deref() == Some("x"));
    assert!(matches!(&effects.broadcast, Some((_, Message::Alive(m))) if m.incarnation == 7));
    assert_eq!((bench.state("x"), bench.table.view().is_on_probation("x")), (Some((D, 6)), true));
    assert_eq!(bench.alive(alive("x", RUN, 7, 2)).unwrap_err(), UpdateDropReason::Stale);
    // A well-founded accusation prolongs the probation, and is broadcast once in a while; a weak
    // one does nothing.
    assert!(bench.wait(secs(29)).is_empty());
    assert!(accuse_x(&mut bench, 7, 1).unwrap().broadcast.is_some());
    assert!(accuse_x(&mut bench, 7, 2).unwrap().broadcast.is_none());
    assert!(bench.wait(secs(15)).is_empty());
    assert_eq!(accuse_x(&mut bench, 6, 3).unwrap_err(), UpdateDropReason::Stale, "it has refuted that");
    assert_eq!(bench.suspect("x", RUN, 7, "b").unwrap_err(), UpdateDropReason::Stale);
    assert_eq!(bench.alive(alive("x", RUN, 8, 2)).unwrap().watched, None);
    assert_eq!(bench.state("x").unwrap().0, D);
    // Then the probation is over.
    let changes = bench.wait(secs(30));
    assert!(matches!(&changes[..], [Change::Joined(m)] if m.incarnation == 8), "{changes:?}");
    assert!(!bench.table.view().is_on_probation("x"));
    // The relapse is forgotten in the end.
    bench.wait(secs(301));
    bench.dead("x", RUN, 8, "a").unwrap();
    assert_eq!(names(&bench.alive(alive("x", RUN, 9, 2)).unwrap()), ["joined"]);
    // It does not count against another instance.
    bench.dead("x", RUN, 9, "a").unwrap();
    assert_eq!(names(&bench.alive(alive("x", RUN + 1, 1, 2)).unwrap()), ["joined"]);
}

#[test]
fn probation_ends_when_the_member_is_replaced_leaves_or_dies() {
    let on_probation = || {
        let mut bench = Bench::with_x();
        for incarnation in [5, 6] {
            bench.dead("x", RUN, incarnation, "a").unwrap();
            bench.alive(alive("x", RUN, incarnation + 1, 2)).unwrap();
        }
        assert!(bench.table.view().is_on_probation("x"));
        bench
    };
    // The probation ends when another instance takes the name, when an operator declares the member
    // to have left, or when it leaves.
    let mut bench = on_probation();
    assert_eq!(names(&bench.alive(alive("x", RUN + 1, 1, 2)).unwrap()), ["joined"]);
    assert!(bench.wait(Duration::from_secs(100)).is_empty());
    let mut bench = on_probation();
    bench.force_leave("x").unwrap();
    assert!(bench.wait(Duration::from_secs(100)).is_empty());
    let mut bench = on_probation();
    bench.dead("x", RUN, 7, "x").unwrap();
    assert!(bench.wait(Duration::from_secs(100)).is_empty());
    assert_eq!(bench.state("x"), Some((L, 7)));
    // It ends with a verdict on its last alive message, too, and the member has to send another one.
    let mut bench = on_probation();
    bench.dead("x", RUN, 7, "a").unwrap();
    assert!(!bench.table.view().is_on_probation("x") && bench.wait(Duration::from_secs(100)).is_empty());
    bench.alive(alive("x", RUN, 8, 2)).unwrap();
    assert_eq!(bench.wait(Duration::from_secs(31)).len(), 1);
    // There is no probation where too few members could accuse it, or if it is switched off.
    for (others, config) in [(1, believing()), (4, Config { flap_probation: Duration::ZERO, ..believing() })]
    {
        let mut bench = Bench::with(config);
        for i in 0..others {
            bench.alive(alive(&format!("other{i}"), RUN, 1, 50 + i)).unwrap();
        }
        bench.alive(alive("x", RUN, 1, 2)).unwrap();
        for incarnation in 1..5 {
            bench.dead("x", RUN, incarnation, "a").unwrap();
            assert_eq!(names(&bench.alive(alive("x", RUN, incarnation + 1, 2)).unwrap()), ["joined"]);
        }
    }
}

#[test]
fn probation_is_suspended_when_many_members_flap_at_once() {
    let mut bench = Bench::with_x();
    for incarnation in [1, 2] {
        for i in 0..3 {
            bench.dead(&format!("other{i}"), RUN, incarnation, "a").unwrap();
        }
        for i in 0..3 {
            let back = alive(&format!("other{i}"), RUN, incarnation + 1, 50 + i);
            assert_eq!(names(&bench.alive(back).unwrap()), ["joined"]);
        }
    }
}

#[test]
fn member_accused_again_and_again_is_dead_and_on_probation() {
    let mut bench = Bench::with_x();
    let limit = bench.table.config().flap_limit;
    for n in 0..limit {
        assert_eq!(names(&accuse_x(&mut bench, 5 + n, n as usize % 4).unwrap()), ["suspected"]);
        bench.wait(Duration::from_secs(2));
        assert_eq!(names(&bench.alive(alive("x", RUN, 6 + n, 2)).unwrap()), ["refuted"]);
    }
    // An accusation without full evidence is handled as usual.
    assert_eq!(names(&bench.suspect("x", RUN, 5 + limit, "a").unwrap()), ["suspected"]);
    bench.alive(alive("x", RUN, 6 + limit, 2)).unwrap();
    let effects = accuse_x(&mut bench, 6 + limit, 1).unwrap();
    assert_eq!(names(&effects), ["dead"]);
    assert!(matches!(&effects.broadcast, Some((_, Message::Dead(m))) if *m.by == *"other1"));
    assert_eq!(bench.alive(alive("x", RUN, 7 + limit, 2)).unwrap().watched.as_deref(), Some("x"));
    // Members that are accused now and then, or as often as all others, are not.
    let mut bench = Bench::with_x();
    for n in 0..3 * limit {
        assert_eq!(names(&accuse_x(&mut bench, 5 + n, n as usize % 4).unwrap()), ["suspected"]);
        bench.wait(Duration::from_secs(9));
        assert_eq!(names(&bench.alive(alive("x", RUN, 6 + n, 2)).unwrap()), ["refuted"]);
    }
    let mut bench = Bench::with_x();
    for n in 0..2 * limit {
        for (name, first, host) in [("x", 5, 2), ("other0", 1, 50), ("other1", 1, 51), ("other2", 1, 52)] {
            let (id, incarnation) = (NodeId::new(name, RUN), first + n);
            let m = Suspect { id, incarnation, from: "other3".into(), evidence: FULL };
            let suspected = bench.decide(|table, now, rng| table.suspect(&m, now, rng));
            assert_eq!(names(&suspected.unwrap()), ["suspected"]);
            bench.alive(alive(name, RUN, incarnation + 1, host)).unwrap();
        }
        bench.wait(Duration::from_secs(2));
    }
}

#[test]
fn accusations_by_members_that_are_gone_count_nothing() {
    let mut bench = Bench::with_x();
    bench.dead("other1", RUN, 1, "a").unwrap();
    assert_eq!(accuse_x(&mut bench, 5, 1).unwrap_err(), UpdateDropReason::Accuser);
    accuse_x(&mut bench, 5, 2).unwrap();
    assert_eq!(accuse_x(&mut bench, 5, 1).unwrap_err(), UpdateDropReason::Accuser);
    assert!(accuse_x(&mut bench, 5, 3).unwrap().confirmed.is_some());
    let mut bench = Bench::with_x_and(Config { weigh_accusers: false, ..believing() });
    bench.dead("other1", RUN, 1, "a").unwrap();
    assert_eq!(names(&accuse_x(&mut bench, 5, 1).unwrap()), ["suspected"]);
}

#[test]
fn accusation_without_any_nack_is_not_broadcast() {
    let deaf = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 0, healthy: true };
    let mut bench = Bench::with_x();
    let effects = bench.accuse(deaf).unwrap();
    assert_eq!((names(&effects), effects.broadcast.is_none()), (vec!["suspected"], true));
    // The accused still gets the accusation: it may be able to answer by now.
    let (to, run, told) = effects.tell.expect("somebody is told");
    assert_eq!((to, run), (addr(2), RUN));
    assert!(matches!(told, Message::Suspect(Suspect { incarnation: 5, .. })), "{told:?}");
    // That message may be lost, and is repeated.
    let (start, mut told) = (bench.now, Vec::new());
    let effects = loop {
        let effects = bench.next_due();
        let Some((to, _, word)) = &effects.tell else { break effects };
        assert!(*to == addr(2) && matches!(word, Message::Suspect(Suspect { incarnation: 5, .. })));
        told.push((bench.now - start).as_secs());
    };
    assert_eq!(told, [1, 2, 4, 8, 16, 20, 22, 23]);
    // The verdict is not broadcast either.
    assert_eq!((names(&effects), effects.broadcast.is_none()), (vec!["dead"], true));
    // If nacks come too late, or accusers are not weighed, missing nacks prove nothing.
    for config in
        [Config { early_nacks: false, ..believing() }, Config { weigh_accusers: false, ..believing() }]
    {
        assert!(Bench::with_x_and(config).accuse(deaf).unwrap().broadcast.is_some());
    }
    // One nack is enough, and so is one other accuser.
    let heard = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 1, healthy: true };
    assert!(Bench::with_x().accuse(heard).unwrap().broadcast.is_some());
    let mut bench = Bench::with_x();
    bench.accuse(deaf).unwrap();
    accuse_x(&mut bench, 5, 1).unwrap();
    assert!(bench.next_due().broadcast.is_some());
}

/// The seconds, within ten, at which `x` is sent the accusation.
fn told(bench: &mut Bench) -> Vec<u64> {
    let start = bench.now;
    let mut told = Vec::new();
    while bench.table.due() < start + Duration::from_secs(10) {
        bench.now = bench.table.due().max(bench.now);
        while let Some(decision) = bench.table.on_time(bench.now, &mut bench.rng) {
            let effects = bench.table.apply(decision, bench.now);
            assert!(matches!(effects.tell, Some((_, _, Message::Suspect(_)))), "{effects:?}");
            told.push((bench.now - start).as_secs());
        }
    }
    bench.now = start + Duration::from_secs(10);
    told
}

#[test]
fn suspect_is_reminded_by_its_accuser_until_others_accuse_it() {
    let suspected = || {
        let mut bench = Bench::with_x();
        bench.suspect("x", RUN, 5, "self").unwrap();
        bench
    };
    assert_eq!(told(&mut suspected()), [1, 2, 4, 8]);
    let mut bench = suspected();
    bench.accuse(Evidence::Refused).unwrap();
    assert_eq!(told(&mut bench), [1, 2, 4, 8], "it has more evidence, and is alone all the same");
    // After this node was out of reach, the reminders start again.
    bench.dead("self", SELF_RUN, 1, "other1").unwrap();
    assert_eq!(told(&mut bench)[0], 1);
    let mut bench = suspected();
    accuse_x(&mut bench, 5, 1).unwrap();
    assert!(told(&mut bench).is_empty());
    let mut bench = suspected();
    bench.leave().unwrap();
    assert!(told(&mut bench).is_empty());
    let mut bench = Bench::with_x();
    accuse_x(&mut bench, 5, 1).unwrap();
    assert!(told(&mut bench).is_empty(), "it is another one's accusation");
}

/// The reminders up to the first death, each with its second, and then the death. Timers are
/// a little late, as in a node.
fn until_a_death(bench: &mut Bench) -> Vec<(u64, String)> {
    let (start, mut seen) = (bench.now, Vec::new());
    loop {
        bench.now = bench.table.due() + Duration::from_millis(1);
        while let Some(decision) = bench.table.on_time(bench.now, &mut bench.rng) {
            let effects = bench.table.apply(decision, bench.now);
            let what = match &effects.tell {
                Some((_, _, Message::Suspect(m))) if m.incarnation == 4 => "question".to_owned(),
                Some((_, _, Message::Suspect(m))) => m.id.name().to_owned(),
                _ => names(&effects).concat(),
            };
            let over = effects.tell.is_none();
            seen.push(((bench.now - start).as_secs(), what));
            if over {
                return seen;
            }
        }
    }
}

#[test]
fn suspect_of_others_is_reminded_shortly_before_its_deadline() {
    let what =
        |seen: &[(u64, &str)]| seen.iter().map(|(at, what)| (*at, what.to_string())).collect::<Vec<_>>();
    let config = Config { early_verdicts: false, ..Config::lan() };
    let mut bench = Bench::with_x_and(config.clone());
    accuse_x(&mut bench, 5, 1).unwrap();
    assert_eq!(until_a_death(&mut bench), what(&[(22, "x"), (23, "x"), (23, "x"), (23, "x"), (24, "dead")]));
    // Reminders depend on the deadline, which confirmations bring forward.
    let mut bench = Bench::with_x_and(config.clone());
    for by in ["other0", "other1", "other2"] {
        bench.suspect("x", RUN, 5, by).unwrap();
    }
    assert_eq!(until_a_death(&mut bench), what(&[(2, "x"), (3, "x"), (3, "x"), (3, "x"), (4, "dead")]));
    // This also holds for late confirmations, and after this node's own accusation.
    let mut bench = Bench::with_x_and(config.clone());
    bench.suspect("x", RUN, 5, "self").unwrap();
    bench.wait(Duration::from_millis(3500));
    for by in 0..2 {
        accuse_x(&mut bench, 5, by).unwrap();
    }
    assert_eq!(until_a_death(&mut bench), what(&[(0, "x"), (0, "x"), (0, "x"), (0, "dead")]));
    // Another node's verdict brings all of its accusers at once.
    let mut bench = Bench::with_x_and(config.clone());
    let (id, from) = (NodeId::new("x", RUN), "other0".into());
    let (by, confirmed_by) = ("other1".into(), vec!["other2".into(), "other3".into()]);
    let m = Dead { id, incarnation: 5, from, by, confirmed_by, evidence: Evidence::Hearsay };
    bench.dead_message(&m).unwrap();
    assert_eq!(until_a_death(&mut bench), what(&[(2, "x"), (3, "x"), (3, "x"), (3, "x"), (4, "dead")]));
    // If enough accusers have full evidence, hardly any node reaches the suspect, and it is only
    // asked whether it has refuted.
    let mut bench = Bench::with_x_and(config.clone());
    for by in 0..3 {
        accuse_x(&mut bench, 5, by).unwrap();
    }
    let asked = [(2, "question"), (3, "question"), (3, "question"), (3, "question"), (4, "dead")];
    assert_eq!(until_a_death(&mut bench), what(&asked));
    // If there are too many suspects, the network is at fault, and none is reminded.
    let mut bench = Bench::with_x_and(config);
    for i in 0..=suspicions::MAX_REMINDED {
        let name = format!("y{i}");
        bench.alive(alive(&name, RUN, 1, 100)).unwrap();
        bench.suspect(&name, RUN, 1, "other1").unwrap();
    }
    assert_eq!(until_a_death(&mut bench).len(), 1);
}

#[test]
fn accusation_of_a_higher_incarnation_starts_a_new_suspicion() {
    let secs = Duration::from_secs;
    let mut bench = Bench::with_x_and(Config { own_verdicts: true, ..believing() });
    accuse_x(&mut bench, 5, 1).unwrap();
    assert!(bench.wait(secs(23)).is_empty());
    assert_eq!(names(&accuse_x(&mut bench, 6, 2).unwrap()), ["suspected"]);
    assert!(bench.wait(secs(23)).is_empty(), "one accuser, and all the time that this leaves");
    assert!(matches!(&bench.wait(secs(1))[..], [Change::Dead { why, .. }] if *why.by == *"other2"));
    // Another node's verdict brings its accusers, and the timeout still starts again.
    let mut bench = Bench::with_x_and(Config { own_verdicts: true, ..believing() });
    accuse_x(&mut bench, 5, 1).unwrap();
    assert!(bench.wait(secs(23)).is_empty());
    assert_eq!(names(&bench.dead("x", RUN, 6, "other2").unwrap()), ["suspected"]);
    assert!(bench.wait(secs(3)).is_empty());
    // Accusers that are gone themselves count nothing, and the others do.
    let mut bench = Bench::with_x_and(Config { own_verdicts: true, ..believing() });
    assert_eq!(names(&bench.dead("other0", RUN, 1, "other0").unwrap()), ["left"]);
    let (id, from, by) = (NodeId::new("x", RUN), "other3".into(), "other0".into());
    let (confirmed_by, evidence) = (vec!["other1".into()], Evidence::Refused);
    bench.dead_message(&Dead { id, incarnation: 5, from, by, confirmed_by, evidence }).unwrap();
    assert!(bench.wait(secs(23)).is_empty(), "one accuser");
    let [Change::Dead { why, .. }] = &bench.wait(secs(1))[..] else { panic!("it is dead") };
    assert_eq!((&*why.by, &why.confirmed_by[..]), ("other1", &[][..]));
}

#[test]
fn an_echo_of_what_is_known_is_found_stale_by_the_rules_too() {
    type Turn = fn(&mut Bench);
    let turns: [Turn; 4] = [
        |_| {},
        |bench| drop(bench.suspect("x", RUN, 5, "other1").unwrap()),
        |bench| drop(bench.dead("x", RUN, 5, "other1").unwrap()),
        |bench| drop(bench.dead("x", RUN, 5, "x").unwrap()),
    ];
    let mut echoes = 0;
    for (turn, name, run) in turns.iter().flat_map(|turn| {
        [("x", RUN), ("x", RUN + 1), ("stranger", RUN), ("self", SELF_RUN)].map(|(n, r)| (turn, n, r))
    }) {
        for (incarnation, host, newer) in [0, 1, 4, 5, 6]
            .into_iter()
            .flat_map(|i| [1, 2, 3].map(|h| (i, h)))
            .flat_map(|(i, h)| [(i, h, false), (i, h, true)])
        {
            let mut bench = Bench::with_x();
            turn(&mut bench);
            let mut news = alive(name, run, incarnation, host);
            if newer {
                news.versions.delegate = VersionRange { min: 3, max: 4, current: 3 };
            }
            if bench.table.view().is_echo(&news) {
                echoes += 1;
                assert_eq!(bench.alive(news.clone()).err(), Some(UpdateDropReason::Stale), "{news:?}");
            }
        }
    }
    assert_eq!(echoes, 4, "of the member that is alive, in the four incarnations up to its own");
}
