//! A randomized campaign for the example `gateway`, whose sockets are in memory here.
//!
//! Devices reconnect in bursts, 0 to 500 ms apart, and abandon their old sockets. During each burst, replicas pause,
//! fail, are deployed or get a wrong clock, and every replica sends commands. The properties are in [`Check`] and
//! in the ledger.
//!
//! # Excuses
//!
//! - A command may fail while its device reconnects, and during a fault.
//! - After a clock was set, the gateway may close a device's newest connection, but not twice in a row.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, GracefulShutdown, MemberState};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use memberlist_tests::campaign::{Arena, Campaign, Rng, by_tier, pick, seeds, spawn};
use memberlist_tests::{cluster_test, faults, ms, secs};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use self::devices::Devices;
use self::fleet::Fleet;

#[path = "../../../examples/gateway/devices.rs"]
mod devices;
mod fleet;
#[path = "../../../examples/gateway/lines.rs"]
mod lines;

const REPLICAS: usize = 3;

/// Each ID is a prefix of the next, with or without the separators of a name.
const IDS: [&str; 6] = ["a", "a/", "a/1", "a/1\"", "a/1\"/", "a/1\"/ä"];

/// The time after a fault in which the entries must settle. The gateway's timeouts, which close abandoned sockets too,
/// are longer.
const SETTLING_TIME: Duration = secs(3);

/// The time for which the gateway keeps a socket that has not answered its first ping.
const GREETING_TIMEOUT: Duration = secs(20);

const SEEDS: u64 = 40;

#[derive(Debug)]
enum Check {
    /// A command gets the answer to itself.
    OwnAnswer,
    /// Once the cluster has settled, each device has one connection, which is its newest.
    OneConnection,
    /// Once the cluster has settled, commands from all replicas succeed.
    CommandsSucceed,
    /// The gateway never takes a device's newest connection for an old one.
    NewestStaysOpen,
}

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    None,
    Pause(Duration),
    CrashOfTwo,
    LossOfTwoHosts,
    Deploy,
    ClockAhead(Duration),
    ClockBehind(Duration),
}

#[derive(Clone)]
struct App {
    devices: Devices,
    services: Services,
    shutdown: GracefulShutdown,
}

async fn start(node: Cluster) -> App {
    let shutdown = GracefulShutdown::on_signal(&node).unwrap();
    let services = Services::start(&node).await.unwrap();

    let server = shutdown.clone();
    spawn(async move {
        let serving = async {
            server.stop_serving().await;
            Ok(())
        };
        server.run(serving).await
    });
    App { devices: Devices::new(node, services.clone()), services, shutdown }
}

async fn inject(fleet: &Fleet, fault: Fault) {
    let cluster = &fleet.arena.cluster;
    let mut replicas = cluster.replicas();
    replicas.shuffle(&mut *fleet.arena.rng());
    let set_clock = |time| {
        fleet.has_wrong_clock.set(true);
        cluster.set_clock(faults::number_of(cluster, &replicas[0]), time);
    };

    match fault {
        Fault::None => {}
        Fault::Pause(duration) => faults::pause(cluster, &replicas[..1], duration).await,
        Fault::CrashOfTwo => faults::crash(cluster, &replicas[..2]).await,
        Fault::LossOfTwoHosts => faults::lose_hosts(cluster, &replicas[..2]).await,
        Fault::Deploy => drop(cluster.deploy(&cluster.random_deploy(), start).await),
        Fault::ClockAhead(skew) => set_clock(cluster.now() + skew),
        Fault::ClockBehind(skew) => set_clock(cluster.now() - skew),
    }
}

/// Waits until each replica regards exactly the running replicas as members.
async fn until_members_agree(cluster: &TestCluster) {
    let deadline = Instant::now() + secs(300);
    let is_up_to_date = |replica: &Replica| {
        let view = replica.node().view();
        view.count(MemberState::Alive) == cluster.replicas().len() && view.count(MemberState::Suspect) == 0
    };
    while !cluster.replicas().iter().all(is_up_to_date) {
        assert!(Instant::now() < deadline, "the members disagree");
        sleep(ms(100)).await;
    }
}

impl Campaign for Fleet {
    type Plan = ();
    type Step = Fault;

    fn draw(rng: &mut Rng) -> ((), Vec<Fault>) {
        // Half of the runs have correct clocks, and therefore no excuse for closing a newest connection.
        let kinds = if rng.random() { 6 } else { 8 };
        let draw_fault = |_| match rng.random_range(0..kinds) {
            0 => Fault::None,
            1 | 2 => Fault::Pause(pick(rng, &[ms(300), secs(2), secs(8), secs(40)])),
            3 => Fault::CrashOfTwo,
            4 => Fault::LossOfTwoHosts,
            5 => Fault::Deploy,
            6 => Fault::ClockAhead(pick(rng, &[ms(100), secs(2), secs(600)])),
            _ => Fault::ClockBehind(pick(rng, &[ms(100), secs(2), secs(600)])),
        };
        ((), (0..6).map(draw_fault).collect())
    }

    async fn start(arena: Arena, (): ()) -> Rc<Self> {
        arena.cluster.start(REPLICAS, start).await;
        let fleet = Self::new(arena);
        for device in 0..IDS.len() {
            fleet.connect(device);
        }
        fleet
    }

    async fn run_step(self: &Rc<Self>, fault: Fault) {
        let reconnects = join_all((0..IDS.len()).map(|device| self.reconnect_in_burst(device)));
        let delay = ms(self.arena.rng().random_range(0..1000));
        let delayed_fault = async {
            sleep(delay).await;
            inject(self, fault).await;
        };
        tokio::join!(reconnects, delayed_fault);
    }

    async fn send_traffic(self: &Rc<Self>) {
        self.send_commands().await;
    }

    async fn audit(self: &Rc<Self>) {
        let cluster = &self.arena.cluster;
        until_members_agree(cluster).await;
        sleep(SETTLING_TIME).await;
        self.audit_entries().await;
        sleep(GREETING_TIMEOUT).await;
        self.audit_sockets();
        self.commands.audit_runs();
        cluster.start(REPLICAS - cluster.replicas().len(), start).await;
    }
}

#[test]
fn each_device_keeps_its_newest_connection_and_no_command_runs_twice() {
    let totals = seeds(0..by_tier(16, SEEDS, 2000)).run_campaign::<Fleet>();
    totals.assert_covered(
        SEEDS,
        ["abandoned sockets", "replaced connections", "Acknowledged writes", "Unknown writes"],
    );
}

#[cluster_test]
async fn command_for_an_offline_or_invalid_device_fails_without_a_wait(cluster: TestCluster) {
    cluster.start(REPLICAS, start).await;
    let devices = cluster.app::<App>(0).devices;

    let began = Instant::now();
    for (id, expected) in [("lamp", "is offline"), ("*", "wildcard"), (&"x".repeat(300), "255 bytes")] {
        let error = devices.send(id, "on").await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[cluster_test]
async fn keepalive_closes_the_abandoned_socket_of_a_device_that_stays_offline(cluster: TestCluster) {
    cluster.start(REPLICAS, start).await;
    let fleet = Fleet::new(Arena::new(cluster.clone(), Rng::seed_from_u64(0)));
    let connection_count = || cluster.app::<App>(0).services.list("device/*").unwrap().len();

    fleet.connect(0);
    sleep(secs(200)).await;
    assert_eq!(connection_count(), 1);

    fleet.disconnect(0, fleet::OldSocket::Abandoned);
    sleep(secs(81)).await;
    assert_eq!(connection_count(), 0);
}
