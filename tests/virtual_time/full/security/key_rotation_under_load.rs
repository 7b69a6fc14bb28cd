//! Rotation of keys, labels and encryption under load, with membership churn and one unreachable member.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{
    Broadcast, Cluster, ClusterBuilder, Config, EncryptionMode, Evidence, MemberEvent, MemberState, Replay,
    Rollout, Sent, Until, UserBytes,
};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::campaign::seeds;
use memberlist_tests::recorder::{Recorder, Records, record};
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::time::{Instant, sleep, timeout};

use super::sealed_cluster::{key, keys, rotate};

/// The number of members that are reachable throughout the test.
const STEADY: usize = 10;

/// The member that cannot be reached for a while.
const AWAY: usize = 10;

/// The member that is restarted repeatedly, without a leave message.
const RESTARTED: usize = 11;

/// The initial number of members.
const NODES: usize = 12;

/// The first index of the nodes that join and leave.
const FIRST_TRANSIENT: usize = 20;

/// The member that leads the rotation.
const LEADER: usize = 4;

const ROTATION_TIMEOUT: Duration = secs(60);

/// The number of packets that steady members may drop per joining node because of an outdated key or label.
/// About one is expected in each direction.
const MAX_DROPS_PER_JOIN: u64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Key,
    Label,
    Seals,
}

/// When the member is partitioned: before the rotation, or after a node has applied the given step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum When {
    Before,
    During(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Brief,
    UntilDead,
}

/// Records the suspicions and deaths that the steady member `at` observes. While `is_away` is set, a member is
/// partitioned, and suspicions by and of that member are expected.
fn record_verdicts(
    at: usize,
    verdicts: Records<String>,
    is_away: Rc<Cell<bool>>,
) -> actix::Addr<Recorder<MemberEvent>> {
    Recorder::spawn(move |event| {
        let (member, why) = match &event {
            MemberEvent::Suspected { member, why, .. } | MemberEvent::Dead { member, why, .. } => {
                (member, why)
            }
            _ => return,
        };
        let away = format!("n{AWAY:03}");
        // The partitioned member's suspicions also arrive by push/pull.
        let its_word = &*why.by == away.as_str() || why.evidence == Evidence::PushPull;
        let excused = is_away.get() && (member.name() == away || its_word);
        // This member is killed deliberately and restarts immediately.
        let gone = member.name() == format!("n{RESTARTED:03}");
        if !excused && !gone {
            verdicts.borrow_mut().push(format!("n{at:03}: {event:?}"));
        }
    })
}

struct LoadScenario {
    world: World,
    change: Change,
    /// The user bytes received so far.
    heard: Rc<RefCell<Vec<UserBytes>>>,
    ear: Recipient<UserBytes>,
    verdicts: Rc<RefCell<Vec<String>>>,
    away: Rc<Cell<bool>>,
    /// Whether new nodes still join with the initial key and label.
    open: Cell<bool>,
    newcomers: Cell<u64>,
    restarted: RefCell<Option<Cluster>>,
    /// The time of the last restart.
    restarted_at: Cell<Instant>,
    starts: Cell<u64>,
}

impl LoadScenario {
    async fn set(seed: u64, change: Change) -> Self {
        let sealed = change != Change::Seals;
        let config =
            Config { gossip_verify_incoming: sealed, gossip_verify_outgoing: sealed, ..Config::lan() };
        let (heard, ear) = record();
        let mut stage = Self {
            world: World::new(seed, config),
            change,
            heard,
            ear: ear.recipient(),
            verdicts: Rc::default(),
            away: Rc::default(),
            open: Cell::new(true),
            newcomers: Cell::new(0),
            restarted: RefCell::default(),
            restarted_at: Cell::new(Instant::now()),
            starts: Cell::new(0),
        };
        for i in 0..NODES {
            let node = stage.start(i).await;
            if i == RESTARTED {
                *stage.restarted.borrow_mut() = Some(node);
            } else {
                stage.world.nodes.push(node);
            }
        }
        let restarted = stage.restarted.borrow().clone().expect("the node should be running");
        let joins = stage.world.nodes[1..].iter().chain([&restarted]).map(|node| node.join(&["10.0.0.1"]));
        for joined in join_all(joins).await {
            joined.expect("the join should succeed");
        }
        for (at, node) in stage.world.nodes.iter().enumerate() {
            assert_eq!(node.ready(Until::Members(NODES), ROTATION_TIMEOUT).await, Ok(true));
            if at < STEADY {
                let recorder = record_verdicts(at, stage.verdicts.clone(), stage.away.clone());
                node.subscribe(recorder.recipient(), Replay::None)
                    .expect("the node should be running")
                    .detach();
            }
        }
        stage
    }

