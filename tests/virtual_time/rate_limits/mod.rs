//! The rate limiter on stable hosts, in deploys, in faults and under floods.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_memberlist::Cluster;
use actix_memberlist::metrics::RateLimitMetrics;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::testing::memory::Link;
use actix_memberlist_services::Services;
use actix_memberlist_services::rate_limit::{Decision, RateLimiter, RateLimiterBuilder};
use futures_util::future::join_all;
use memberlist_tests::campaign::seeds;
use memberlist_tests::{ms, secs};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, sleep_until};

mod campaign;
mod late_owners;
mod losses;
mod resets;

const BURST: u32 = 12;

/// With this period, no allowance returns during a test.
const YEAR: Duration = secs(365 * 86_400);

fn app(
    requests: u32,
    period: Duration,
    configure: fn(RateLimiterBuilder) -> RateLimiterBuilder,
) -> impl AsyncFn(Cluster) -> RateLimiter + Copy {
    async move |node| {
        configure(Services::start(&node).await.unwrap().rate_limiter("api", requests, period))
            .start()
            .unwrap()
    }
}

async fn start(cluster: &TestCluster, count: usize, app: impl AsyncFn(Cluster) -> RateLimiter + 'static) {
    cluster.start(count, app).await;
    sleep(secs(5)).await;
}

fn keys() -> Vec<String> {
    (0..40).map(|number| format!("user-{number}")).collect()
}

fn ready_limiters(cluster: &TestCluster) -> Vec<RateLimiter> {
    cluster.replicas().iter().filter(|replica| replica.is_ready()).map(|replica| replica.app()).collect()
}

/// Checks each key once on each limiter, concurrently, and adds up the allowed requests.
async fn check_all(limiters: &[RateLimiter], allowed: &mut BTreeMap<String, u32>) {
    let check = async |limiter: &RateLimiter, key: String| (limiter.check(&key).await.is_allowed, key);
    let checks = limiters.iter().flat_map(|limiter| keys().into_iter().map(|key| check(limiter, key)));
    let began = Instant::now();
    for (is_allowed, key) in join_all(checks).await {
        *allowed.entry(key).or_default() += u32::from(is_allowed);
    }
    assert!(began.elapsed() <= ms(55), "a check took {:?}", began.elapsed());
}

/// Sends requests for all keys until `event` has ended, and for `afterwards`. Returns the range of the numbers of
/// allowed requests.
async fn flood_during(
    cluster: &TestCluster,
    event: impl Future<Output = ()>,
    afterwards: Duration,
) -> (u32, u32) {
    let mut allowed = BTreeMap::new();
    let flood = async {
        loop {
            check_all(&ready_limiters(cluster), &mut allowed).await;
            sleep(ms(20)).await;
        }
    };
    tokio::select! {
        biased;
        () = async { event.await; sleep(afterwards).await } => {}
        _ = flood => {}
    }
    (*allowed.values().min().unwrap(), *allowed.values().max().unwrap())
}

/// Returns the number of requests that each key is allowed from now on, as a range.
async fn allowance(cluster: &TestCluster) -> (u32, u32) {
    flood_during(cluster, async {}, secs(2)).await
}

fn total(cluster: &TestCluster, metric: fn(&RateLimitMetrics) -> u64) -> u64 {
    cluster.all_replicas().iter().map(|replica| metric(&replica.node().metrics().rate_limits["api"])).sum()
}

/// The allowance of one key in a limiter that runs in a single process. All times are in milliseconds.
#[derive(Clone, Copy, Default)]
struct ReferenceKey {
    /// When the whole burst is available again.
    full_at: u64,
}

/// The decision of a [`ReferenceKey`].
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Expected {
    is_allowed: bool,
    remaining: u64,
    wait: u64,
}

impl ReferenceKey {
    /// The time in which a key gains one request.
    const INTERVAL: u64 = 700;
    /// The time in which a key gains its whole burst.
    const WINDOW: u64 = BURST as u64 * Self::INTERVAL;
    /// Exceeds the time that a request needs to reach its owner.
    const TOLERANCE: u64 = 10;

