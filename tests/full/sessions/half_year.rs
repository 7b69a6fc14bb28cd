//! Months of traffic on three replicas, with a deploy, a crash and a partition each day. The budgets and the traffic
//! are scaled down by the same factor. `SESSION_DAYS` and `SESSION_SCALE` change the length and that factor.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use memberlist_tests::campaign::seeds;
use memberlist_tests::secs;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::browser::*;
use super::harness::site::Response;
use super::*;

const LOGINS_A_DAY: f64 = 50_000.0;
const LOGOUTS_A_DAY: f64 = 20_000.0;
const CRAWLERS_A_DAY: f64 = 5.0 * 24.0 * 3600.0;

/// The default of both budgets, and the part of a map's memory that does not grow with its entries.
const BUDGET: usize = 80 << 20;
const FIXED_MEMORY: usize = 17 << 10;

/// A crashed replica is replaced by one with the disk of one of this many earlier replicas, which is up to ten days old.
const OLD_DISKS: usize = 40;

fn variable(name: &str, default: usize) -> usize {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

#[derive(Clone)]
struct Replica {
    site: Site,
    disk: MemoryStore,
}

struct User {
    name: String,
    cookie: String,
    /// The hours of the next and of the last visit.
    next_visit: usize,
    last_visit: usize,
    logs_out: bool,
}

struct Simulation {
    cluster: TestCluster,
    rng: Xoshiro256PlusPlus,
    scale: usize,
    hour: usize,
    users: Vec<User>,
    /// The cookies of sessions that were logged out or renewed.
    ended: Vec<String>,
    old_disks: VecDeque<MemoryStore>,
    /// The disk of the next replica that starts. It gets a new disk otherwise.
    next_disk: Rc<RefCell<Option<MemoryStore>>>,
    /// The evictions of crawlers' sessions and of revocations on the replicas that have stopped.
    evictions: [u64; 2],
}

impl Simulation {
    fn app(&self) -> impl AsyncFn(Cluster) -> Replica + use<> {
        let (budget, next_disk) = (BUDGET / self.scale + FIXED_MEMORY, self.next_disk.clone());
        async move |node| {
            let disk = next_disk.take().unwrap_or_default();
            let options = SessionOptions::new().max_bytes(budget).max_revocation_bytes(budget);
            let store = app_with(options.persist_in_memory(disk.clone()))(node.clone()).await;
            node.add_readiness_check(&store);
            Replica { site: Site::new(Adapter::Actix12, store).sliding(Ttl::DAY), disk }
        }
    }

    fn replica(&self, number: usize) -> Replica {
        self.cluster.app(number)
    }

    async fn send(&mut self, uri: &str, cookie: &str) -> Response {
        let number = self.rng.random_range(0..self.cluster.replicas().len());
        self.replica(number).site.send(uri, cookie).await
    }

    /// Returns how many events happen in this hour.
    fn count(&mut self, a_day: f64) -> usize {
        (a_day / 24.0 / self.scale as f64 + self.rng.random::<f64>()) as usize
    }

    async fn log_users_in(&mut self) {
        for number in 0..self.count(LOGINS_A_DAY) {
            let form = self.send("user=guest", "").await.cookie.expect("the login form has a session");
            let name = format!("user-{}-{number}", self.hour);
            let cookie =
                self.send(&format!("renew user={name}"), &form).await.cookie.expect("the login works");
            // Most users stay for a few hours, and some for weeks.
            let stay = if self.rng.random_ratio(1, 50) {
                self.rng.random_range(48..28 * 24)
            } else {
                self.rng.random_range(1..5)
            };
            let logs_out = self.rng.random_bool(LOGOUTS_A_DAY / LOGINS_A_DAY);
            self.users.push(User {
                name,
                cookie,
                next_visit: self.hour + 1,
                last_visit: self.hour + stay,
                logs_out,
            });
            self.ended.push(form);
        }
    }

    /// Lets the users visit and log out. In a partition, a cookie is used on both sides after its logout.
    async fn visit(&mut self, is_partitioned: bool) {
        for mut user in std::mem::take(&mut self.users) {
            if user.next_visit <= self.hour {
                let response = self.send("me", &user.cookie).await;
                assert_eq!(response.body, user.name, "an active user was logged out in hour {}", self.hour);
                user.next_visit = user.last_visit.min(self.hour + self.rng.random_range(1..22));
            }
            if self.hour < user.last_visit {
                self.users.push(user);
            } else if user.logs_out {
                assert_eq!(self.send("logout", &user.cookie).await.status, 401);
                for _ in 0..if is_partitioned { 3 } else { 0 } {
                    self.send("user=thief", &user.cookie).await;
                }
                self.ended.push(user.cookie);
            }
        }
    }

    /// Checks the latest ended sessions and a sample of those that an old disk may have, on every replica.
    async fn check_ended(&mut self) {
        let [latest, recent] =
            [10, 1_000_000 / self.scale].map(|count| &self.ended[self.ended.len().saturating_sub(count)..]);
        let sample: Vec<_> = recent.sample(&mut self.rng, 10).chain(latest).cloned().collect();
        for (number, cookie) in (0..3).flat_map(|number| sample.iter().map(move |cookie| (number, cookie))) {
            let response = self.replica(number).site.send("me", cookie).await;
            assert_eq!(response.status, 401, "an ended session works in hour {}: {response:?}", self.hour);
        }
    }

    fn retire(&mut self, number: usize) {
        let (sessions, revoked) =
            (metrics(&self.cluster.node(number), ""), metrics(&self.cluster.node(number), ".revoked"));
        assert!(sessions.bytes <= sessions.budget && sessions.evictions_in_use == 0, "{sessions:?}");
        assert!(revoked.bytes <= revoked.budget, "{revoked:?}");
        self.evictions = [self.evictions[0] + sessions.evictions, self.evictions[1] + revoked.evictions];
        self.old_disks.push_front(self.replica(number).disk);
        self.old_disks.truncate(OLD_DISKS);
    }

    async fn crash(&mut self) {
        let number = self.rng.random_range(0..3);
        self.retire(number);
        self.cluster.kill(number).await;
        self.visit(false).await;
        let disk = self.old_disks.remove(self.rng.random_range(0..self.old_disks.len()));
        self.next_disk.replace(disk);
        self.cluster.start(1, self.app()).await;
        self.check_ended().await;
    }

    async fn partition(&mut self) {
        self.cluster.partition(&[0], &[1, 2]);
        self.visit(true).await;
        self.cluster.run_for(secs(self.rng.random_range(0..30))).await;
        self.cluster.heal();
        self.cluster.run_for(secs(45)).await;
        self.check_ended().await;
    }

    async fn run_day(&mut self) {
        let [deploy, crash, partition] = [0..8, 8..16, 16..24].map(|hours| self.rng.random_range(hours));
        for hour in 0..24 {
            if hour == deploy {
                (0..3).for_each(|number| self.retire(number));
                self.cluster.rolling_deploy(self.app()).await;
            } else if hour == crash {
                self.crash().await;
            } else if hour == partition {
                self.partition().await;
            }
            self.visit(false).await;
            self.log_users_in().await;
            let stores = [0, 1, 2].map(|number| self.replica(number).site);
            crawl(&stores, self.count(CRAWLERS_A_DAY)).await;
            advance(&self.cluster, HOUR).await;
            self.hour += 1;
        }
    }
}

#[test]
fn no_login_fails_no_active_user_is_logged_out_and_no_ended_session_returns() {
    let (days, scale) = (variable("SESSION_DAYS", 12), variable("SESSION_SCALE", 1000));
    for seed in seeds("SESSION", 1).0 {
        TestCluster::run(seed, async |cluster| {
            let (rng, (users, ended, old_disks, next_disk)) =
                (Xoshiro256PlusPlus::seed_from_u64(seed), Default::default());
            let mut simulation = Simulation {
                cluster,
                rng,
                scale,
                hour: 0,
                users,
                ended,
                old_disks,
                next_disk,
                evictions: [0; 2],
            };
            simulation.cluster.start(3, simulation.app()).await;
            for _ in 0..days {
                simulation.run_day().await;
            }
            let Simulation { ended, evictions, .. } = &simulation;
            println!("seed {seed}: {days} days, {} ended sessions, evictions {evictions:?}", ended.len());
            assert!(evictions.iter().all(|count| *count > 0), "the budgets were never full: {evictions:?}");
        });
    }
}
