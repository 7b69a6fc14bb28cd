//! Tests of the replication rules, on registries that exchange their updates by direct calls.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::updates::UpdatePayload;
use super::*;

fn id(index: usize) -> NodeId {
    NodeId::new(format!("n{index}"), index as u64 + 1)
}

fn up(name: &str, role: Role) -> Change {
    Change::Up(Record { name: name.into(), kind: "quote/1".into(), label: None, role })
}

/// Returns the registries of `count` nodes that all know each other.
fn nodes(count: usize) -> Vec<EntryTable> {
    let mut registries: Vec<_> = (0..count).map(|_| EntryTable::new(1 << 30)).collect();
    for table in &mut registries {
        for index in 0..count {
            table.mark_present(&id(index), Instant::now(), &mut Vec::new());
        }
    }
    registries
}

/// Makes node `to` pull all missing entries from node `from`, page by page.
fn pull(nodes: &mut [EntryTable], to: usize, from: usize) {
    for _ in 0..1000 {
        let (updates, more) = nodes[from].missing_updates(&nodes[to].digest(), true);
        for update in updates {
            nodes[to].apply_update(update, &mut Vec::new());
        }
        if !more {
            return;
        }
    }
    panic!("the pull never completed");
}

/// Returns the name, node and number of each visible entry.
fn visible(table: &EntryTable) -> Vec<(String, NodeId, u64)> {
    let all = Pattern::parse("*").unwrap();
    table
        .matching(&all, None)
        .map(|entry| (entry.name().to_owned(), entry.node.clone(), entry.number))
        .collect()
}

/// Applies `events` to the set of entries that a watcher knows. Checks that `Up` and `Down` alternate for each entry.
fn track_events(known: &mut BTreeSet<(NodeId, u64)>, events: Vec<Event>, seed: u64) {
    for event in events {
        let is_change = match &event {
            Event::Up(entry) => known.insert((entry.node.clone(), entry.number)),
            Event::Down(entry, _) => known.remove(&(entry.node.clone(), entry.number)),
        };
        assert!(is_change, "seed {seed}: {event:?}");
    }
}

