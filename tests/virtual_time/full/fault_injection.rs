//! Fault injection between nodes, in memory and on sockets. Each test checks the effect of a fault and that
//! the cluster recovers.

use std::time::Duration;

use actix::Message;
use actix_memberlist::network::faulty::{Everyone, Faulty, NoSuchPeer};
use actix_memberlist::network::memory::MemoryNetwork;
use actix_memberlist::network::{Network, SystemNetwork};
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{Cause, Cluster, Config, MemberState, NotSent, PeerMessage, Until};
use memberlist_tests::loopback::{local, started};
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

/// Timeout for each wait, in real time. It allows for a slow machine.
const WAIT_TIMEOUT: Duration = secs(60);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Note(u64);

/// The head of an upload.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Parcel(u64);

/// Records the numbers of the notes and parcels that a node receives after this call.
fn listen(node: &Cluster) -> Records<u64> {
    let received = Records::default();
    let notes = received.clone();
    let on_note = Recorder::spawn(move |Note(number): Note| notes.borrow_mut().push(number));
    let parcels = received.clone();
    let on_parcel = Recorder::spawn(move |parcel: Upload<Parcel>| parcels.borrow_mut().push(parcel.head.0));

    node.serve(on_note.recipient()).unwrap().detach();
    node.serve_upload(on_parcel.recipient()).unwrap().detach();
    received
}

/// Waits until `node` sees the member `name` in `state`.
async fn holds(node: &Cluster, name: &str, state: MemberState) {
    let seen = async {
        while node.view().get(name).map(|member| member.state) != Some(state) {
            sleep(ms(20)).await;
        }
    };
    let seen = timeout(WAIT_TIMEOUT, seen).await;
    assert!(seen.is_ok(), "{name} is {:?}, not {state}", node.view().get(name).map(|m| m.state));
}

#[test]
fn partition_between_two_of_three_members_only_delays_messages() {
    with_cluster(1, Config::lan(), 3, async |world| {
        let (a, b) = (&world.nodes[0], &world.nodes[1]);
        let (at_a, at_b) = (listen(a), listen(b));
        let (to_a, to_b) = (world.peer(1, 0), world.peer(0, 1));
        // Links in both directions are up, and the cut affects them whichever side has dialled.
        to_b.send(&Note(0)).unwrap().await.unwrap();
        to_a.send(&Note(0)).unwrap().await.unwrap();
        a.faults().cut(b).unwrap();
        let sent = [to_b.send(&Note(1)).unwrap(), to_a.send(&Note(1)).unwrap()];
        let mut sent = futures_util::future::join_all(sent);
        assert!(timeout(secs(8), &mut sent).await.is_err(), "a message passed through the partition");
        assert!(world.all_hold(0..3, 0, MemberState::Alive) && world.all_hold(0..3, 1, MemberState::Alive));
        assert_eq!((at_a.borrow().len(), at_b.borrow().len()), (1, 1));
        a.faults().heal(b).unwrap();
        assert_eq!(timeout(WAIT_TIMEOUT, sent).await.unwrap(), [Ok(()), Ok(())]);
        sleep(ms(10)).await;
        assert_eq!((&*at_a.borrow(), &*at_b.borrow()), (&vec![0, 1], &vec![0, 1]));
    });
}

#[test]
fn paused_peer_stays_a_member_and_gets_its_messages_in_order_later() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let (a, b) = (&world.nodes[0], &world.nodes[1]);
        let (at_a, at_b) = (listen(a), listen(b));
        let (to_a, to_b) = (world.peer(1, 0), world.peer(0, 1));
        to_b.send(&Note(0)).unwrap().await.unwrap();
        to_a.send(&Note(0)).unwrap().await.unwrap();
        a.faults().pause(&to_b).unwrap();
        let mut sent: Vec<_> = (1..100).map(|n| to_b.send(&Note(n)).unwrap()).collect();
        sent.push(to_a.send(&Note(1)).unwrap());
        sleep(secs(20)).await;
        assert!(world.all_hold(0..2, 0, MemberState::Alive) && world.all_hold(0..2, 1, MemberState::Alive));
        assert_eq!((at_a.borrow().len(), at_b.borrow().len(), to_b.status().queued), (1, 1, 99));
        a.faults().resume(&to_b).unwrap();
        let sent = timeout(WAIT_TIMEOUT, futures_util::future::join_all(sent)).await.unwrap();
        assert!(sent.iter().all(Result::is_ok), "{sent:?}");
        sleep(ms(10)).await;
        assert_eq!((at_a.borrow().len(), &*at_b.borrow()), (2, &(0..100).collect::<Vec<_>>()));
    });
}

