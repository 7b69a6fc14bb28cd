//! Two clusters on one network must never merge, even with wrong seeds, reused addresses, or a man in the
//! middle that relays their traffic.

use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::network::Network;
use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, MemberState, SendError, Until};
use bytes::Bytes;
use memberlist_tests::{World, addr, paused, secs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::names;

/// Starts a node whose seeds are the addresses of both clusters.
async fn node(world: &World, i: usize, name: &str, at: SocketAddr, mark: Credentials) -> Cluster {
    let seeds: Vec<_> = (0..20).map(|i| addr(i).to_string()).collect();
    let builder = world.renamed(i, name).bind_addr(at).seeds(seeds);
    with_credentials(builder, mark).start().await.expect("the node starts")
}

/// Number of members per cluster.
const NODES: usize = 5;

/// Members of the first cluster that are killed. Nodes of the second cluster take over their addresses.
const TAKEN: [usize; 2] = [3, 4];

/// The label and key that separate two clusters.
#[derive(Clone, Copy, Debug)]
struct Credentials {
    label: &'static str,
    key: Option<u8>,
}

const CREDENTIALS: [[Credentials; 2]; 4] = [
    [Credentials { label: "ours", key: None }, Credentials { label: "them", key: None }],
    [Credentials { label: "", key: Some(1) }, Credentials { label: "", key: Some(2) }],
    [Credentials { label: "ours", key: Some(1) }, Credentials { label: "them", key: Some(1) }],
    [Credentials { label: "ours", key: Some(1) }, Credentials { label: "them", key: Some(2) }],
];

fn with_credentials(builder: ClusterBuilder, mark: Credentials) -> ClusterBuilder {
    let builder = builder.label(mark.label);
    match mark.key {
        Some(n) => builder.key(Key::from_bytes(&[n; 32]).expect("a valid key length")),
        None => builder,
    }
}

#[test]
fn two_clusters_never_merge_even_when_addresses_are_reused() {
    for (seed, [ours, theirs]) in (1..).zip(CREDENTIALS) {
        paused(async move {
            let mut world = World::new(seed, Config { push_pull_interval: secs(5), ..Config::lan() });
            start_first_cluster(&mut world, ours).await;
            let second_cluster = start_second_cluster(&world, theirs).await;

            let are_killed_members_dead =
                |world: &World| TAKEN.iter().all(|i| world.all_hold(0..3, *i, MemberState::Dead));
            let detected = world.wait_until(secs(60), are_killed_members_dead).await;
            detected.expect("the first cluster declares the killed members dead");

            for _ in 0..60 {
                sleep(secs(5)).await;
                assert!(are_killed_members_dead(&world), "{ours:?} {theirs:?}");
                for node in &world.nodes[..3] {
                    assert_eq!(node.view().alive_count(), 3);
                    assert_eq!(names(node), ["n000", "n001", "n002", "n003", "n004"]);
                }
                for node in &second_cluster {
                    assert_eq!(node.view().alive_count(), NODES);
                    assert_eq!(names(node), ["m000", "m001", "m002", "m004", "n003"]);
                }
            }

            // Confirm that the clusters did receive each other's packets.
            let (reason, refusal) =
                if ours.label == theirs.label { ("sealed", Refusal::Key) } else { ("label", Refusal::Label) };
            let dropped: u64 = world.nodes[..3].iter().map(|node| node.metrics().dropped[reason]).sum();
            assert!(dropped > 10, "{reason}: {dropped}");

            // The application cannot reach the second cluster as a peer or through a join.
            let node = &world.nodes[0];
            assert!(node.peer(&second_cluster[0].view().local().id).is_none());
            let taken_addr = addr(TAKEN[0]);
            let joined = node.join(&[&taken_addr.to_string()]).await;
            assert_eq!(joined.expect_err("the seed belongs to another cluster"), JoinError::Refused(refusal));

            let sent = node.send_to_address(taken_addr, Bytes::from_static(b"x"));
            assert!(
                !matches!(sent, Err(SendError::Gone)),
                "sending to an address does not require membership"
            );
        });
    }
}

async fn start_first_cluster(world: &mut World, credentials: Credentials) {
    for i in 0..NODES {
        let node = node(world, i, &format!("n{i:03}"), addr(i), credentials).await;
        world.nodes.push(node);
    }
    world.wait_until(secs(60), |world| has_formed(&world.nodes)).await.expect("the first cluster forms");
}

/// Kills the [`TAKEN`] members of the first cluster, and starts a second cluster that reuses their addresses.
async fn start_second_cluster(world: &World, credentials: Credentials) -> Vec<Cluster> {
    let mut nodes = Vec::new();
    for i in 0..NODES - TAKEN.len() {
        nodes.push(node(world, 10 + i, &format!("m{i:03}"), addr(10 + i), credentials).await);
    }
    for i in TAKEN {
        world.nodes[i].shutdown().await;
        // One node takes over the name as well.
        let name = if i == TAKEN[0] { format!("n{i:03}") } else { format!("m{i:03}") };
        nodes.push(node(world, 10 + i, &name, addr(i), credentials).await);
    }

    world.wait_until(secs(60), |_| has_formed(&nodes)).await.expect("the second cluster forms");
    nodes
}

fn has_formed(cluster: &[Cluster]) -> bool {
    cluster.iter().all(|node| node.view().alive_count() == NODES)
}

/// Proxies streams from `at` to `to`, replacing the first label with the second.
async fn between(world: &World, at: SocketAddr, to: SocketAddr, labels: [&[u8]; 2]) {
    let endpoint = world.network.bind(at).await.expect("a free address");
    loop {
        let accepted = std::future::poll_fn(|cx| endpoint.poll_accept(cx)).await;
        let (mut one, _) = accepted.expect("accept succeeds");
        let Ok(mut other) = endpoint.dial(to).await else { continue };
        let mut first = [0; 64];
        let Ok(len) = one.read(&mut first).await else { continue };
        let mut first = first[..len].to_vec();
        if let Some(place) = first.windows(labels[0].len()).position(|part| part == labels[0]) {
            first[place..place + labels[0].len()].copy_from_slice(labels[1]);
        }
        if other.write_all(&first).await.is_ok() {
            let _ = timeout(secs(5), tokio::io::copy_bidirectional(&mut one, &mut other)).await;
        }
    }
}

#[test]
fn rewriting_labels_cannot_merge_clusters_that_share_a_key() {
    paused(async {
        let [_, _, [ours, theirs], _] = CREDENTIALS;
        let mut world = World::new(7, Config::lan());
        world.add(with_credentials(world.builder(0), ours)).await;
        world.add(with_credentials(world.builder(1), theirs)).await;
        let relay = SocketAddr::from(([10, 9, 9, 9], 7946));
        let change = between(&world, relay, addr(0), [b"them", b"ours"]);
        let joined = async {
            let joined = world.nodes[1].join(&["10.9.9.9:7946"]).await;
            // The stream cannot be decrypted, and no member was added.
            assert_eq!(joined.expect_err("decryption fails"), JoinError::Refused(Refusal::Key));
            assert_eq!(world.nodes[0].metrics().dropped["seal"], 1);
            assert!(world.nodes.iter().all(|node| node.view().all().count() == 1));
        };
        tokio::select! {
            biased;
            () = joined => {}
            () = change => {}
        }
    });
}

#[test]
fn man_in_the_middle_who_relays_streams_in_one_cluster_changes_nothing() {
    paused(async {
        let [_, _, [ours, _], _] = CREDENTIALS;
        let mut world = World::new(8, Config::lan());
        for i in 0..2 {
            world.add(with_credentials(world.builder(i), ours)).await;
        }
        let relay = SocketAddr::from(([10, 9, 9, 9], 7946));
        tokio::select! {
            biased;
            // The relay acts like any router.
            joined = world.nodes[1].join(&["10.9.9.9:7946"]) => drop(joined.expect("the join succeeds")),
            () = between(&world, relay, addr(0), [b"none", b"none"]) => {}
        }
    });
}

const TIMEOUT: Duration = secs(10);

#[test]
fn nodes_join_only_peers_with_the_same_label() {
    paused(async {
        let world = World::new(1, Config::lan());
        let a = world.builder(0).label("one").start().await.expect("the node starts");
        let b = world.builder(1).label("another").start().await.expect("the node starts");
        assert_eq!(b.join(&["10.0.0.1:7946"]).await.unwrap_err(), JoinError::Refused(Refusal::Label));
        assert!(a.metrics().dropped["label"] > 0);
        let none = world.builder(2).start().await.expect("the node starts");
        assert!(none.join(&["10.0.0.1:7946"]).await.is_err() && a.join(&["10.0.0.3:7946"]).await.is_err());
        let c = world.builder(3).label("one").start().await.expect("the node starts");
        c.join(&["10.0.0.1:7946"]).await.expect("the labels match");
        for node in [&a, &c] {
            assert!(node.ready(Until::Members(2), TIMEOUT).await.unwrap().is_met());
        }
        sleep(TIMEOUT).await;
        assert_eq!([&a, &b, &none, &c].map(|node| node.view().all().count()), [2, 1, 1, 2]);
    });
}
