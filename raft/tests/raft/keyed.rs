//! Keyed actors and singletons with fenced placement, backed by a Raft lease store.

use std::cell::RefCell;
use std::rc::Rc;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::PeerMessage;
use actix_memberlist_services::{ActorKey, FencingToken, LeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::{addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::disk::Disk;
use crate::group::Group;

/// An actor that replies with its fencing token.
struct Holder(FencingToken);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct WhichTerm;

impl Actor for Holder {
    type Context = Context<Self>;
}

impl Handler<WhichTerm> for Holder {
    type Result = u64;

    fn handle(&mut self, _: WhichTerm, _: &mut Context<Self>) -> u64 {
        self.0.into()
    }
}

#[test]
fn actor_and_job_survive_an_election_and_leave_a_partitioned_host() {
    paused(async {
        let mut group: Group = Group::new(1, 3, 3).await;
        group.bootstrap().await;
        let (steps, mut hosts) = (Rc::new(RefCell::new(Vec::<(usize, FencingToken)>::new())), Vec::new());
        for (i, process) in group.processes.iter().enumerate().skip(3) {
            let services = Services::start(&process.node).await.unwrap();
            let (fenced, steps) = (services.fenced(process.raft.clone()), steps.clone());
            let holders = fenced.keyed("holder", async |_: ActorKey, token| Ok(Holder(token)));
            hosts.push((holders.handles::<WhichTerm>().start().unwrap(), services));
            process.program.spawn(async move {
                let job = async |token| loop {
                    steps.borrow_mut().push((i, token));
                    steps.borrow_mut().dedup();
                    sleep(ms(50)).await;
                };
                let _: Result<(), _> = fenced.while_claimed("cron", job).await;
            });
        }
        sleep(secs(8)).await;
        let runner = steps.borrow()[0].0;
        let holders = &hosts[(runner + 1) % 3].0;
        let is_with_runner =
            |key: &String| holders.at(key).node().unwrap().name() == crate::group::name(runner);
        let key = (0..).map(|n| format!("key-{n}")).find(is_with_runner).unwrap();
        let token = holders.at(&key).ask(&WhichTerm, secs(5)).await.unwrap();

        let leader = group.leader().await;
        group.world.network.unplug(addr(leader));
        sleep(secs(10)).await;
        assert_eq!(holders.at(&key).ask(&WhichTerm, secs(5)).await, Ok(token));
        assert_eq!(steps.borrow().len(), 1, "{steps:?}");

        group.world.network.unplug(addr(runner));
        sleep(secs(20)).await;
        assert!(holders.at(&key).ask(&WhichTerm, secs(5)).await.unwrap() > token);
        let steps = steps.borrow();
        assert!(steps.len() == 2 && steps[1].0 != runner && steps[1].1 > steps[0].1, "{steps:?}");
    });
}

#[test]
fn tokens_keep_rising_after_the_loss_of_all_files() {
    paused(async {
        let mut group: Group = Group::new(1, 3, 0).await;
        group.bootstrap().await;
        let mut tokens = Vec::new();
        for _ in 0..3 {
            let services = Services::start(&group.processes[0].node).await.unwrap();
            let fenced = services.fenced(group.client());
            for _ in 0..2 {
                tokens.push(fenced.while_claimed("cron", async |token| token).await.unwrap());
                sleep(secs(1)).await;
            }

            for i in 0..3 {
                group.kill(i).await;
                group.disks[i] = Disk::default();
            }
            for i in 0..3 {
                group.restart(i).await;
            }
            group.settle().await;
        }
        assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
    });
}

#[test]
fn concurrent_first_reads_of_a_row_let_only_one_write_succeed() {
    paused(async {
        let mut group: Group = Group::new(1, 3, 0).await;
        group.bootstrap().await;
        // Both the first row of the group, and a later row.
        for name in ["a", "b"] {
            let claims = (0..20).map(async |i| {
                sleep(ms(i)).await;
                let store = &group.processes[i as usize % 3].raft;
                let (version, value) = LeaseStore::read(store, name).await.unwrap();
                value.is_empty() && store.compare_and_swap(name, version, vec![1]).await.unwrap()
            });
            assert_eq!(join_all(claims).await.into_iter().filter(|is_stored| *is_stored).count(), 1);
        }
    });
}