#[test]
fn peer_faults_apply_to_a_stream_once_the_peer_identifies_itself() {
    with_cluster(7, Config::lan(), 2, async |world| {
        let (a, b) = (&world.nodes[0], &world.nodes[1]);
        let heard = listen(a);
        let to_a = world.peer(1, 0);
        // Node a accepts connections from b, but receives no data on them.
        a.faults().from(b).unwrap().stall();
        let note = to_a.send(&Note(1)).unwrap();
        let parcel = to_a.upload(&Parcel(2), futures_util::stream::iter([Ok(vec![0; 100].into())]));
        let both = async { tokio::join!(note, parcel) };
        let mut both = std::pin::pin!(both);
        assert!(timeout(secs(5), &mut both).await.is_err());
        assert!(heard.borrow().is_empty());
        a.faults().heal(b).unwrap();
        assert_eq!(timeout(WAIT_TIMEOUT, both).await.unwrap(), (Ok(()), Ok(())));
        sleep(ms(10)).await;
        heard.borrow_mut().sort_unstable();
        assert_eq!(*heard.borrow(), [1, 2]);
    });
}

#[test]
fn pause_beyond_the_link_window_gives_each_message_its_outcome() {
    with_cluster(3, Config::lan(), 2, async |world| {
        let (a, b) = (&world.nodes[0], &world.nodes[1]);
        let heard = listen(b);
        let to_b = world.peer(0, 1);
        to_b.send(&Note(0)).unwrap().await.unwrap();
        a.faults().pause(b).unwrap();
        // The first message is in flight. After the connection is abandoned, later messages wait for a new
        // connection.
        let under_way = to_b.send(&Note(1)).unwrap();
        sleep(secs(25)).await;
        let waiting = to_b.send(&Note(2)).unwrap();
        let outcomes = timeout(WAIT_TIMEOUT, async { (under_way.await, waiting.await) }).await.unwrap();
        assert_eq!(outcomes, (Err(NotSent::Unknown(Cause::LinkLost)), Err(NotSent::Never(Cause::LinkLost))));
        a.faults().resume(b).unwrap();
        timeout(WAIT_TIMEOUT, to_b.send(&Note(3)).unwrap()).await.unwrap().unwrap();
        sleep(ms(10)).await;
        let heard = heard.borrow();
        assert!(*heard == [0, 3] || *heard == [0, 1, 3], "{heard:?}");
        assert_eq!(world.state(0, 1), Some(MemberState::Alive));
    });
}

#[test]
fn fault_applies_to_an_address_and_is_healed_with_an_old_instance_id() {
    with_cluster(4, Config::lan(), 3, async |world| {
        let (a, b) = (&world.nodes[0], &world.nodes[1]);
        assert_eq!(a.faults().cut("nobody"), Err(NoSuchPeer("\"nobody\"".into())));
        let old = world.id(1);
        a.faults().cut(&old).unwrap();
        b.shutdown().await;
        let b = world.builder(1).rng_seed(99).start().await.unwrap();
        let heard = listen(&b);
        b.join(&["10.0.0.3:7946"]).await.unwrap();
        let new = b.view().local().id.clone();
        let met = |w: &World| w.nodes[0].peer(&new).is_some();
        world.wait_until(WAIT_TIMEOUT, met).await.expect("the third node should gossip the new instance");
        let mut sent = a.peer(&new).unwrap().send(&Note(1)).unwrap();
        assert!(timeout(secs(5), &mut sent).await.is_err());
        a.faults().heal(&old).unwrap();
        timeout(WAIT_TIMEOUT, sent).await.unwrap().unwrap();
        sleep(ms(10)).await;
        assert_eq!(*heard.borrow(), [1]);
        b.shutdown().await;
    });
}

#[test]
fn node_shares_the_faults_of_a_supplied_faulty_network() {
    paused(async {
        let network = MemoryNetwork::new(5);
        let world = World::new(5, Config::lan());
        let mine = Faulty::new(network.clone(), 5);
        let a = world.builder(0).network(mine.clone()).start().await.unwrap();
        let b = world.builder(1).network(network).start().await.unwrap();
        mine.faults().cut(&addr(1)).unwrap();
        assert!(b.join(&["10.0.0.1:7946"]).await.is_err());
        a.faults().heal(&Everyone).unwrap();
        b.join(&["10.0.0.1:7946"]).await.unwrap();
        assert_eq!(Faulty::new(SystemNetwork, 1).host(), SystemNetwork.host());
        a.shutdown().await;
        b.shutdown().await;
    });
}

