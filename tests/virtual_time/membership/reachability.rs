//! Reachability: changing host addresses, unreachable nodes, and socket errors caused by peers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::discover::JoinState;
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Config, MemberState, NodeEvent};
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::campaign::seeds;
use memberlist_tests::moving_host::{Machine, anywhere, eth, host};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::{sleep, timeout};

/// Maximum time until peers learn of an address change: three interface checks, plus gossip.
const ADDRESS_CHANGE_TIMEOUT: Duration = secs(20);

/// Maximum time from startup until a node detects that it is unreachable.
const UNREACHABLE_TIMEOUT: Duration = secs(180);

const DOCKER: (&str, IpAddr) = ("docker0", IpAddr::V4(std::net::Ipv4Addr::new(172, 17, 0, 1)));

/// Returns whether all nodes see node `of` as alive at address `at`.
fn is_at(world: &World, of: usize, at: SocketAddr) -> bool {
    let name = format!("n{of:03}");
    (0..world.nodes.len()).all(|i| {
        let view = world.nodes[i].view();
        view.get(&name).is_some_and(|member| member.state == MemberState::Alive && member.addr == at)
    })
}

#[test]
fn node_started_before_its_host_has_an_address_is_soon_known_by_it() {
    paused(async {
        let mut world = World::cluster(1, Config::lan(), 3).await;
        let machine = Machine::new(&world, &[3], host(&[DOCKER]));
        let node = world.builder(3).bind_addr(anywhere()).network(machine.clone()).seeds(seed(0));
        world.add(node).await;
        let own = |world: &World| world.nodes[3].view().local().clone();
        assert_eq!(own(&world).addr, SocketAddr::new(DOCKER.1, 7946));
        sleep(secs(60)).await;
        machine.moves(0, host(&[eth(3), DOCKER]));
        let run = own(&world).id.clone();
        assert!(world.wait_until(ADDRESS_CHANGE_TIMEOUT, |world| is_at(world, 3, addr(3))).await.is_some());
        assert_eq!(own(&world).id, run, "the instance is unchanged");
        sleep(secs(60)).await;
        assert!(is_at(&world, 3, addr(3)), "{}", world.disagreements(4));
        assert!(world.nodes[3].join_state() == JoinState::Joined);
    });
}

#[test]
fn node_announces_a_new_host_address_unless_its_own_was_configured() {
    paused(async {
        let mut world = World::cluster(2, Config::lan(), 3).await;
        let machines = [3, 4].map(|i| Machine::new(&world, &[i, i + 10], host(&[eth(i), DOCKER])));
        for (i, machine) in [3, 4].into_iter().zip(&machines) {
            machine.moves(0, host(&[eth(i), DOCKER]));
            let node = world.builder(i).bind_addr(anywhere()).network(machine.clone()).seeds(seed(0));
            world.add(if i == 4 { node.advertise_addr(addr(4)) } else { node }).await;
        }
        let met = |world: &World| is_at(world, 3, addr(3)) && is_at(world, 4, addr(4));
        assert!(world.wait_until(secs(10), met).await.is_some());
        // A transient address during network reconfiguration is ignored.
        machines[0].moves(0, host(&[eth(99)]));
        sleep(secs(5)).await;
        machines[0].moves(0, host(&[eth(3), DOCKER]));
        sleep(secs(30)).await;
        assert_eq!(world.nodes[3].view().local().incarnation, 2, "only the phase has changed");

        for (i, machine) in [3, 4].into_iter().zip(&machines) {
            machine.moves(1, host(&[eth(i + 10), DOCKER]));
        }
        let moved = |world: &World| {
            (0..4).all(|i| {
                world.nodes[i]
                    .view()
                    .get("n003")
                    .is_some_and(|m| m.addr == addr(13) && m.state == MemberState::Alive)
            })
        };
        assert!(
            world.wait_until(ADDRESS_CHANGE_TIMEOUT, moved).await.is_some(),
            "{}",
            world.disagreements(5)
        );
        sleep(secs(60)).await;
        assert!(moved(&world));
        assert_eq!(world.nodes[4].view().local().addr, addr(4));
    });
}

/// Returns the `Reachable` and `Unreachable` events.
fn reports(events: &RefCell<Vec<NodeEvent>>) -> Vec<NodeEvent> {
    let mut events = events.borrow().clone();
    events.retain(|event| matches!(event, NodeEvent::Unreachable { .. } | NodeEvent::Reachable));
    events
}

#[test]
fn unreachable_node_reports_it_and_recovers() {
    paused(async {
        let mut world = World::cluster(3, Config::lan(), 5).await;
        // The advertised address is wrong at first. Later, that address is forwarded to the node.
        let machine = Machine::new(&world, &[5, 55], host(&[eth(5)]));
        world.network.unplug(addr(55));
        let (events, listener) = record();
        // A node without seeds asks no peer to dial it, and learns of the fault from missing probes.
        let node = world.builder(5).advertise_addr(addr(55)).network(machine);
        world.add(node.subscribe_node(listener.recipient())).await;
        world.join([5]).await;
        let is_ready = |world: &World| world.nodes[5].join_state().is_ready();
        assert!(world.wait_until(secs(5), is_ready).await.is_some(), "the problem is not detected yet");
        assert!(world.wait_until(UNREACHABLE_TIMEOUT, |world| !is_ready(world)).await.is_some());

        let state = world.nodes[5].join_state();
        assert!(matches!(state, JoinState::Unreachable { .. }), "{state}");
        let says = format!("peers try to reach it at {}, which is not an address of this host", addr(55));
        for text in [
            state.to_string(),
            world.nodes[5].why("n005").expect("the node records the suspicion").to_string(),
        ] {
            assert!(text.contains(&says), "{text}");
        }
        assert!(
            !world.nodes[5].join_state().is_ready() && (0..5).all(|i| world.nodes[i].join_state().is_ready())
        );
        sleep(secs(300)).await;
        assert!(matches!(reports(&events)[..], [NodeEvent::Unreachable { .. }]), "{:?}", reports(&events));

        world.network.plug_in(addr(55));
        assert!(world.wait_until(secs(60), is_ready).await.is_some());
        sleep(secs(300)).await;
        assert!(is_ready(&world) && is_at(&world, 5, addr(55)));
        assert!(matches!(reports(&events)[..], [_, NodeEvent::Reachable]), "{:?}", reports(&events));
    });
}