    /// Returns a builder with the initial key and label, even for nodes that start later.
    fn builder(&self, i: usize) -> ClusterBuilder {
        self.starts.set(self.starts.get() + 1);
        let builder = self.world.builder(i).key(key(1)).label("old");
        // Joining nodes receive a new key or label, but do not learn that encryption is required.
        let required = self.world.nodes.iter().any(|node| node.sealing() == EncryptionMode::Required);
        let builder = if required { builder.config(Config::lan()) } else { builder };
        builder.rng_seed(self.starts.get() * 1000 + i as u64)
    }

    async fn start(&self, i: usize) -> Cluster {
        let node = self.builder(i).start().await.expect("the node should start");
        node.serve_bytes(self.ear.clone()).expect("the node should be running").detach();
        node
    }

    /// Sends messages and broadcasts between all steady members indefinitely.
    async fn traffic(&self, sent: &RefCell<Vec<(usize, usize, Sent)>>) {
        for round in 0.. {
            let from = round % STEADY;
            let node = &self.world.nodes[from];
            let _ = node.broadcast_bytes(Broadcast::new(format!("round {round}")));

            let to = (round * 7 + 3) % (STEADY + 1);
            let id = self.world.nodes[to].view().local().id.clone();
            if let Some(peer) = node.peer(&id) {
                let _ = peer.cast_bytes(Bytes::from_static(b"cast"));
                if let Ok(outcome) = peer.send_bytes(vec![7; 3000].into()) {
                    sent.borrow_mut().push((from, to, outcome));
                }
            }
            sleep(ms(130)).await;
        }
    }

    /// Adds, removes and restarts nodes, all with the initial key and label.
    async fn churn(&self) {
        for round in 0_usize.. {
            if !self.open.get() {
                sleep(secs(1)).await;
                continue;
            }
            self.newcomers.set(self.newcomers.get() + 2);
            let seed = addr(round % STEADY).to_string();
            let guest = self.start(FIRST_TRANSIENT + round % 5).await;
            let joined = guest.join(&[&seed]).await;
            let last = self.restarted.borrow_mut().take();
            if let Some(last) = last {
                last.shutdown().await;
            }
            self.restarted_at.set(Instant::now());
            let again = self.start(RESTARTED).await;
            let _ = again.join(&[&seed]).await;
            *self.restarted.borrow_mut() = Some(again);
            sleep(ms(1500)).await;
            if joined.is_ok() {
                let _ = guest.leave(secs(5)).await;
            }
            sleep(ms(500)).await;
            guest.shutdown().await;
            sleep(secs(1)).await;
        }
    }

    async fn roll(&self, within: Duration) -> Result<Rollout, Rollout> {
        let leader = &self.world.nodes[LEADER];
        match self.change {
            Change::Key => rotate(leader, 2, within).await,
            Change::Label => leader.relabel_cluster("new", within).await,
            Change::Seals => leader.seal_cluster(within).await,
        }
    }

    /// Returns the number of rotation steps that a node has applied.
    fn steps_at(&self, i: usize) -> usize {
        let node = &self.world.nodes[i];
        match self.change {
            Change::Key => {
                let keys = keys(node);
                let steps = [keys.contains(&key(2)), keys[0] == key(2), keys == [key(2)]];
                steps.into_iter().filter(|step| *step).count()
            }
            Change::Label => {
                let (own, hears) = node.labels();
                let says = own == "new";
                let steps = [says || hears.contains(&"new".to_owned()), says, says && hears.is_empty()];
                steps.into_iter().filter(|step| *step).count()
            }
            Change::Seals => match node.sealing() {
                EncryptionMode::Off => 0,
                EncryptionMode::Outgoing => 1,
                EncryptionMode::Required => 2,
            },
        }
    }

