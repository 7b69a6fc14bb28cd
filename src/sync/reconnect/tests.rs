//! Tests the choice of reconnection targets, and the list of seeds.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::*;
use crate::membership::{MemberMap, Name, NodeId};

const INTERVAL: Duration = Duration::from_secs(5);

fn addr(index: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, (index / 250) as u8, (index % 250) as u8 + 1], 7946))
}

/// Creates the view of the node `n0`, with the peers `n1`, `n2` and so on in the given states.
fn view(states: impl IntoIterator<Item = MemberState>, now: Instant) -> View {
    let mut members = MemberMap::new(3);
    let local = Arc::new(Member::new(NodeId::new("n0", 7), addr(0), 1, now));
    members.put(local.clone());
    for (index, state) in (1..).zip(states) {
        let member = Member::new(NodeId::new(format!("n{index}"), 7), addr(index), 1, now);
        members.put(Arc::new(member.with_state(state, 1, now)));
    }
    View::new(1, local, members)
}

fn states(alive: usize, dead: usize, left: usize) -> Vec<MemberState> {
    [vec![MemberState::Alive; alive], vec![MemberState::Dead; dead], vec![MemberState::Left; left]].concat()
}

/// A reconnection schedule with its clock and its random number generator.
struct Search {
    reconnect: Reconnect,
    now: Instant,
    rng: Xoshiro256PlusPlus,
}

impl Search {
    fn new(seed: u64) -> Self {
        let now = Instant::now();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let reconnect = Reconnect::new(&Config::lan(), now, &mut rng);
        Self { reconnect, now, rng }
    }

    /// Advances the clock to the next timer and returns its attempt.
    fn next(&mut self, view: &View, seeds: &Seeds) -> Option<ReconnectAttempt> {
        self.now = self.reconnect.due().expect("reconnects are enabled");
        self.reconnect.on_time(view, || seeds.clone(), self.now, &mut self.rng)
    }

    /// Runs for the given number of intervals, and returns the attempts that were made.
    fn attempts(&mut self, intervals: usize, view: &View, seeds: &Seeds) -> Vec<ReconnectAttempt> {
        (0..intervals).filter_map(|_| self.next(view, seeds)).collect()
    }
}

#[test]
fn missing_seeds_are_those_without_a_present_or_left_member() {
    use rand::RngExt;
    let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(4), Instant::now());
    let mut seeds = Seeds::default();
    for index in [0, 2, 3, 5, 99] {
        seeds.note(addr(index));
    }
    let (mut cached, mut counts) = (Vec::new(), BTreeSet::new());
    for _ in 0..500 {
        let all = [MemberState::Alive, MemberState::Suspect, MemberState::Dead, MemberState::Left];
        let view = view((0..6).map(|_| all[rng.random_range(0..4)]), now);
        let is_there = |a: &SocketAddr| view.all().any(|m| m.addr == *a && m.state != MemberState::Dead);
        let expected: Vec<_> = seeds.iter().filter(|a| *a != addr(0) && !is_there(a)).collect();
        assert_eq!(seeds.missing(&view, &mut cached), expected);
        counts.insert(expected.len());
        assert!(cached.len() <= 3);
    }
    assert_eq!(counts, BTreeSet::from([1, 2, 3, 4]));
}

#[test]
fn seed_address_that_its_host_has_lost_is_forgotten() {
    let mut seeds = Seeds::default();
    let host = |name: &str| SeedIdentity::Host(name.into(), 7946);
    for i in 1..4 {
        seeds.note_as(addr(i), host("db"));
    }
    seeds.note(addr(2));
    seeds.note_as(addr(2), host("db"));
    seeds.note_as(addr(9), host("web"));
    seeds.looked_up("db", 7946, &[addr(3), addr(4)]);
    let kept: Vec<_> = seeds.iter().map(|addr| (addr, seeds.meant(addr).cloned())).collect();
    let kept_as = |i, meant| (addr(i), Some(meant));
    assert_eq!(kept, [kept_as(3, host("db")), kept_as(2, SeedIdentity::Anybody), kept_as(9, host("web"))]);
    // The host remains a seed, at its new address.
    seeds.looked_up("db", 7946, &[addr(5), addr(6)]);
    assert_eq!((seeds.meant(addr(3)), seeds.meant(addr(5))), (None, Some(&host("db"))));
    // A lookup does not turn an unknown host into a seed.
    seeds.looked_up("other", 7946, &[addr(7)]);
    assert_eq!(seeds.meant(addr(7)), None);
}