    /// Returns whether the key gains a request so close to `now` that the latency could decide the result.
    fn is_near_refill(self, now: u64) -> bool {
        let phase = self.full_at.wrapping_sub(now).wrapping_add(10 * Self::WINDOW) % Self::INTERVAL;
        let is_refilling = now < self.full_at + Self::TOLERANCE;
        is_refilling && !(Self::TOLERANCE..Self::INTERVAL - Self::TOLERANCE).contains(&phase)
    }

    fn check(&mut self, now: u64, cost: u32) -> Expected {
        let full_at_if_allowed = self.full_at.max(now) + u64::from(cost) * Self::INTERVAL;
        let wait = (full_at_if_allowed - now).saturating_sub(Self::WINDOW);
        let is_allowed = wait == 0;
        if is_allowed {
            self.full_at = full_at_if_allowed;
        }

        let remaining = (Self::WINDOW - self.full_at.saturating_sub(now)) / Self::INTERVAL;
        Expected { is_allowed, remaining, wait }
    }
}

impl Expected {
    fn assert_matches(&self, decision: &Decision, has_mixed_costs: bool, now: u64) {
        let Self { is_allowed, remaining, wait } = *self;
        let tolerance = ms(ReferenceKey::TOLERANCE);
        assert!(
            decision.is_allowed == is_allowed
                && u64::from(decision.remaining) >= remaining
                && decision.retry_after < ms(wait) + tolerance,
            "{decision:?} at {now}, not {remaining} and {wait} ms"
        );

        // A remembered refusal does not know of the cheaper requests that were allowed since.
        if is_allowed || !has_mixed_costs {
            assert!(
                u64::from(decision.remaining) == remaining && decision.retry_after + tolerance > ms(wait),
                "{decision:?} at {now}"
            );
        }
    }
}

#[test]
fn concurrent_callers_get_the_decisions_of_a_single_process() {
    for seed in seeds(0..4) {
        TestCluster::run(seed, async |cluster| {
            start(&cluster, 4, app(10, ms(10 * ReferenceKey::INTERVAL), |builder| builder.burst(BURST)))
                .await;
            let limiters = ready_limiters(&cluster);
            // Opening a link would delay the first request by more than the tolerance.
            check_all(&limiters, &mut BTreeMap::new()).await;

            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let mut reference = [ReferenceKey::default(); 8];
            let origin = Instant::now();
            let mut now = 0;
            let mut refusals = 0;
            for _ in 0..2000 {
                now += rng.random_range(10..200);
                sleep_until(origin + ms(now)).await;

                let key: usize = rng.random_range(0..8);
                let callers = rng.random_range(1..6);
                let has_mixed_costs = key >= 4;
                let cost = if has_mixed_costs { rng.random_range(0..4) } else { key as u32 };
                let reference_key = &mut reference[key];
                if reference_key.is_near_refill(now) {
                    continue;
                }

                let mut expected: Vec<_> = (0..callers).map(|_| reference_key.check(now, cost)).collect();
                let name = key.to_string();
                let checks = (0..callers).map(|_| limiters[rng.random_range(0..4)].check_cost(&name, cost));
                let mut decisions = join_all(checks).await;

                // Concurrent requests may be decided in any order.
                decisions.sort_by_key(|decision| (decision.is_allowed, decision.remaining));
                expected.sort_unstable();
                for (decision, expected) in decisions.iter().zip(&expected) {
                    expected.assert_matches(decision, has_mixed_costs, now);
                }
                refusals += expected.iter().filter(|expected| !expected.is_allowed).count();
            }
            assert!(refusals > 1000 && total(&cluster, |metrics| metrics.fallbacks) == 0, "{refusals}");
        });
    }
}