/// Settles a registry. Returns the number of entries whose reachability was reported.
fn settle(table: &mut EntryTable, events: &mut Vec<Event>) -> usize {
    let mut reported = 0;
    while !table.is_settled() {
        reported += table.settle(events).len();
    }
    reported
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn registries_converge_after_losses_and_up_and_down_events_alternate() {
    for seed in 0..300 {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut all = nodes(3);
        let mut live = vec![BTreeSet::new(); 3];
        // The entries of each registry, reconstructed from its events.
        let mut reported = vec![BTreeSet::new(); 3];
        for _ in 0..rng.random_range(1..3000) {
            let owner = rng.random_range(0..3);
            let first = all[owner].version(&id(owner)) + 1;
            let changes: Vec<_> = (0..rng.random_range(1..4))
                .map(|i| match live[owner].pop_first() {
                    Some(number) if rng.random_range(0..3) > 0 => Change::Down(number),
                    popped => {
                        live[owner].extend(popped);
                        live[owner].insert(first + i);
                        up(&format!("name{}", rng.random_range(0..20)), Role::Actor)
                    }
                })
                .collect();
            for n in 0..3 {
                let mut events = Vec::new();
                if n == owner {
                    for change in &changes {
                        all[n].change_local(&id(owner), change.clone(), &mut events);
                    }
                } else if rng.random_range(0..10) < 6 {
                    all[n].apply_changes(&id(owner), first, changes.clone(), &mut events);
                }
                track_events(&mut reported[n], events, seed);
            }

            if rng.random_range(0..40) == 0 {
                let to = rng.random_range(0..3);
                let from = rng.random_range(0..3);
                let (updates, _) = all[from].missing_updates(&all[to].digest(), true);
                let mut events = Vec::new();
                for update in updates {
                    all[to].apply_update(update, &mut events);
                }
                track_events(&mut reported[to], events, seed);
            }
        }

        for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            pull(&mut all, to, from);
        }
        let expected: usize = live.iter().map(BTreeSet::len).sum();
        assert_eq!(visible(&all[0]).len(), expected, "seed {seed}");
        assert_eq!(visible(&all[0]), visible(&all[1]), "seed {seed}");
        assert_eq!(visible(&all[0]), visible(&all[2]), "seed {seed}");
        assert_eq!(all[0].bytes(), all[1].bytes(), "seed {seed}");
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn joining_node_gets_100000_entries_in_pages_while_they_change() {
    let mut all = nodes(2);
    let mut events = Vec::new();
    for i in 0..100_000 {
        all[0].change_local(&id(0), up(&format!("desk/{i}"), Role::Actor), &mut events);
    }
    let mut pulls = 0;
    loop {
        pulls += 1;
        let (updates, more) = all[0].missing_updates(&all[1].digest(), true);
        for update in updates {
            all[1].apply_update(update, &mut events);
        }
        // Remove an entry from the part that was already sent, and add a new entry.
        if pulls < 40 {
            all[0].change_local(&id(0), Change::Down(pulls), &mut events);
            all[0].change_local(&id(0), up("new", Role::Actor), &mut events);
        }
        if !more {
            break;
        }
    }
    assert!(pulls < 200, "{pulls}");
    assert_eq!(visible(&all[0]), visible(&all[1]));
    assert_eq!(all[1].len(), 100_000);
}

#[test]
fn lower_claim_number_wins_and_the_loser_succeeds_it() {
    for first in [1, 2] {
        let mut all = nodes(4);
        let mut events = Vec::new();
        let second = 3 - first;
        for n in [1, 2] {
            all[n].change_local(&id(n), up("leader", Role::Claim(n as u64)), &mut events);
            assert!(matches!(&events.pop(), Some(Event::Up(_))));
        }
        for (to, table) in all.iter_mut().enumerate() {
            for from in [first, second] {
                if to != from {
                    table.apply_changes(
                        &id(from),
                        1,
                        vec![up("leader", Role::Claim(from as u64))],
                        &mut events,
                    );
                }
            }
            assert_eq!(visible(table), [("leader".into(), id(1), 1)], "{to}");
        }
        let replaced =
            events.iter().filter(|e| matches!(e, Event::Down(e, Ended::Replaced) if e.node == id(2)));
        assert!(replaced.count() >= 1, "node 2 should be notified");
        all[3].mark_gone(&id(1), Ended::NodeDead, Instant::now(), &mut events);
        assert_eq!(visible(&all[3]), [("leader".into(), id(2), 1)]);
        all[3].mark_present(&id(1), Instant::now(), &mut events);
        // Node 1 has returned, but may have released its claim in the meantime.
        assert_eq!(visible(&all[3]), [("leader".into(), id(2), 1)]);
        all[3].confirm(&id(1), &mut events);
        assert_eq!(visible(&all[3]), [("leader".into(), id(1), 1)]);
    }
}

#[test]
fn entries_are_visible_while_their_node_is_present_and_are_dropped_later() {
    let mut table = EntryTable::new(1 << 20);
    let mut events = Vec::new();
    let start = Instant::now();

    assert!(table.apply_changes(&id(1), 1, vec![up("a", Role::Actor)], &mut events));
    assert_eq!((visible(&table).len(), table.len()), (0, 0), "the node is not a member yet");
    table.mark_present(&id(1), start, &mut events);
    table.mark_gone(&id(1), Ended::NodeDead, start, &mut events);
    table.mark_present(&id(1), start, &mut events);
    let kinds: Vec<_> = events.iter().map(|event| matches!(event, Event::Up(_))).collect();
    assert_eq!(kinds, [true, false, true]);
    assert_eq!(table.unconfirmed(), [id(1)], "the node's entries may have changed while it was absent");
    table.mark_gone(&id(1), Ended::NodeLeft, start, &mut events);
    table.forget_expired(start + RETENTION / 2);
    assert!(table.knows(&id(1)));
    table.forget_expired(start + RETENTION);
    assert_eq!((table.knows(&id(1)), table.bytes()), (false, 0));
}

#[test]
fn entries_are_unreachable_with_their_node_until_it_answers_or_is_gone() {
    let mut table = EntryTable::new(1 << 20);
    let mut events = Vec::new();
    let now = Instant::now();

    table.mark_present(&id(1), now, &mut events);
    table.apply_changes(&id(1), 1, vec![up("a", Role::Actor)], &mut events);
    let states = |table: &EntryTable| {
        let all = Pattern::parse("*").unwrap();
        table.matching(&all, None).map(|entry| entry.is_unreachable()).collect::<Vec<_>>()
    };
    assert_eq!(
        (table.set_unreachable(&id(1), true).len(), table.set_unreachable(&id(1), true).len()),
        (1, 0)
    );
    // A peer may report another entry in the meantime.
    table.apply_changes(&id(1), 2, vec![up("b", Role::Actor)], &mut events);
    assert_eq!(states(&table), [true, true]);
    assert_eq!((table.set_unreachable(&id(1), false).len(), states(&table)), (2, vec![false, false]));
    table.set_unreachable(&id(1), true);
    table.mark_gone(&id(1), Ended::NodeDead, now, &mut events);
    assert!(table.set_unreachable(&id(1), true).is_empty());
    table.mark_present(&id(1), now, &mut events);
    assert_eq!(states(&table), [false, false]);
}

#[test]
fn new_instance_ends_the_entries_of_the_previous_instance() {
    let mut table = EntryTable::new(1 << 20);
    let mut events = Vec::new();
    let now = Instant::now();

    table.mark_present(&NodeId::new("a", 1), now, &mut events);
    table.apply_changes(&NodeId::new("a", 1), 1, vec![up("x", Role::Actor)], &mut events);
    table.mark_present(&NodeId::new("a", 2), now, &mut events);
    assert!(matches!(&events[..], [Event::Up(_), Event::Down(_, Ended::NodeDead)]), "{events:?}");
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn registry_withstands_impossible_updates() {
    let mut table = nodes(2).remove(0);
    let record = || Record { name: "a".into(), kind: "quote/1".into(), label: None, role: Role::Actor };
    let mut events = Vec::new();
    for first in [0, 1, 2, u64::MAX] {
        table.apply_changes(&id(1), first, vec![Change::Down(u64::MAX), Change::Up(record())], &mut events);
    }
    let known = |version, covered| NodeVersion { name: "n1".into(), run: 2, version, covered };
    for version in [0, 1, u64::MAX] {
        for after in [0, 1, 7, u64::MAX] {
            for numbers in [vec![], vec![0], vec![8, 7], vec![after, after], vec![u64::MAX]] {
                for ends in [true, false] {
                    let entries = numbers.iter().map(|number| (*number, record())).collect();
                    let payload = UpdatePayload::Page { version, after, entries, ends };
                    table.apply_update(Update { name: "n1".into(), run: 2, payload }, &mut events);
                    table.missing_updates(&[known(version, Some(after)), known(version, None)], true);
                }
            }
        }
    }
    // Changes of unknown nodes are kept only up to a limit.
    for run in 0..10_000 {
        table.apply_changes(&NodeId::new("stranger", run + 1), 1, vec![up("a", Role::Actor)], &mut events);
    }
    assert!(table.nodes.len() < 2000);
    // Only the owner is authoritative for its version.
    table.record_digest(&[known(u64::MAX, None)]);
    assert!(table.incomplete().contains(&id(1)));
    table.nodes.get_mut(&id(1)).unwrap().snapshot_cursor = None;
    let announced = table.announced_version(&id(1));
    table.record_final_response(&id(1), announced - 1);
    assert!(table.incomplete().contains(&id(1)), "a higher version was announced after the request");
    table.record_final_response(&id(1), announced);
    assert_eq!(table.incomplete(), []);
}

#[test]
fn full_registry_applies_removals_and_frees_dead_instances() {
    let mut table = EntryTable::new(10_000);
    let mut events = Vec::new();
    let now = Instant::now();

    for run in 1..20 {
        let node = NodeId::new("a", run);
        table.mark_present(&node, now, &mut events);
        let all = (0..30).map(|i| up(&format!("{run}/{i}"), Role::Actor)).collect();
        assert!(table.apply_changes(&node, 1, all, &mut events));
        assert_eq!(table.len(), 30, "{run}");
    }
    let node = NodeId::new("a", 19);
    // Entries beyond a node's size limit are skipped, and later changes still apply.
    table.apply_changes(
        &node,
        31,
        (0..100).map(|i| up(&format!("more/{i}"), Role::Actor)).collect(),
        &mut events,
    );
    assert!(table.len() < 50 && table.incomplete().is_empty());
    table.apply_changes(&node, 131, (1..=130).map(Change::Down).collect(), &mut events);
    assert_eq!((table.len(), table.bytes(), table.nodes.len()), (0, 0, 1));
}

#[test]
fn changes_that_left_the_log_are_replaced_by_the_next_number() {
    let mut table = EntryTable::new(1 << 20);
    let local_id = id(1);
    let mut events = Vec::new();

    table.mark_present(&local_id, Instant::now(), &mut events);
    for i in 0..1000 {
        table.change_local(&local_id, up("a", Role::Actor), &mut events);
        table.change_local(&local_id, Change::Down(2 * i + 1), &mut events);
    }
    assert_eq!(table.local_changes(&local_id, 1), (2001, Vec::new()));
    let (first, last) = table.local_changes(&local_id, 2000);
    assert_eq!((first, last), (2000, vec![Change::Down(1999)]));
}

#[test]
fn node_with_many_entries_may_return_before_they_are_all_hidden() {
    let mut table = EntryTable::new(1 << 30);
    let mut events = Vec::new();
    let now = Instant::now();

    table.mark_present(&id(1), now, &mut events);
    table.apply_changes(&id(1), 1, vec![up("a", Role::Actor); 3 * SLICE], &mut events);
    assert_eq!(table.set_unreachable(&id(1), true).len(), SLICE);
    assert_eq!(settle(&mut table, &mut events), 2 * SLICE);

    events.clear();
    table.mark_gone(&id(1), Ended::NodeDead, now, &mut events);
    table.settle(&mut events);
    assert_eq!((events.len(), visible(&table).len()), (2 * SLICE, SLICE));
    table.mark_present(&id(1), now, &mut events);
    assert!(!table.shows_all_members() && !table.has_reached(&id(1), 1));
    // Only the entries that never ended were still known as unreachable.
    assert_eq!(settle(&mut table, &mut events), SLICE);
    assert_eq!((events.len(), visible(&table).len()), (4 * SLICE, 3 * SLICE));
    assert!(table.shows_all_members());
}
