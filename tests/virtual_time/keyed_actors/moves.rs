//! Planned moves: how many keys move, and how long they stall. Also the cost of
//! idle keys.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist_services::{KeyedError, NotHandled, StopReason};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use memberlist_tests::campaign::{seeds, spawn};
use memberlist_tests::{addr, ms, paused, secs, seed};
use tokio::time::{Instant, sleep};

use super::bank::{BOTH_MODES, Bank, PlacementMode, keys};
use super::lease_store::Condition;

/// Starts the actors of the first `n` keys.
async fn touch(bank: &Bank, n: usize) {
    let from = &bank.processes[bank.running()[0]];
    let mut results = stream::iter(keys(n)).map(|key| from.deposit(&key, secs(10))).buffer_unordered(500);
    while let Some(balance) = results.next().await {
        assert!(matches!(balance, Ok(Some(_))), "{balance:?}");
    }
}

/// Returns the number of keys that have started a new actor since the last call.
fn restarted(bank: &Bank, before: &mut BTreeMap<String, usize>) -> usize {
    let ledger = bank.ledger.borrow();
    let starts = ledger.starts.iter().map(|(key, starts)| (key.clone(), starts.len()));
    starts.filter(|(key, count)| before.insert(key.clone(), *count) != Some(*count)).count()
}

#[test]
fn join_or_leave_among_ten_nodes_moves_about_a_tenth_of_the_keys() {
    for mode in BOTH_MODES {
        paused(async {
            let (mut bank, mut starts) = (Bank::open(1, mode, 9).await, BTreeMap::new());
            touch(&bank, 1000).await;
            assert_eq!(restarted(&bank, &mut starts), 1000);
            bank.start([9]).await;
            sleep(secs(3)).await;
            touch(&bank, 1000).await;
            let came = restarted(&bank, &mut starts);
            bank.leave(3).await;
            touch(&bank, 1000).await;
            let went = restarted(&bank, &mut starts);
            println!("{mode:?}: of 1,000 keys, {came} moved on a join and {went} on a leave");
            assert!([came, went].iter().all(|moved| (70..130).contains(moved)), "{mode:?}: {came}, {went}");
            for pair in bank.ledger.borrow().starts.values().flat_map(|starts| starts.windows(2)) {
                assert_eq!(pair[0].end, Some(Some(StopReason::Moved)), "{mode:?}: {pair:?}");
            }
            bank.check();
        });
    }
}

/// Sends requests to `n` keys in a loop, from the first node, while `during` runs. Returns the maximum
/// latency of each key that moved.
async fn stalls(bank: &mut Bank, n: usize, during: impl AsyncFnOnce(&mut Bank)) -> Vec<Duration> {
    let is_traffic_on = Rc::new(Cell::new(true));
    let mut callers = Vec::new();
    for key in keys(n) {
        let process = bank.processes[0].clone();
        let is_traffic_on = is_traffic_on.clone();
        callers.push(spawn(async move {
            let mut max_latency = Duration::ZERO;
            while is_traffic_on.get() {
                let begin = Instant::now();
                assert!(matches!(process.deposit(&key, secs(20)).await, Ok(Some(_))));
                max_latency = max_latency.max(begin.elapsed());
                sleep(ms(40)).await;
            }
            (key, max_latency)
        }));
    }

    during(bank).await;
    sleep(secs(2)).await;
    is_traffic_on.set(false);

    let latencies = join_all(callers).await.into_iter().map(Result::unwrap);
    let moved = latencies.filter(|(key, _)| bank.ledger.borrow().starts[key].len() > 1);
    let mut stalls: Vec<_> = moved.map(|(_, max_latency)| max_latency).collect();
    stalls.sort();
    stalls
}

#[test]
fn keys_stall_for_less_than_100_ms_while_ten_nodes_join_at_once_and_all_are_replaced() {
    const KEYS: usize = if cfg!(debug_assertions) { 30 } else { 200 };
    for mode in BOTH_MODES {
        paused(async {
            let mut bank = Bank::open(2, mode, 2).await;
            bank.processes[0].accounts.stop_hosting().await;
            let stalls = stalls(&mut bank, KEYS, async |bank| {
                sleep(ms(500)).await;
                bank.start(2..12).await;
                for i in 1..12 {
                    sleep(ms(1500)).await;
                    bank.leave(i).await;
                    bank.start([i]).await;
                }
            });
            let stalls = stalls.await;
            let ledger = bank.ledger.borrow();
            let most = ledger.starts.values().map(|starts| starts.len() - 1).max().unwrap();
            let (median, longest) = (stalls[stalls.len() / 2], stalls[stalls.len() - 1]);
            println!("{mode:?}: median stall {median:?}, maximum {longest:?}; up to {most} moves");
            assert!(stalls.len() == KEYS && longest < ms(100), "{mode:?}: {stalls:?}");
            assert!(most <= 8, "{mode:?}: {most} moves");
            bank.check();
        });
    }
}