#[test]
fn seed_from_the_last_run_is_missing_until_its_member_is_known() {
    let mut seeds = Seeds::default();
    seeds.note_as(addr(8), SeedIdentity::Member("n1".into()));
    seeds.note_as(addr(9), SeedIdentity::Member("n7".into()));
    // n1 is known at another address, so it is tried by name if it is dead.
    for state in [MemberState::Alive, MemberState::Dead, MemberState::Left] {
        let view = view([state], Instant::now());
        assert_eq!(seeds.missing(&view, &mut Vec::new()), [addr(9)]);
    }
}

#[test]
fn reconnect_tries_nobody_when_none_is_missing() {
    let mut search = Search::new(1);
    let mut seeds = Seeds::default();
    seeds.note(addr(0));
    seeds.note(addr(1));
    seeds.note(addr(4));
    let view = view(states(3, 0, 3), search.now);
    assert!(search.attempts(1000, &view, &seeds).is_empty());
}

#[test]
fn attempts_average_five_seconds_with_jitter() {
    let mut search = Search::new(2);
    let view = view(states(3, 1, 0), search.now);
    let mut pauses = Vec::new();
    for _ in 0..1000 {
        let before = search.now;
        assert!(search.next(&view, &Seeds::default()).is_some());
        pauses.push(search.now - before);
    }
    assert!(pauses.iter().all(|pause| (INTERVAL / 2..INTERVAL * 3 / 2).contains(pause)));
    let mean = pauses.iter().sum::<Duration>() / 1000;
    assert!((4.8..5.2).contains(&mean.as_secs_f64()), "{mean:?}");
    assert!(pauses.iter().max().unwrap().as_secs_f64() - pauses.iter().min().unwrap().as_secs_f64() > 4.5);
}

#[test]
fn an_interval_of_zero_is_never_due() {
    let mut search = Search::new(3);
    let config = Config { heal_interval: Duration::ZERO, ..Config::lan() };
    search.reconnect = Reconnect::new(&config, search.now, &mut search.rng);
    search.reconnect.died("x".into(), &mut search.rng);
    assert_eq!(search.reconnect.due(), None);
    let view = view(states(3, 1, 0), search.now);
    assert_eq!(search.reconnect.on_time(&view, Seeds::default, search.now, &mut search.rng), None);
}

#[test]
fn each_of_ten_thousand_dead_is_tried_even_if_others_die_all_the_time() {
    let mut search = Search::new(4);
    let view = view(states(3, 10_000, 0), search.now);
    let mut tried = BTreeSet::new();
    for i in 0..25_000 {
        // The same ten members die repeatedly.
        search.reconnect.died(format!("n{}", 4 + i % 10).into(), &mut search.rng);
        if let Some(ReconnectAttempt { whom: ReconnectTarget::Member(name), .. }) =
            search.next(&view, &Seeds::default())
        {
            tried.insert(name);
        }
    }
    assert_eq!(tried.len(), 10_000);
}

#[test]
fn latest_deaths_are_tried_soon_and_in_random_order() {
    let orders: BTreeSet<Vec<Name>> = (0..8)
        .map(|seed| {
            let mut search = Search::new(seed);
            let view = view(states(3, 1000, 0), search.now);
            search.attempts(1, &view, &Seeds::default());
            for i in 0..8 {
                search.reconnect.died(format!("n{}", 10 + i).into(), &mut search.rng);
            }
            let tried = search.attempts(16, &view, &Seeds::default());
            let late: Vec<_> = (10..18).map(|i| format!("n{i}")).collect();
            let found = |attempt: &ReconnectAttempt| match &attempt.whom {
                ReconnectTarget::Member(name) if late.iter().any(|l| **l == **name) => Some(name.clone()),
                _ => None,
            };
            let order: Vec<_> = tried.iter().filter_map(found).collect();
            assert_eq!(order.iter().collect::<BTreeSet<_>>().len(), 8, "{order:?}");
            order
        })
        .collect();
    assert!(orders.len() > 4, "the order must vary between seeds");
}

#[test]
fn a_single_dead_host_is_not_tried_by_everybody() {
    let mut search = Search::new(5);
    let many = view(states(1999, 1, 0), search.now);
    let tried = search.attempts(5000, &many, &Seeds::default()).len();
    assert!(
        (25..85).contains(&tried),
        "{tried} attempts in 5000 intervals; expected 20 of 2000 nodes per interval"
    );
    let half = view(states(1000, 1000, 0), search.now);
    assert_eq!(
        search.attempts(100, &half, &Seeds::default()).len(),
        100,
        "with half the cluster dead, every node tries in every interval"
    );
}

