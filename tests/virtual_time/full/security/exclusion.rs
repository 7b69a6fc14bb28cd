//! Removing a key excludes a host that has only that key, even if its connections are already open.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::Message;
use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::internal::max_ordered;
use actix_memberlist::network::memory::Link;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::{AskError, Cluster, Config, NotSent, Peer, PeerMessage, concurrent_handler_fn};
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use memberlist_tests::{World, ms, paused, secs, seed, silent};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::sealed_cluster::{key, rotate, with_key};

const NODES: usize = 3;
const EXCLUDED: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Kind {
    Cast,
    Send,
    Large,
    Broadcast,
    Request,
    Response,
    UploadChunk,
}

const KINDS: usize = 7;

#[derive(Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "exclusion.Note/1")]
struct Note {
    from: usize,
    kind: Kind,
    padding: String,
}

fn note(from: usize, kind: Kind) -> Note {
    Note { from, kind, padding: String::new() }
}

/// A sender, a receiver and a kind of message.
type Flow = (usize, usize, Kind);

/// The time of the latest arrival of each flow.
#[derive(Clone, Default)]
struct Arrivals(Arc<Mutex<BTreeMap<Flow, Instant>>>);

impl Arrivals {
    fn record(&self, flow: Flow) {
        self.0.lock().unwrap().insert(flow, Instant::now());
    }

    fn since(&self, time: Instant) -> Vec<Flow> {
        self.0.lock().unwrap().iter().filter(|(_, at)| **at >= time).map(|(flow, _)| *flow).collect()
    }
}

fn serve(node: &Cluster, to: usize, arrivals: &Arrivals) {
    let notes = arrivals.clone();
    let on_note = concurrent_handler_fn(8, async move |note: Note| notes.record((note.from, to, note.kind)));
    node.serve(on_note).unwrap().detach();

    let chunks = arrivals.clone();
    let on_upload = concurrent_handler_fn(8, async move |mut upload: Upload<Note>| {
        while let Some(Ok(_)) = upload.body.next().await {
            chunks.record((upload.head.from, to, Kind::UploadChunk));
        }
    });
    node.serve_upload(on_upload).unwrap().detach();
}

async fn endless_upload(peer: &Peer, from: usize) -> Result<(), AskError> {
    let body = stream::repeat(()).then(async |()| {
        sleep(ms(100)).await;
        Ok(Bytes::from_static(b"chunk"))
    });
    peer.upload(&note(from, Kind::UploadChunk), body).await
}

/// Sends every kind of message from one node to another indefinitely, regardless of errors.
async fn send_everything(world: &World, from: usize, to: usize, arrivals: &Arrivals) {
    let peer = world.peer(from, to);
    let large = Note { padding: "x".repeat(max_ordered(&peer)), ..note(from, Kind::Large) };
    let messages = async {
        loop {
            let _ = peer.cast(&note(from, Kind::Cast));
            let _ = peer.send(&note(from, Kind::Send));
            let _ = peer.send(&large);
            let _ = world.nodes[from].broadcast(&note(from, Kind::Broadcast));
            if peer.ask(&note(from, Kind::Request), ms(500)).await.is_ok() {
                arrivals.record((to, from, Kind::Response));
            }
            sleep(ms(500)).await;
        }
    };
    let uploads = async {
        loop {
            let _ = endless_upload(&peer, from).await;
            sleep(ms(100)).await;
        }
    };
    tokio::join!(messages, uploads);
}

async fn start(config: Config, tcp_only: bool) -> World {
    let mut world = World::new(1, config).unrecorded();
    for i in 0..NODES {
        world.add(with_key(&world, i, 1).tcp_only(tcp_only)).await;
    }
    world.meet().await;
    world
}

/// Without probes, no member is declared dead, so only the revocation can end a connection.
fn without_probes() -> Config {
    Config { probe_interval: Duration::ZERO, ..Config::lan() }
}

fn replace_key(nodes: &[Cluster]) {
    let rings: Vec<_> = nodes.iter().map(|node| node.keyring().unwrap()).collect();
    for ring in &rings {
        ring.install(key(2)).unwrap();
    }
    for ring in &rings {
        ring.use_key(&key(2)).unwrap();
    }
    for ring in &rings {
        ring.remove(&key(1)).unwrap();
    }
}