#[test]
fn keys_stall_for_less_than_100_ms_while_most_nodes_leave_at_once() {
    for (mode, seed) in BOTH_MODES.into_iter().flat_map(|mode| seeds(3..5).map(move |seed| (mode, seed))) {
        paused(async {
            let mut bank = Bank::open(seed, mode, 7).await;
            let stalls = stalls(&mut bank, 30, async |bank| {
                sleep(ms(500)).await;
                join_all((2..7).map(|i| bank.leave(i))).await;
            });
            let stalls = stalls.await;
            assert!(stalls.len() > 10 && stalls.iter().all(|stall| *stall < ms(100)), "{mode:?}: {stalls:?}");
            bank.check();
        });
    }
}

#[test]
fn keys_of_a_killed_node_restart_on_another_host_without_state() {
    for (mode, limit) in [(PlacementMode::BestEffort, secs(3)), (PlacementMode::Fenced, secs(9))] {
        paused(async {
            let bank = Bank::open(5, mode, 5).await;
            let key = keys(100).find(|key| bank.owner(key) == 3).unwrap();
            assert_eq!(bank.processes[0].deposit(&key, secs(1)).await, Ok(Some(1)));
            bank.kill(3).await;
            sleep(ms(10)).await;
            let begin = Instant::now();
            assert_eq!(bank.processes[0].deposit(&key, secs(20)).await, Ok(Some(2)));
            println!("{mode:?}: a key recovered {:?} after a crash", begin.elapsed());
            assert!(begin.elapsed() < limit, "{mode:?}: {:?}", begin.elapsed());
        });
    }
}

#[test]
fn node_that_leaves_and_joins_again_hosts_again() {
    for mode in BOTH_MODES {
        paused(async {
            let bank = Bank::open(6, mode, 3).await;
            let open = || bank.processes[2].accounts.stats().unwrap().open_slots;
            let share = open();
            bank.processes[2].node.leave(secs(5)).await.unwrap();
            sleep(secs(20)).await;
            assert_eq!((open(), bank.open_slots()), (0, 1024), "{mode:?}");
            bank.processes[2].node.join(&[&seed(0)]).await.unwrap();
            sleep(secs(3)).await;
            assert_eq!((open(), bank.open_slots()), (share, 1024), "{mode:?}");
            touch(&bank, 30).await;
            bank.check();
        });
    }
}

#[test]
fn restart_after_a_graceful_leave_of_the_last_node_does_not_wait_for_a_lease() {
    paused(async {
        let mut bank = Bank::open(7, PlacementMode::Fenced, 1).await;
        touch(&bank, 5).await;
        bank.leave(0).await;
        bank.start([0]).await;
        assert_eq!(bank.processes[0].deposit("user-0", ms(500)).await, Ok(Some(2)));
        bank.check();
    });
}

#[test]
fn only_node_that_is_killed_and_started_again_waits_for_one_lease() {
    paused(async {
        let mut bank = Bank::open(7, PlacementMode::Fenced, 1).await;
        bank.kill(0).await;
        bank.start([0]).await;
        let ask = |within| bank.processes[0].deposit("user-0", ms(within));
        assert_eq!(ask(5000).await, Err(KeyedError::Never(NotHandled::Moving)));
        assert_eq!(ask(1000).await, Ok(Some(1)));
    });
}

#[test]
fn both_best_effort_actors_are_replaced_when_a_partition_heals() {
    paused(async {
        let bank = Bank::open(8, PlacementMode::BestEffort, 3).await;
        let key = keys(100).find(|key| bank.owner(key) == 0).unwrap();
        let other = keys(100).filter(|key| bank.owner(key) == 1).last().unwrap();
        for key in [&key, &other] {
            assert_eq!(bank.processes[0].deposit(key, secs(1)).await, Ok(Some(1)));
        }
        bank.world.network.partition(&[addr(0)], &[addr(1), addr(2)]);
        sleep(secs(60)).await;
        assert_eq!(bank.processes[1].deposit(&key, secs(1)).await, Ok(Some(2)));
        bank.world.network.heal();
        sleep(secs(60)).await;
        // If the old actor had not been replaced, it would write 2 again and be rejected.
        assert_eq!(bank.processes[2].deposit(&key, secs(1)).await, Ok(Some(3)));
        let ends =
            |key: &str| bank.ledger.borrow().starts[key].iter().map(|start| start.end).collect::<Vec<_>>();
        assert_eq!(ends(&key), [Some(Some(StopReason::Replaced)), Some(Some(StopReason::Moved)), None]);
        assert_eq!(ends(&other), [None], "a key that never had a second actor should keep its actor");
    });
}