    /// Returns the names of the steps observable at a node, in order, and the name of the first step in a
    /// report.
    fn steps(&self) -> (&'static [&'static str], &'static str) {
        match self.change {
            Change::Key => (&["install", "use", "remove"], "install"),
            Change::Label => (&["hear", "say", "hear only"], "hear"),
            Change::Seals => (&["seal", "require seals"], "use"),
        }
    }

    async fn until_dead(&self) {
        let dead = |w: &World| w.all_hold(0..STEADY, AWAY, MemberState::Dead);
        self.world
            .wait_until(ROTATION_TIMEOUT, dead)
            .await
            .expect("all nodes should declare the member dead");
    }

    fn cut(&self) {
        self.away.set(true);
        let others: Vec<_> = (0..40).filter(|i| *i != AWAY).map(addr).collect();
        self.world.network.partition(&[addr(AWAY)], &others);
    }

    fn whole(&self) -> bool {
        (0..=AWAY).all(|i| self.world.all_hold(0..=AWAY, i, MemberState::Alive))
    }

    fn verdict(&self) {
        let verdicts = self.verdicts.borrow();
        assert!(verdicts.is_empty(), "{}", verdicts[..verdicts.len().min(5)].join("\n"));
    }

    /// Counts the packets that steady members dropped because of their label or encryption, by reason.
    fn lost(&self) -> BTreeMap<&'static str, u64> {
        let mut lost = BTreeMap::new();
        for node in &self.world.nodes[..STEADY] {
            let dropped = node.metrics().dropped;
            for reason in ["seal", "sealed", "unsealed", "label", "replayed", "reflected", "unaddressed"] {
                *lost.entry(reason).or_default() += dropped[reason];
            }
        }
        lost.retain(|_, lost| *lost > 0);
        lost
    }

    async fn change_with_one_away(&self, when: When, absence: Absence) {
        let within = match absence {
            Absence::Brief => secs(2),
            Absence::UntilDead => secs(45),
        };
        let (steps, first) = self.steps();
        sleep(secs(5)).await;
        let expected = match when {
            When::Before => {
                self.cut();
                if absence == Absence::UntilDead {
                    self.until_dead().await;
                }
                first
            }
            When::During(step) => steps[step],
        };
        let interrupted = async {
            if let When::During(step) = when {
                // The step has reached a member, but the leader cannot have checked it anywhere yet.
                let others = || (0..STEADY).filter(|i| *i != LEADER);
                while !others().any(|i| self.steps_at(i) > step) {
                    sleep(ms(1)).await;
                }
                self.cut();
            }
        };
        let (report, ()) = tokio::join!(self.roll(within), interrupted);
        let report = report.expect_err("one member is unreachable");
        // A member that has just restarted has had no time to respond.
        let new = self.restarted_at.get().elapsed() < secs(1);
        let excused = |name: &str| name == "n004" || (new && name == format!("n{RESTARTED:03}"));
        let missing: Vec<_> = report.failed.keys().map(|id| id.name()).filter(|n| !excused(n)).collect();
        let away = format!("n{AWAY:03}");
        assert_eq!((report.step, &missing[..]), (expected, &[away.as_str()][..]), "{report}");
        self.verdict();

        if absence == Absence::UntilDead {
            self.until_dead().await;
            let report = self.roll(secs(1)).await.expect_err("a dead member should block the rotation");
            let why = report.failed.iter().find(|(id, _)| id.name() == away).map(|(_, why)| why.clone());
            assert!(why.as_ref().is_some_and(|why| why.starts_with("member is dead: ")), "{why:?}");
        }
        self.world.network.heal();
        if absence == Absence::UntilDead {
            self.world.nodes[AWAY]
                .join(&["10.0.0.1", "10.0.0.2"])
                .await
                .expect("the old key or label should still be accepted");
        }
        let whole = self.world.wait_until(ROTATION_TIMEOUT, |_| self.whole()).await;
        assert!(whole.is_some(), "{}", self.world.disagreements(AWAY + 1));
        // Wait for the suspicions from the partition to spread.
        sleep(secs(10)).await;
        self.away.set(false);
        assert!(self.whole(), "{}", self.world.disagreements(AWAY + 1));

        let report = self.roll(ROTATION_TIMEOUT).await.unwrap_or_else(|report| panic!("{report}"));
        assert_eq!((report.step, report.failed.len()), (steps[steps.len() - 1], 0), "{report}");
        assert_eq!(report.acknowledged, report.members);
        for i in 0..=AWAY {
            assert_eq!(self.steps_at(i), steps.len(), "n{i:03}");
        }
        self.open.set(false);
        // A member that joined at the last moment must also drop the old key or label.
        let last = self.restarted.borrow().clone();
        if let Some(last) =
            last.filter(|last| self.world.nodes[LEADER].peer(&last.view().local().id).is_some())
        {
            let (own, hears) = last.labels();
            match self.change {
                Change::Key => assert_eq!(keys(&last), [key(2)]),
                Change::Label => assert_eq!((own.as_str(), hears.len()), ("new", 0)),
                Change::Seals => assert_eq!(last.sealing(), EncryptionMode::Required),
            }
        }
        // Wait for any suspicions to expire.
        sleep(secs(40)).await;
        assert!(self.whole(), "{}", self.world.disagreements(AWAY + 1));
        self.verdict();
    }
}