#[test]
fn flood_of_refused_requests_causes_no_traffic() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 3, app(BURST, YEAR, |builder| builder)).await;
        assert_eq!(allowance(&cluster).await, (BURST, BURST));
        cluster.partition(&[0], &[1, 2]);
        let (limiter, began) = (cluster.app::<RateLimiter>(0), Instant::now());
        for key in keys() {
            assert!(!limiter.check(&key).await.is_allowed && !limiter.check_cost(&key, 5).await.is_allowed);
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    });
}

#[test]
fn deploys_keep_the_usage_of_idle_keys_and_can_change_the_limit() {
    for seed in seeds(0..6) {
        TestCluster::run(seed, async |cluster| {
            start(&cluster, 3, app(BURST, YEAR, |builder| builder)).await;
            for _ in 0..3 {
                check_all(&ready_limiters(&cluster), &mut BTreeMap::new()).await;
            }
            cluster.deploy(&cluster.random_deploy(), app(BURST, YEAR, |builder| builder)).await;
            cluster.rolling_deploy(app(30, 2 * YEAR, |builder| builder)).await;
            sleep(secs(1)).await;
            assert_eq!(allowance(&cluster).await, (30 - 9, 30 - 9), "seed {seed}");
            assert_eq!(total(&cluster, |metrics| metrics.forgotten), 0);
        });
    }
}

/// If the burst is smaller than the number of replicas, a key can get one extra request from each replica instead.
///
/// If a stalled owner is declared dead and then resumes, its keys move back. A busy key can then get a second extra
/// burst, because the owner decides before it has received the usage. With `whole_burst_without_owner`, each extra
/// burst becomes one burst for each replica.
#[test]
fn move_or_crash_under_a_flood_admits_at_most_one_extra_burst() {
    for seed in seeds(0..15) {
        let event = ["join", "leave", "drain", "crash", "pause"][seed as usize % 5];
        TestCluster::run(seed, async |cluster| {
            let app = app(BURST, YEAR, |builder| builder);
            start(&cluster, 3 + seed as usize / 5 % 3, app).await;
            // With a single caller, no other replica knows that the keys are exhausted.
            for _ in 0..BURST {
                check_all(&[cluster.app(0)], &mut BTreeMap::new()).await;
            }
            let happen = async {
                match event {
                    "join" => cluster.start(1, app).await,
                    "leave" => drop(cluster.terminate(1, secs(10)).await),
                    "drain" => cluster.drain(1).await,
                    "crash" => cluster.kill(1).await,
                    _ => cluster.pause(1, secs(20)).await,
                }
            };
            let (_, extra) = flood_during(&cluster, happen, secs(10)).await;
            assert!(extra <= BURST, "{event}, seed {seed}: {extra}");
            assert!(event != "crash" || extra > 0);
        });
    }
}

#[test]
fn successor_of_a_crashed_owner_does_not_repeat_what_the_shares_have_allowed() {
    const FLOOD: Duration = secs(6);
    for (seed, (period, is_silent)) in (0..).zip([(YEAR, false), (secs(1), false), (FLOOD, true)]) {
        TestCluster::run(seed, async |cluster| {
            start(&cluster, 4, app(BURST, period, |builder| builder)).await;
            let (limiters, end) = ([0, 2, 3].map(|replica| cluster.app(replica)), Instant::now() + FLOOD);
            // No request is refused yet, so only the owners know that the keys are exhausted.
            join_all((0..BURST).map(|_| async { check_all(&limiters[..1], &mut BTreeMap::new()).await }))
                .await;
            // The flood uses up the shares before the crash is known, and continues while the owners change.
            let flood = async |limiter: &RateLimiter, key: &str| {
                let mut allowed = 0;
                while Instant::now() < end {
                    let decisions = join_all((0..4).map(|_| limiter.check(key))).await;
                    allowed += decisions.iter().filter(|decision| decision.is_allowed).count() as u32;
                    sleep(ms(4)).await;
                }
                allowed
            };
            let flood_everywhere = async |key: String| {
                join_all(limiters.iter().map(|limiter| flood(limiter, &key))).await.iter().sum::<u32>()
            };
            let crash =
                async { if is_silent { cluster.pause(1, FLOOD).await } else { cluster.kill(1).await } };
            let (allowed, ()) =
                tokio::join!(join_all(keys().into_iter().take(12).map(flood_everywhere)), crash);
            let usual = BURST * (FLOOD.as_secs() / period.as_secs()) as u32;
            let most = allowed.iter().max().unwrap();
            assert!((usual + 1..=usual + BURST).contains(most), "seed {seed}: {allowed:?}");
        });
    }
}