#[test]
fn one_attempt_in_four_goes_over_a_stream_and_one_to_a_missing_seed() {
    let mut search = Search::new(6);
    let view = view(states(3, 5, 1), search.now);
    let none = Seeds::default();
    let dialled =
        search.attempts(400, &view, &none).iter().filter(|a| a.way == ReconnectMethod::Dial).count();
    assert_eq!(dialled, 100);
    let mut seeds = Seeds::default();
    // The seeds are a present member, a dead one, and an unknown address.
    for i in [1, 4, 100] {
        seeds.note(addr(i));
    }
    let tried = search.attempts(400, &view, &seeds);
    let to = |i| tried.iter().filter(|a| a.whom == ReconnectTarget::Seed && a.addr == addr(i)).count();
    assert_eq!((to(1), to(4) + to(100)), (0, 100));
    assert!(
        (10..40).contains(&to(4)),
        "the unknown seed should get most seed attempts; the dead seed got {}",
        to(4)
    );
    assert!(tried.iter().all(|a| a.whom != ReconnectTarget::Seed || a.way == ReconnectMethod::Dial));
    // A permanently missing seed does not prevent dead members from being dialled.
    let dialled = |a: &&ReconnectAttempt| a.way == ReconnectMethod::Dial && a.whom != ReconnectTarget::Seed;
    assert_eq!(tried.iter().filter(dialled).count(), 100);
}

#[test]
fn slow_attempt_costs_no_other_member_a_turn() {
    let mut search = Search::new(6);
    let view = view(states(3, 50, 0), search.now);
    let mut tried = BTreeSet::new();
    for _ in 0..50 {
        let attempt = search.next(&view, &Seeds::default()).expect("dead members exist");
        tried.insert(attempt.addr);
        if attempt.way == ReconnectMethod::Dial {
            let due = search.reconnect.due().expect("reconnects are enabled");
            search.reconnect.wait(due, &mut search.rng);
            assert!(search.reconnect.due().is_some_and(|next| next > due));
        }
    }
    assert_eq!(tried.len(), 50);
}

#[test]
fn attempt_is_over_when_its_member_is_back_or_replaced() {
    let mut search = Search::new(7);
    let before = view(states(0, 1, 0), search.now);
    let attempt = search.next(&before, &Seeds::default()).expect("one member is dead");
    assert!(!attempt.is_over(&before));
    assert!(attempt.is_over(&view(states(1, 0, 0), search.now)));
    let seed = ReconnectAttempt { whom: ReconnectTarget::Seed, ..attempt };
    assert!(!seed.is_over(&before) && seed.is_over(&view(states(1, 0, 0), search.now)));
}

#[test]
fn attempt_is_over_when_this_node_has_left() {
    let mut search = Search::new(7);
    let before = view(states(0, 1, 0), search.now);
    let attempt = search.next(&before, &Seeds::default()).expect("one member is dead");

    let left = Arc::new(before.local().with_state(MemberState::Left, 1, search.now));
    assert!(attempt.is_over(&View::new(2, left, before.members().clone())));
}

#[test]
fn member_from_before_the_restart_is_tried_only_as_a_seed() {
    let mut search = Search::new(1);
    let restored = Arc::new(BTreeSet::from(["n1".into()]));
    let view = view(states(0, 2, 0), search.now).with_restored(restored);

    let attempts = search.attempts(50, &view, &Seeds::default());
    assert_eq!(BTreeSet::from_iter(attempts.iter().map(|attempt| attempt.addr)), [addr(2)].into());

    let mut seeds = Seeds::default();
    seeds.note_as(addr(8), SeedIdentity::Member("n1".into()));
    assert_eq!(seeds.missing(&view, &mut Vec::new()), [addr(8)]);
}

#[test]
fn seeds_are_bounded_and_the_last_used_ones_stay() {
    let mut seeds = Seeds::default();
    for i in 0..100 {
        seeds.note(addr(0));
        seeds.note(addr(i));
    }
    let kept: Vec<_> = seeds.iter().collect();
    assert_eq!(kept.len(), MAX_SEEDS);
    assert!(kept.contains(&addr(0)) && kept.contains(&addr(99)) && !kept.contains(&addr(30)));
}

#[test]
fn exchange_delay_grows_with_the_cluster_and_is_capped() {
    let mut search = Search::new(8);
    let now = search.now;
    let mut longest = |present, dead| {
        let view = view(states(present, dead, 0), now);
        search.attempts(200, &view, &Seeds::default()).iter().map(|a| a.pause).max().unwrap()
    };
    assert!(longest(0, 9) <= Duration::from_millis(10));
    let hundred = longest(99, 100);
    assert!((Duration::from_millis(800)..=Duration::from_secs(1)).contains(&hundred), "{hundred:?}");
    assert!(longest(2000, 2000) <= INTERVAL);
}
