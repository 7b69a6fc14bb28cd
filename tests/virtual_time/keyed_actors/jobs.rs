//! Fenced jobs run on one node at a time, even during partitions and pauses.

use std::cell::RefCell;
use std::rc::Rc;

use actix_memberlist_services::FencingToken;
use memberlist_tests::{addr, ms, paused, secs};
use tokio::time::sleep;

use super::bank::{Bank, PlacementMode};
use super::lease_store::Condition;

/// The node and fencing token of each step of the job, without consecutive duplicates.
type Steps = Rc<RefCell<Vec<(usize, FencingToken)>>>;

fn stand_by(bank: &Bank, i: usize, steps: &Steps) {
    let process = &bank.processes[i];
    let fenced = process.services.fenced(process.lease_store.clone());
    let steps = steps.clone();
    process.program.spawn(async move {
        let job = async |token| loop {
            steps.borrow_mut().push((i, token));
            steps.borrow_mut().dedup();
            sleep(ms(10)).await;
        };
        let _: Result<(), _> = fenced.while_claimed("cron", job).await;
    });
}

#[test]
fn job_moves_only_when_its_node_leaves_dies_pauses_or_is_partitioned() {
    paused(async {
        let (bank, steps) = (Bank::open(1, PlacementMode::Fenced, 7).await, Steps::default());
        let holder = |count: usize| {
            assert_eq!(steps.borrow().len(), count, "{steps:?}");
            steps.borrow()[count - 1].0
        };
        for i in (0..7).rev() {
            stand_by(&bank, i, &steps);
            sleep(secs(2)).await;
        }
        assert_eq!(holder(1), 6);
        bank.leave(6).await;
        bank.kill(holder(2)).await;
        sleep(secs(10)).await;
        let stopped = holder(3);
        bank.set_stopped(stopped, true);
        sleep(secs(30)).await;
        bank.set_stopped(stopped, false);
        sleep(secs(10)).await;
        let cut_off = holder(4);
        bank.world.network.unplug(addr(cut_off));
        sleep(secs(60)).await;
        bank.processes[holder(5)].lease_store.condition.set(Condition::Silent);
        sleep(secs(15)).await;
        holder(6);
        // If an old run took a step after its successor had started, its lower token would appear again.
        assert!(steps.borrow().is_sorted_by(|a, b| a.1 < b.1), "{steps:?}");
    });
}

#[test]
fn job_returns_its_result_and_releases_the_name_immediately() {
    paused(async {
        let (bank, steps) = (Bank::open(2, PlacementMode::Fenced, 2).await, Steps::default());
        let fenced = bank.processes[0].services.fenced(bank.lease_store.clone());
        let job = async |token| {
            stand_by(&bank, 1, &steps);
            sleep(secs(20)).await;
            token
        };
        let first = fenced.while_claimed("cron", job).await.unwrap();
        assert_eq!(*steps.borrow(), []);
        sleep(ms(100)).await;
        assert!(matches!(steps.borrow()[..], [(1, token)] if token > first), "{steps:?}");
    });
}

#[test]
fn job_ends_with_an_error_when_its_node_stops() {
    paused(async {
        let bank = Bank::open(3, PlacementMode::Fenced, 1).await;
        let fenced = bank.processes[0].services.fenced(bank.lease_store.clone());
        let job = fenced.while_claimed("cron", async |_| std::future::pending::<()>().await);
        let stop = async {
            sleep(secs(5)).await;
            bank.processes[0].node.shutdown().await;
        };
        assert_eq!(tokio::join!(job, stop).0.unwrap_err().to_string(), "the node has stopped");
    });
}