#[test]
fn actor_on_the_larger_side_reloads_what_the_smaller_side_has_stored() {
    paused(async {
        let bank = Bank::open(8, PlacementMode::BestEffort, 3).await;
        let key = keys(100).find(|key| bank.owner(key) == 1).unwrap();
        assert_eq!(bank.processes[1].deposit(&key, secs(1)).await, Ok(Some(1)));
        bank.world.network.partition(&[addr(0)], &[addr(1), addr(2)]);
        sleep(secs(60)).await;
        assert_eq!(bank.processes[0].deposit(&key, secs(30)).await, Ok(Some(2)));
        bank.world.network.heal();
        sleep(secs(60)).await;
        assert_eq!(bank.processes[1].deposit(&key, secs(1)).await, Ok(Some(3)));
    });
}

#[test]
fn fenced_actors_survive_a_short_lease_store_outage_and_stop_in_a_long_outage() {
    paused(async {
        let bank = Bank::open(9, PlacementMode::Fenced, 3).await;
        let set = |condition| {
            bank.processes.iter().for_each(|process| process.lease_store.condition.set(condition))
        };
        let ends = || bank.ledger.borrow().starts["user-0"].iter().map(|start| start.end).collect::<Vec<_>>();
        touch(&bank, 1).await;
        for (condition, pause) in
            (0..20).map(|i| ([Condition::Silent, Condition::Refused][i % 2], 3000 + 170 * i as u64))
        {
            set(condition);
            sleep(ms(2500)).await;
            set(Condition::Good);
            sleep(ms(pause)).await;
        }
        assert_eq!(ends(), [None]);
        set(Condition::Refused);
        sleep(secs(5)).await;
        assert_eq!(ends(), [Some(Some(StopReason::Lost))]);
        sleep(secs(if cfg!(debug_assertions) { 60 } else { 3600 })).await;
        let error = bank.processes[0].deposit("user-0", secs(1)).await.unwrap_err();
        assert_eq!(error, KeyedError::Never(NotHandled::NoLease("connection refused".into())));
        set(Condition::Good);
        assert_eq!(bank.processes[0].deposit("user-0", secs(3)).await, Ok(Some(2)));
        // The first node to recover does not take over the slots of its peers.
        for _ in 0..100 {
            assert!(bank.processes.iter().all(|process| process.accounts.stats().unwrap().open_slots < 400));
            sleep(ms(50)).await;
        }
        bank.check();
    });
}

#[test]
fn sides_of_a_partition_that_both_reach_the_lease_store_do_not_take_keys_from_each_other() {
    for small in [1, 2] {
        paused(async {
            let bank = Bank::open(10, PlacementMode::Fenced, 4).await;
            let addrs: Vec<_> = (0..4).map(addr).collect();
            bank.world.network.partition(&addrs[..small], &addrs[small..]);
            sleep(secs(40)).await;
            let open = || bank.processes.iter().map(|process| process.accounts.stats().unwrap().open_slots);
            let settled: Vec<_> = open().collect();
            let on_small_side: usize = settled[..small].iter().sum();
            assert!(on_small_side == 0 || small == 2 && on_small_side == 1024, "{settled:?}");
            assert_eq!(bank.open_slots(), 1024);
            for _ in 0..60 {
                sleep(secs(1)).await;
                assert_eq!(open().collect::<Vec<_>>(), settled);
            }
        });
    }
}

#[test]
fn idle_keys_cause_no_traffic_and_are_forgotten() {
    const KEYS: usize = if cfg!(debug_assertions) { 2000 } else { 100_000 };
    for mode in BOTH_MODES {
        paused(async {
            let bank = Bank::open(11, mode, if cfg!(debug_assertions) { 3 } else { 10 }).await;
            let minute = async || {
                let (bytes, begin) = (bank.world.network.stats().bytes, std::time::Instant::now());
                sleep(secs(60)).await;
                (bank.world.network.stats().bytes - bytes, begin.elapsed())
            };
            let held =
                || bank.processes.iter().map(|process| process.accounts.stats().unwrap().keys).sum::<usize>();
            let without = minute().await;
            touch(&bank, KEYS).await;
            // Wait until the idle links are closed.
            sleep(secs(120)).await;
            let with = minute().await;
            println!(
                "{mode:?}: bytes and CPU time per minute: {without:?} without keys, {with:?} with \
                    {KEYS} keys"
            );
            assert!(held() == KEYS && with.0 < without.0 * 11 / 10, "{mode:?}: {without:?}, {with:?}");
            sleep(secs(425)).await;
            assert_eq!(held(), 0);
        });
    }
}