#[test]
fn cluster_tolerates_loss_delay_and_duplicates_deterministically() {
    let run = || {
        with_cluster(6, Config::lan(), 5, async |world| {
            for node in &world.nodes {
                node.faults().with(&Everyone).unwrap().loss(0.05).duplicate(0.1).delay(ms(1)..ms(30));
            }
            let heard = listen(&world.nodes[4]);
            let to = world.peer(0, 4);
            let sent: Vec<_> = (0..200).map(|n| to.send(&Note(n)).unwrap()).collect();
            let start = Instant::now();
            let sent = timeout(WAIT_TIMEOUT, futures_util::future::join_all(sent)).await.unwrap();
            assert!(sent.iter().all(Result::is_ok));
            sleep(WAIT_TIMEOUT - start.elapsed()).await;
            assert_eq!(*heard.borrow(), (0..200).collect::<Vec<_>>());
            let dead: u64 = world.nodes.iter().map(|node| node.metrics().dead_messages).sum();
            assert_eq!(dead, 0, "{}", world.disagreements(5));
            (world.trace.hash(), world.nodes[0].faults().stats())
        })
    };
    let (first, second) = (run(), run());
    assert!(first.1.lost > 0 && first.1.delayed > 0 && first.1.duplicated > 0, "{:?}", first.1);
    assert_eq!(first, second);
}

mod real_time {
    use super::*;

    /// Returns a configuration with fast failure detection and frequent attempts to reach dead members.
    fn quick() -> Config {
        Config {
            probe_interval: ms(200),
            probe_timeout: ms(100),
            suspicion_mult: 1,
            suspicion_max_timeout_mult: 1,
            heal_interval: ms(500),
            tcp_timeout: ms(500),
            ..Config::local()
        }
    }

    /// Runs a test with two nodes on sockets, "a" and "b", which do not know each other.
    fn on_sockets(test: impl AsyncFn(&Cluster, &Cluster)) {
        actix::System::new().block_on(async {
            let a = started(local("a").config(quick())).await;
            let b = started(local("b").config(quick())).await;
            test(&a, &b).await;
            a.shutdown().await;
            b.shutdown().await;
        });
    }

    async fn join(node: &Cluster, through: &Cluster) -> bool {
        node.join(&[&through.view().local().addr.to_string()]).await.is_ok()
    }

    #[test]
    fn partitioned_peer_is_dead_until_the_partition_heals() {
        on_sockets(async |a, b| {
            assert!(join(b, a).await);
            assert!(a.ready(Until::Members(2), WAIT_TIMEOUT).await.unwrap());
            let id = b.view().local().id.clone();

            a.faults().cut(&id).unwrap();
            holds(a, "b", MemberState::Dead).await;
            holds(b, "a", MemberState::Dead).await;
            assert!(a.faults().stats().cut > 0);
            // Neither side can dial the other.
            assert!(!join(b, a).await && !join(a, b).await);
            assert_eq!(
                a.view().get("b").unwrap().state,
                MemberState::Dead,
                "traffic passed through the partition"
            );

            a.faults().heal(&id).unwrap();
            holds(a, "b", MemberState::Alive).await;
            holds(b, "a", MemberState::Alive).await;
        });
    }

    #[test]
    fn partition_by_address_blocks_joins_until_it_heals() {
        on_sockets(async |a, b| {
            let of = b.view().local().addr;
            a.faults().from(&of).unwrap().cut();
            assert!(!join(b, a).await);
            assert!(a.view().get("b").is_none(), "the state of b was merged despite the partition");
            a.faults().heal(&of).unwrap();
            assert!(join(b, a).await);
            holds(a, "b", MemberState::Alive).await;
        });
    }

    #[test]
    fn send_only_node_becomes_known_but_learns_no_peers() {
        on_sockets(async |a, b| {
            let of = b.view().local().addr;
            a.faults().to(&of).unwrap().cut();
            assert!(!join(b, a).await, "a response passed through the partition");
            // Node a merges the state from b, although b receives no response.
            assert!(a.view().get("b").is_some());
            assert!(b.view().get("a").is_none());
            a.faults().heal(&of).unwrap();
            holds(b, "a", MemberState::Alive).await;
        });
    }
}
