//! Keys that are busy or idle while their slots move.

use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{Cluster, PeerMessage};
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Services};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::worker::both_modes;

/// Adds to the balance, and returns it. Before that, the account waits, and then adds 1 to another account, which
/// waits too.
#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
struct Deposit {
    amount: u32,
    wait: Duration,
    also_to: Option<(String, Duration)>,
}

struct Account {
    balance: u32,
    accounts: Keyed,
}

impl Actor for Account {
    type Context = Context<Self>;
}

impl Handler<Deposit> for Account {
    type Result = ResponseActFuture<Self, u32>;

    fn handle(&mut self, Deposit { amount, wait, also_to }: Deposit, _: &mut Context<Self>) -> Self::Result {
        let other = also_to.map(|(key, wait)| (self.accounts.at(&key), wait));
        let work = async move {
            sleep(wait).await;
            if let Some((other, wait)) = other {
                other.ask(&Deposit { amount: 1, wait, also_to: None }, secs(15)).await.unwrap();
            }
        };
        Box::pin(work.into_actor(self).map(move |(), account, _| {
            account.balance += amount;
            account.balance
        }))
    }
}

struct Bank {
    lease_store: Option<MemoryLeaseStore>,
    resumes: bool,
    idle: Duration,
}

impl Bank {
    fn all() -> impl Iterator<Item = Rc<Self>> {
        both_modes()
            .into_iter()
            .map(|lease_store| Rc::new(Self { lease_store, resumes: false, idle: secs(60) }))
    }

    fn app(self: &Rc<Self>) -> impl AsyncFn(Cluster) -> Keyed + use<> {
        let bank = self.clone();
        async move |node| {
            let services = Services::start(&node).await.unwrap();
            let accounts = services.keys("account");
            let open = move || Ok(Account { balance: 0, accounts: accounts.clone() });
            let builder = match bank.lease_store.clone() {
                None => services.keyed("account", async move |_| open()),
                Some(store) => {
                    services.fenced(store).lease(secs(30)).keyed("account", async move |_, _| open())
                }
            };
            let builder = builder.handles::<Deposit>().idle(bank.idle);
            let builder = if bank.resumes { builder.resume_after_move() } else { builder };
            builder
                .keep_state_with(|account| account.balance, |account, saved| account.balance = saved)
                .start()
                .unwrap()
        }
    }
}

async fn deposit_all(accounts: &Keyed, prefix: &str, keys: usize, deposit: Deposit) -> Vec<u32> {
    let ask = |key| accounts.at(&format!("{prefix}-{key}")).ask(&deposit, secs(25));
    join_all((0..keys).map(ask)).await.into_iter().map(Result::unwrap).collect()
}

fn amount(amount: u32) -> Deposit {
    Deposit { amount, ..Deposit::default() }
}

#[test]
fn idle_keys_do_not_wait_for_the_long_polls_in_their_slots_through_two_moves() {
    for bank in Bank::all() {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, bank.app()).await;
            let accounts = cluster.app::<Keyed>(0);
            deposit_all(&accounts, "idle", 300, amount(7)).await;
            let (polled, began) = (accounts.clone(), Instant::now());
            let polls = spawn(async move {
                deposit_all(&polled, "poll", 600, Deposit { wait: secs(15), ..amount(5) }).await
            });
            for _ in 0..2 {
                cluster.start(1, bank.app()).await;
                assert_eq!(deposit_all(&accounts, "idle", 300, amount(0)).await, [7; 300]);
            }
            assert!(!polls.is_finished(), "the moves took {:?}", began.elapsed());
            assert_eq!(deposit_all(&accounts, "poll", 600, amount(1)).await.iter().max(), Some(&6));
            assert!(polls.await.unwrap().iter().all(|balance| *balance >= 5));
            assert_eq!(deposit_all(&accounts, "poll", 600, amount(0)).await, [6; 600]);
        });
    }
}