fn scenario(seed: u64, change: Change, when: When, absence: Absence) {
    paused(async {
        let stage = LoadScenario::set(seed, change).await;
        let sent = RefCell::default();
        tokio::select! {
            biased;
            () = stage.traffic(&sent) => unreachable!("it does not end"),
            () = stage.churn() => unreachable!("it does not end"),
            () = stage.change_with_one_away(when, absence) => {}
        }
        let sent = sent.into_inner();
        assert!(sent.len() > 200, "{} were sent", sent.len());
        for (from, to, outcome) in sent {
            let outcome =
                timeout(ROTATION_TIMEOUT, outcome).await.expect("each message should have an outcome");
            assert!(outcome.is_ok() || to == AWAY, "n{from:03} to n{to:03}: {outcome:?}");
        }
        assert!(stage.heard.borrow().len() > 3000, "{}", stage.heard.borrow().len());
        let lost = stage.lost();
        let newcomers = stage.newcomers.get();
        println!("{change:?} {when:?} {absence:?}: {newcomers} joins, dropped {lost:?}");
        assert!(newcomers >= 6, "{newcomers}");
        assert!(lost.values().sum::<u64>() <= newcomers * MAX_DROPS_PER_JOIN, "{lost:?}, {newcomers} joins");
    });
}

/// Runs a rotation under load, with a partition starting at each step. The partitioned member returns quickly
/// in one run and is declared dead in another.
fn with_one_away(change: Change, steps: usize) {
    for first in seeds(1..2) {
        for absence in [Absence::Brief, Absence::UntilDead] {
            let moments = (0..steps).map(When::During);
            for (seed, when) in (first..).zip([When::Before].into_iter().chain(moments)) {
                scenario(seed, change, when, absence);
            }
        }
    }
}

#[test]
fn key_rotation_under_load_reports_an_unreachable_member() {
    with_one_away(Change::Key, 3);
}

#[test]
fn label_change_under_load_reports_an_unreachable_member() {
    with_one_away(Change::Label, 3);
}

#[test]
fn enabling_encryption_under_load_reports_an_unreachable_member() {
    with_one_away(Change::Seals, 2);
}

#[test]
fn retry_reunites_a_cluster_after_concurrent_rotations() {
    for seed in seeds(1..4) {
        paused(async {
            let stage = LoadScenario::set(seed, Change::Key).await;
            let [leader, next] = [LEADER, LEADER + 1].map(|i| &stage.world.nodes[i]);
            let (one, other) = tokio::join!(rotate(leader, 8, secs(6)), rotate(next, 9, secs(6)));
            assert!(one.is_err() || other.is_err(), "{one:?} {other:?}");
            let report = rotate(leader, 8, secs(60)).await.unwrap_or_else(|report| panic!("{report}"));
            assert_eq!((report.members, report.acknowledged), (NODES, NODES));
            let whole = stage.world.wait_until(ROTATION_TIMEOUT, |_| stage.whole()).await;
            assert!(whole.is_some(), "{}", stage.world.disagreements(AWAY + 1));
            assert!(stage.world.nodes.iter().all(|node| keys(node) == [key(8)]));
        });
    }
}