#[test]
fn node_behind_loss_a_cut_or_a_pause_does_not_report_itself_unreachable() {
    for seed in seeds(1..4) {
        paused(async move {
            let world = World::cluster(seed, Config::lan(), 6).await;
            let (events, listener) = record();
            for node in &world.nodes {
                node.subscribe_node(listener.clone().recipient()).expect("the node is running").detach();
            }
            let deaths =
                |world: &World| -> u64 { world.nodes.iter().map(|node| node.metrics().dead_messages).sum() };
            let all: Vec<_> = (0..6).map(addr).collect();
            // Node 5 loses most incoming packets.
            world.network.set_inward(addr(5), Some(Link::lossy(0.8)));
            sleep(secs(600)).await;
            world.network.set_inward(addr(5), None);
            for apart in [1, 3] {
                world.network.partition(&all[..apart], &all[apart..]);
                sleep(secs(120)).await;
                world.network.heal();
                sleep(secs(120)).await;
            }
            world.network.pause(addr(2));
            sleep(secs(120)).await;
            world.network.resume(addr(2));
            sleep(secs(120)).await;
            assert!(deaths(&world) > 0, "the faults must cause dead messages");
            assert!(reports(&events).is_empty(), "seed {seed}: {:?}", reports(&events));
        });
    }
}

/// Simulates Windows sockets, where a datagram to a closed port makes a later call fail.
#[derive(Clone, Default)]
struct WindowsErrors {
    /// The addresses whose ports are closed.
    closed: Arc<Mutex<BTreeSet<SocketAddr>>>,
    /// Number of upcoming reads that fail.
    waiting: Arc<AtomicU64>,
    /// Number of upcoming sends that fail.
    unsent: Arc<AtomicU64>,
    /// Number of streams that close before they are accepted.
    ended: Arc<AtomicU64>,
    calls: Arc<AtomicU64>,
}

impl WindowsErrors {
    fn closed(&self) -> MutexGuard<'_, BTreeSet<SocketAddr>> {
        self.closed.lock().expect("lock poisoned")
    }

    fn tell(&self, errors: &AtomicU64) -> io::Result<()> {
        let told = errors.try_update(Relaxed, Relaxed, |waiting| waiting.checked_sub(1));
        if told.is_err() {
            return Ok(());
        }
        self.calls.fetch_add(1, Relaxed);
        Err(io::ErrorKind::ConnectionReset.into())
    }
}

impl Alteration for WindowsErrors {
    fn is_readable(&self) -> bool {
        self.waiting.load(Relaxed) > 0
    }

    fn before_recv(&self) -> io::Result<()> {
        self.tell(&self.waiting)
    }

    fn before_send(&self, _: &[u8], _: SocketAddr, to: SocketAddr) -> io::Result<bool> {
        if self.closed().contains(&to) {
            self.waiting.fetch_add(1, Relaxed);
            return Ok(false);
        }
        self.tell(&self.unsent).map(|()| true)
    }

    fn before_accept(&self) -> io::Result<()> {
        self.tell(&self.ended)
    }
}

/// Starts a cluster in which node 0 has a simulated Windows socket.
async fn with_windows(nodes: usize) -> (World, WindowsErrors) {
    let mut world = World::new(7, Config::lan());
    let errors = WindowsErrors::default();
    let network = Altered(world.network.clone(), errors.clone());
    world.add(world.builder(0).network(network)).await;
    world.start(nodes - 1).await;
    world.meet().await;
    (world, errors)
}

#[test]
fn socket_errors_for_closed_ports_of_peers_do_not_delay_reading() {
    paused(async {
        let (world, answers) = with_windows(22).await;
        for i in 2..22 {
            world.kill(i).await;
            answers.closed().insert(addr(i));
        }
        for i in 0..15 {
            sleep(ms(300)).await;
            answers.unsent.store(1, Relaxed);
            let answer = world.nodes[1].ping("n000", addr(0)).await;
            assert!(matches!(answer, Ok(rtt) if rtt < ms(20)), "ping {i}: {answer:?}");
        }
        assert!(answers.calls.load(Relaxed) > 20, "the socket reported errors");
        // Streams that close before they are accepted cause no delay either.
        answers.ended.store(20, Relaxed);
        let joined = timeout(ms(50), world.nodes[1].join(&[&seed(0)])).await;
        assert!(matches!(joined, Ok(Ok(_))), "{joined:?}");
        assert_eq!(answers.ended.load(Relaxed), 0);
    });
}

#[test]
fn socket_with_only_peer_errors_is_polled_with_backoff() {
    paused(async {
        let (_world, answers) = with_windows(2).await;
        for errors in [&answers.waiting, &answers.ended] {
            let before = answers.calls.load(Relaxed);
            errors.store(100_000, Relaxed);
            sleep(secs(10)).await;
            let calls = answers.calls.load(Relaxed) - before;
            assert!((64..5_000).contains(&calls), "{calls} calls in ten seconds");
            errors.store(0, Relaxed);
            sleep(secs(2)).await;
        }
    });
}