#[test]
fn keys_that_ask_each_other_during_a_leave_finish_and_keep_their_states() {
    for bank in Bank::all() {
        TestCluster::run(1, async |cluster| {
            cluster.start(2, bank.app()).await;
            sleep(secs(3)).await;
            let (accounts, leaving) = (cluster.app::<Keyed>(1), cluster.node(0).view().local().id.clone());
            let keys = (0..).map(|key| format!("user-{key}"));
            let keys: Vec<_> =
                keys.filter(|key| accounts.at(key).node().as_ref() == Some(&leaving)).take(2).collect();
            let transfer = |(from, to): (usize, usize)| {
                let deposit = Deposit { amount: 10, wait: ms(700), also_to: Some((keys[to].clone(), ms(0))) };
                accounts.at(&keys[from]).ask(&deposit, secs(15))
            };
            let leave = async {
                sleep(ms(20)).await;
                cluster.terminate(0, secs(10)).await
            };
            let (results, report) = tokio::join!(join_all([(0, 1), (1, 0)].map(transfer)), leave);
            assert!(results.iter().all(Result::is_ok) && report.lost_states == 0, "{results:?}, {report:?}");
            for key in &keys {
                assert_eq!(accounts.at(key).ask(&amount(0), secs(5)).await, Ok(11));
            }
        });
    }
}

#[test]
fn states_keep_their_idle_age_when_they_move() {
    for resumes in [false, true] {
        let bank = Rc::new(Bank { lease_store: None, resumes, idle: secs(60) });
        TestCluster::run(1, async |cluster| {
            cluster.start(2, bank.app()).await;
            deposit_all(&cluster.app(0), "abandoned", 50, amount(7)).await;
            deposit_all(&cluster.app(0), "read", 50, amount(7)).await;
            for _ in 0..3 {
                sleep(secs(25)).await;
                cluster.deploy(&Deploy::default(), bank.app()).await;
                assert_eq!(deposit_all(&cluster.app(0), "read", 50, amount(0)).await, [7; 50]);
            }
            assert_eq!(deposit_all(&cluster.app(0), "abandoned", 50, amount(0)).await, [0; 50]);
        });
    }
}

#[test]
fn key_that_waits_for_another_key_during_a_move_begins_no_long_poll() {
    let bank = Rc::new(Bank { lease_store: None, resumes: false, idle: secs(60) });
    TestCluster::run(1, async |cluster| {
        cluster.start(1, bank.app()).await;
        let accounts = cluster.app::<Keyed>(0);
        let transfer = |key| {
            let deposit = Deposit { also_to: Some((format!("slow-{key}"), secs(8))), ..amount(7) };
            accounts.at(&format!("user-{key}")).ask(&deposit, secs(9))
        };
        let polls = async {
            sleep(secs(5)).await;
            deposit_all(&accounts, "user", 20, Deposit { wait: secs(10), ..amount(0) }).await
        };
        let (_, polls, ()) =
            tokio::join!(join_all((0..20).map(transfer)), polls, cluster.start(1, bank.app()));
        assert_eq!(polls, [7; 20]);
    });
}

#[test]
fn key_that_is_busy_on_its_previous_owner_does_not_expire() {
    let bank = Rc::new(Bank { lease_store: None, resumes: false, idle: secs(10) });
    TestCluster::run(1, async |cluster| {
        cluster.start(1, bank.app()).await;
        let accounts = cluster.app::<Keyed>(0);
        deposit_all(&accounts, "user", 20, amount(7)).await;
        // A request so soon after the last one does not update the idle age in the store.
        let polls = deposit_all(&accounts, "user", 20, Deposit { wait: secs(15), ..amount(0) });
        assert_eq!(tokio::join!(polls, cluster.start(1, bank.app())).0, [7; 20]);
        assert_eq!(deposit_all(&accounts, "user", 20, amount(0)).await, [7; 20]);
    });
}

#[test]
fn request_that_ends_during_a_partition_does_not_outrank_a_later_request_on_the_other_side() {
    let bank = Rc::new(Bank { lease_store: None, resumes: false, idle: secs(600) });
    TestCluster::run(1, async |cluster| {
        cluster.start(2, bank.app()).await;
        sleep(secs(3)).await;
        let accounts = cluster.app::<Keyed>(0);
        let far = cluster.node(1).view().local().id.clone();
        let mut all = (0..).map(|key| accounts.at(&format!("user-{key}")));
        let account = all.find(|account| account.node().as_ref() == Some(&far)).unwrap();
        account.ask(&amount(1), secs(5)).await.unwrap();

        let slow = spawn(account.ask(&Deposit { wait: secs(25), ..amount(100) }, secs(30)));
        sleep(ms(100)).await;
        cluster.partition(&[0], &[1]);
        sleep(secs(15)).await;
        assert_eq!(account.ask(&amount(10), secs(5)).await, Ok(11));

        sleep(secs(20)).await;
        assert!(slow.await.unwrap().is_err());
        cluster.heal();
        sleep(secs(30)).await;
        assert_eq!(account.ask(&amount(0), secs(5)).await, Ok(11));
    });
}