#[test]
fn replica_without_the_owner_decides_from_its_share_or_refuses_and_counts_that() {
    for refuses in [false, true] {
        TestCluster::run(1, async |cluster| {
            let configure =
                if refuses { RateLimiterBuilder::refuse_without_owner } else { |builder| builder };
            start(&cluster, 3, app(BURST, YEAR, configure)).await;
            cluster.partition(&[0], &[1, 2]);
            let (limiter, mut allowed) = ([cluster.app(0)], BTreeMap::new());
            for _ in 0..BURST {
                check_all(&limiter, &mut allowed).await;
            }
            let share = if refuses { 0 } else { BURST / 3 };
            let remote = allowed.values().filter(|count| **count == share).count() as u64;
            assert!(
                remote > 0 && allowed.values().all(|count| [share, BURST].contains(count)),
                "{allowed:?}"
            );

            cluster.heal();
            sleep(secs(10)).await;
            assert_eq!(total(&cluster, |metrics| metrics.fallbacks), remote * u64::from(BURST));
            assert_eq!(
                allowance(&cluster).await,
                (0, BURST - share),
                "the owners count the shares afterwards"
            );
        });
    }
}

#[test]
fn cost_above_the_burst_is_refused_without_asking_the_owner() {
    for configure in [RateLimiterBuilder::refuse_without_owner, |builder| builder] {
        TestCluster::run(1, async |cluster| {
            start(&cluster, 3, app(BURST, YEAR, configure)).await;
            cluster.partition(&[0], &[1, 2]);
            let (limiter, began) = (cluster.app::<RateLimiter>(0), Instant::now());
            let decisions = join_all(keys().iter().map(|key| limiter.check_cost(key, BURST + 1))).await;
            assert!(decisions.iter().all(|decision| decision.retry_after == Duration::MAX), "{decisions:?}");
            assert_eq!(began.elapsed(), Duration::ZERO);
        });
    }
}

#[test]
fn longer_timeout_waits_for_a_distant_owner() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 3, app(BURST, YEAR, |builder| builder.timeout(ms(500)))).await;
        cluster.network().set_default(Link { latency: ms(30)..ms(31), ..Link::default() });
        let limiter: RateLimiter = cluster.app(0);
        let decisions = join_all(keys().iter().map(|key| limiter.check(key))).await;
        assert!(decisions.iter().all(|decision| decision.remaining == BURST - 1), "{decisions:?}");
    });
}

#[test]
fn new_owner_answers_without_waiting_for_the_old_one() {
    for seed in seeds(0..3) {
        TestCluster::run(seed, async |cluster| {
            // No key is exhausted, so every check goes to an owner.
            let app = app(1_000_000, YEAR, |builder| builder);
            start(&cluster, 3, app).await;
            flood_during(&cluster, cluster.start(1, app), secs(5)).await;
            assert!(cluster.node(3).metrics().rate_limits["api"].keys > 0);
            assert_eq!(total(&cluster, |metrics| metrics.fallbacks), 0, "seed {seed}");
        });
    }
}

#[test]
fn owner_that_is_always_late_does_not_renew_the_shares() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 3, app(BURST, YEAR, |builder| builder)).await;
        cluster.network().set_default(Link { latency: ms(30)..ms(31), ..Link::default() });
        let (least, most) = allowance(&cluster).await;
        assert!(
            least >= BURST && most <= 2 * BURST && total(&cluster, |metrics| metrics.fallbacks) > 0,
            "{least} to {most}"
        );
    });
}

