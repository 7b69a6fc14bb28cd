//! Rejoin files and their `.peers` and `.drain` files.

use std::fs;
use std::net::SocketAddr;

use actix_memberlist::internal::{DRAIN_TAG, change_tags, save_drain};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Config, Until};
use memberlist_protocol::snapshot::Snapshot;
use memberlist_protocol::wire::packet::Labels;
use memberlist_tests::directory::Directory;
use memberlist_tests::{World, paused, silent};

use super::{Files, TIMEOUT, in_real_time, lone_node, wait_until};

const FORMAT_1: &str = "members";
const FORMAT_2: &str = "members-relabelled";
const PEERS: &str = "members.peers";
const DRAIN: &str = "members.drain";

/// Writes the files of the node `a`, which knows `b` and `c`, and then changes its label from `shop` to `market`.
async fn write() -> Directory {
    let live = Directory::new();
    // Without probes, a busy machine cannot change the state of a member.
    let world = World::new(1, silent());
    let node = world.renamed(0, "a").label("shop").rejoin_file(live.file(FORMAT_1)).start().await.unwrap();
    let mut peers = Vec::new();
    for (number, name) in [(1, "b"), (2, "c")] {
        peers.push(world.renamed(number, name).label("shop").start().await.unwrap());
        node.join(&[&memberlist_tests::seed(number)]).await.unwrap();
    }

    let written = Directory::new();
    let copy_when = async |from: &str, to: &str, part: &str| {
        let text = || fs::read_to_string(live.file(from)).unwrap_or_default();
        wait_until(to, async || [" b\n", " c\n", part].iter().all(|part| text().contains(part))).await;
        written.write(to, text());
    };
    copy_when(FORMAT_1, FORMAT_1, "label shop").await;
    copy_when(PEERS, PEERS, "alive").await;
    node.set_labels("market", &["shop"]).unwrap();
    copy_when(FORMAT_1, FORMAT_2, "label market").await;

    node.shutdown().await;
    written
}

/// Restarts the node from a rejoin file, waits until it has found its peers, and returns its labels.
async fn rejoin(file: &[u8]) -> (String, Vec<String>) {
    let (snapshot, _) = Snapshot::decode_relabelled(file).unwrap();
    let world = World::new(2, Config::lan());
    let mut peers = Vec::new();
    for peer in &snapshot.peers {
        let builder = world.renamed(peers.len() + 1, &peer.name).bind_addr(peer.addr);
        peers.push(builder.label("shop").accept_labels(["market".to_owned()]).start().await.unwrap());
    }
    peers[1].join(&[&snapshot.peers[0].addr.to_string()]).await.unwrap();

    let store = MemoryStore::new();
    store.put(Some(file.to_vec()));
    let address = SocketAddr::new(snapshot.peers[0].addr.ip(), 7000);
    let node =
        world.renamed(0, "a").bind_addr(address).label("shop").memory_store(&store).start().await.unwrap();
    assert!(node.ready(Until::Members(3), TIMEOUT).await.unwrap().is_met());
    assert!(node.view().local().incarnation > snapshot.incarnation);
    node.labels()
}

/// Replaces the addresses, times, instance IDs, incarnations and checksums, which differ between recordings.
fn mask(text: &str) -> Vec<String> {
    let is_variable =
        |word: &str| word.len() >= 8 && word.chars().all(|c| c.is_ascii_hexdigit() || ".:".contains(c));
    let mask_line = |line: &str| {
        let line = if line.starts_with("incarnation ") { "incarnation *" } else { line };
        let words: Vec<_> = line.split(' ').map(|word| if is_variable(word) { "*" } else { word }).collect();
        words.join(" ")
    };
    let mut lines: Vec<_> = text.lines().map(mask_line).collect();
    lines.sort();
    lines
}

#[test]
fn rejoin_files_of_each_release_restore_the_peers_and_labels() {
    let current = in_real_time(write());
    let relabelled = Labels { own: "market".to_owned(), accepted: vec!["shop".to_owned()] };

    for (name, labels) in
        [(FORMAT_1, Labels { own: "shop".to_owned(), accepted: vec![] }), (FORMAT_2, relabelled)]
    {
        for files in Files::of_all(&current, &[name]) {
            let bytes = files.bytes(name);
            let (snapshot, change) = Snapshot::decode_relabelled(&bytes).unwrap();
            assert_eq!(snapshot.encode_relabelled(change.as_ref()), bytes);
            assert_eq!(paused(rejoin(&bytes)), (labels.own.clone(), labels.accepted.clone()));
            assert_eq!(mask(&fs::read_to_string(current.file(name)).unwrap()), mask(&files.text(name)));
        }
    }
}

#[test]
fn peer_files_of_each_release_restore_the_absent_members() {
    in_real_time(async {
        let current = write().await;
        for files in Files::of_all(&current, &[PEERS]) {
            let text = files.text(PEERS);
            assert_eq!(mask(&fs::read_to_string(current.file(PEERS)).unwrap()), mask(&text));

            let copy = files.copy(&[PEERS]);
            fs::copy(current.file(FORMAT_1), copy.file(FORMAT_1)).unwrap();
            let node = lone_node().rejoin_file(copy.file(FORMAT_1)).start().await.unwrap();
            let absent = node.expected_back();
            assert_eq!(absent.len(), 2);
            for member in absent {
                let line = format!("alive 0 {:016x} 1 {} {}\n", member.id.run(), member.addr, member.name());
                assert!(text.contains(&line), "{line}");
            }
            node.shutdown().await;
        }
    });
}

#[test]
fn drain_files_of_each_release_keep_the_node_drained() {
    in_real_time(async {
        let current = Directory::new();
        let node = lone_node().rejoin_file(current.file(FORMAT_1)).start().await.unwrap();
        change_tags(&node, Vec::new(), Some(true)).await.unwrap();
        assert!(save_drain(&node).await.unwrap());
        node.shutdown().await;

        for files in Files::of_all(&current, &[DRAIN]) {
            assert_eq!(fs::read_to_string(current.file(DRAIN)).unwrap(), files.text(DRAIN));

            let copy = files.copy(&[DRAIN]);
            let node = lone_node().rejoin_file(copy.file(FORMAT_1)).start().await.unwrap();
            assert!(node.view().local().tags().contains_key(DRAIN_TAG));
            node.shutdown().await;
        }
    });
}