/// Calls `exclude` with the remaining nodes while all nodes exchange every kind of message.
async fn assert_excludes(world: &World, exclude: impl FnOnce(&[Cluster])) {
    let arrivals = Arrivals::default();
    for (i, node) in world.nodes.iter().enumerate() {
        serve(node, i, &arrivals);
    }

    let pairs = (0..NODES).flat_map(|from| (0..NODES).map(move |to| (from, to)));
    let traffic =
        pairs.filter(|(from, to)| from != to).map(|(from, to)| send_everything(world, from, to, &arrivals));
    let between_nodes = |since| arrivals.since(since).into_iter().filter(|(from, to, _)| from != to);
    let scenario = async {
        let start = Instant::now();
        sleep(secs(2)).await;
        assert_eq!(between_nodes(start).count(), 6 * KINDS, "{:?}", arrivals.since(start));

        exclude(&world.nodes[..EXCLUDED]);
        sleep(secs(1)).await;
        let deadline = Instant::now();
        for node in &world.nodes {
            node.set_tags([("changed".into(), "yes".into())].into()).await.unwrap();
        }
        sleep(secs(8)).await;

        let (leaked, kept): (Vec<_>, Vec<_>) =
            between_nodes(deadline).partition(|(from, to, _)| [*from, *to].contains(&EXCLUDED));
        assert_eq!(leaked, []);
        assert_eq!(kept.len(), 2 * KINDS, "{kept:?}");
        for (i, node) in world.nodes.iter().enumerate() {
            let changed = node.view().all().filter(|member| member.tags().contains_key("changed")).count();
            assert_eq!(changed, if i == EXCLUDED { 1 } else { 2 }, "tags at node {i}");
        }
        assert!(world.nodes[0].metrics().dropped["stream_revoked"] > 0);
    };
    tokio::select! {
        _ = join_all(traffic) => unreachable!("the traffic is endless"),
        () = scenario => {}
    }
}

#[test]
fn nothing_passes_a_second_after_the_key_is_removed() {
    for tcp_only in [false, true] {
        paused(async { assert_excludes(&start(without_probes(), tcp_only).await, replace_key).await });
    }
}

#[test]
fn requiring_encryption_closes_unencrypted_connections() {
    paused(async {
        let config =
            Config { gossip_verify_incoming: false, gossip_verify_outgoing: false, ..without_probes() };
        let mut world = World::new(1, config).unrecorded();
        for i in 0..NODES {
            world.add(with_key(&world, i, if i == EXCLUDED { 9 } else { 1 })).await;
        }
        world.meet().await;
        let require = |nodes: &[Cluster]| {
            nodes.iter().for_each(|node| node.set_sealing(EncryptionMode::Required));
        };
        assert_excludes(&world, require).await;
    });
}

#[test]
fn push_pull_in_progress_ends_when_its_key_is_removed() {
    let mut completed = Vec::new();
    for delay in 0..16 {
        paused(async {
            let mut world = World::new(1, silent());
            for i in 0..2 {
                world.add(with_key(&world, i, 1)).await;
            }
            world.network.set_default(Link { latency: ms(900)..ms(901), ..Link::default() });
            let sizes = || [0, 1].map(|i| world.nodes[i].view().all().count());
            let removal = async {
                sleep(ms(500) * delay).await;
                replace_key(&world.nodes[..1]);
                sleep(secs(1)).await;
                sizes()
            };
            let address = seed(0);
            let seeds = [address.as_str()];
            let (joined, after_a_second) = tokio::join!(world.nodes[1].join(&seeds), removal);
            sleep(secs(20)).await;
            assert_eq!(sizes(), after_a_second, "removal after {delay} half seconds");
            completed.push(joined.is_ok());
        });
    }
    assert!(!completed[0] && completed[15], "the removals should span the exchange: {completed:?}");
}

#[test]
fn upload_to_a_stalled_handler_ends_when_its_key_is_removed() {
    paused(async {
        let world = start(without_probes(), false).await;
        let stalled = concurrent_handler_fn(1, async |_upload: Upload<Note>| sleep(secs(600)).await);
        world.nodes[0].serve_upload(stalled).unwrap().detach();
        let peer = world.peer(EXCLUDED, 0);
        let mut upload = std::pin::pin!(endless_upload(&peer, EXCLUDED));
        timeout(secs(10), &mut upload).await.expect_err("the upload should be waiting for the handler");
        replace_key(&world.nodes[..EXCLUDED]);
        let result = timeout(secs(1), upload).await.expect("the connection should be closed");
        assert!(matches!(result, Err(AskError::NotSent(NotSent::Unknown(_)))), "{result:?}");
    });
}

#[test]
fn rotation_loses_no_request_and_causes_no_suspicion() {
    for tcp_only in [false, true] {
        paused(async {
            let world = start(Config::lan(), tcp_only).await;
            world.all_serve().await;
            serve(&world.nodes[1], 1, &Arrivals::default());
            let peer = world.peer(0, 1);
            let requests = async {
                for _ in 0..1000 {
                    peer.ask(&note(0, Kind::Request), secs(1)).await.unwrap();
                    sleep(ms(10)).await;
                }
            };
            let rotation = async {
                sleep(secs(2)).await;
                rotate(&world.nodes[2], 2, secs(5)).await.unwrap();
            };
            let incarnations =
                || Vec::from_iter(world.nodes.iter().map(|node| node.view().local().incarnation));
            let before = incarnations();
            tokio::join!(requests, rotation);
            assert!(world.nodes[1].metrics().dropped["stream_revoked"] > 0);
            assert_eq!(incarnations(), before, "a refuted suspicion raises the incarnation");
        });
    }
}