#[test]
fn each_side_of_a_partition_admits_at_most_one_burst() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 4, app(BURST, YEAR, |builder| builder)).await;
        cluster.partition(&[0, 1], &[2, 3]);
        let partition = async {
            sleep(secs(60)).await;
            cluster.heal();
        };
        let (least, most) = flood_during(&cluster, partition, secs(60)).await;
        assert!(least >= BURST && most <= 2 * BURST, "{least} to {most}");
        assert!(most > BURST, "both sides should allow requests");
    });
}

#[test]
fn flood_of_keys_stays_within_the_limit_and_does_not_reset_a_refused_client() {
    const KEYS: u64 = if cfg!(debug_assertions) { 300_000 } else { 10_000_000 };
    TestCluster::run(1, async |cluster| {
        // With a burst of one, each new key has a larger debt than the refused client.
        start(&cluster, 1, app(1, secs(3600), |builder| builder.max_keys(1 << 16))).await;
        let limiter: RateLimiter = cluster.app(0);
        assert!(limiter.check("ann").await.is_allowed && !limiter.check("ann").await.is_allowed);
        sleep(secs(1)).await;
        for key in 0..KEYS {
            assert!(limiter.check(&key.to_string()).await.is_allowed);
        }
        assert!(!limiter.check("ann").await.is_allowed);
        sleep(secs(1)).await;
        let (keys, forgotten) =
            (total(&cluster, |metrics| metrics.keys), total(&cluster, |metrics| metrics.forgotten));
        assert!(keys <= 1 << 16 && keys + forgotten == KEYS + 1, "{keys} and {forgotten}");
        sleep(secs(3605)).await;
        assert_eq!(total(&cluster, |metrics| metrics.keys), 0);
    });
}

#[test]
fn limiter_accepts_an_endless_timeout() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 3, app(BURST, YEAR, |builder| builder.timeout(Duration::MAX))).await;
        let limiters = ready_limiters(&cluster);

        let mut allowed = BTreeMap::new();
        for _ in 0..BURST {
            check_all(&limiters, &mut allowed).await;
        }
        assert_eq!(allowed, keys().into_iter().map(|key| (key, BURST)).collect());
    });
}

#[test]
fn invalid_settings_are_refused_and_a_dropped_limiter_frees_its_name_and_its_keys() {
    TestCluster::run(1, async |cluster| {
        start(&cluster, 1, app(BURST, YEAR, |builder| builder)).await;
        cluster.start(1, async |node| Services::start(&node).await.unwrap()).await;
        let services: Services = cluster.app(1);
        let error = |builder: RateLimiterBuilder| builder.start().unwrap_err().to_string();
        assert!(error(services.rate_limiter("api", 0, YEAR)).contains("more than zero"));
        assert!(error(services.rate_limiter("api", 1, Duration::MAX)).contains("ten years"));
        assert!(error(services.rate_limiter("", 1, YEAR)).contains("empty"));

        let second = services.rate_limiter("api", BURST, YEAR).start().unwrap();
        assert!(error(services.rate_limiter("api", 1, YEAR)).contains("already"));
        sleep(secs(2)).await;
        drop(second);
        sleep(secs(2)).await;
        check_all(&[cluster.app(0)], &mut BTreeMap::new()).await;
        sleep(secs(1)).await;
        let metrics = cluster.node(0).metrics().rate_limits.remove("api").unwrap();
        assert_eq!((metrics.keys, metrics.allowed, metrics.fallbacks), (40, 40, 0));

        drop(services.rate_limiter("api", BURST, YEAR).start().unwrap());
        let third = services.rate_limiter("api", BURST, YEAR).start().unwrap();
        sleep(secs(2)).await;
        let mut allowed = BTreeMap::new();
        for _ in 0..BURST {
            check_all(&[cluster.app(0), third.clone()], &mut allowed).await;
        }
        assert!(allowed.values().all(|count| *count == BURST - 1), "each key was used once: {allowed:?}");
    });
}
