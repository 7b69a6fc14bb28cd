//! Mixed clusters of this library's nodes with HashiCorp memberlist, Serf and Alertmanager, over real
//! sockets. These tests run only with `INTEROP=1`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, Context, Handler, MessageResult, System};
use actix_memberlist::{
    Broadcast, Cluster, Config, Export, Key, Keyring, Member, MemberState, Merge, SendError, SharedState,
    UserBytes, VersionRange, Wire,
};
use bytes::Bytes;
use memberlist_slow_tests::hashicorp_nodes::{GoNode, TIMEOUT, allowed, host};
use memberlist_tests::loopback::wait_until;
use memberlist_tests::ms;
use tokio::time::sleep;

mod clients;

/// Returns the settings for both implementations: memberlist's local profile with more time for each probe, and
/// faster gossip.
fn config() -> Config {
    Config {
        wire: Wire::HashiCorp,
        probe_timeout: ms(500),
        gossip_interval: ms(50),
        push_pull_interval: ms(2000),
        ..Config::local()
    }
}

/// The settings of [`config`] as flags for the Go program.
const GO_FLAGS: &str = "-probe-interval 1s -probe-timeout 500ms -gossip-interval 50ms -push-pull-interval 2s";

/// An application that forwards received broadcasts, because memberlist leaves forwarding to the application.
struct App {
    node: Cluster,
    heard: Rc<RefCell<Vec<Bytes>>>,
}

impl Actor for App {
    type Context = Context<Self>;
}

impl Handler<UserBytes> for App {
    type Result = ();
    fn handle(&mut self, message: UserBytes, _: &mut Context<Self>) {
        let known = self.heard.borrow().contains(&message.bytes);
        if message.bytes.starts_with(b"b:") && !known {
            let _ = self.node.broadcast_bytes(Broadcast::new(message.bytes.clone()));
        }
        self.heard.borrow_mut().push(message.bytes);
    }
}

impl Handler<Export> for App {
    type Result = MessageResult<Export>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        MessageResult(format!("state of {}", self.node.view().local().name()).into())
    }
}

impl Handler<Merge> for App {
    type Result = ();
    fn handle(&mut self, merge: Merge, _: &mut Context<Self>) {
        self.heard.borrow_mut().push(merge.state);
    }
}

impl SharedState for App {
    const KEY: &'static str = "app";
}

/// A node of this library.
struct Node {
    cluster: Cluster,
    heard: Rc<RefCell<Vec<Bytes>>>,
}

impl Node {
    async fn start(name: &str, options: &ClusterOptions) -> Self {
        let mut builder =
            Cluster::builder(name).config(options.config.clone()).bind((options.host, 0).into());
        builder = builder.label(options.label);
        if let Some(ring) = &options.ring {
            builder = builder.keyring(ring.clone());
        }
        let cluster = builder.start().await.unwrap();
        let heard = Rc::<RefCell<Vec<Bytes>>>::default();
        let app = App { node: cluster.clone(), heard: heard.clone() }.start();
        cluster.serve_bytes(app.clone().recipient()).unwrap().detach();
        cluster.share(app).unwrap().detach();
        Self { cluster, heard }
    }

    fn addr(&self) -> String {
        self.cluster.view().local().addr.to_string()
    }

    fn state(&self, name: &str) -> Option<MemberState> {
        self.cluster.view().get(name).map(|member| member.state)
    }

    async fn wait_for_message(&self, text: &[u8]) {
        wait_until(&format!("a node receives {:?} bytes", text.len()), || {
            self.heard.borrow().iter().any(|bytes| *bytes == *text)
        })
        .await;
    }
}

/// Runs a test in real time, if `INTEROP` allows starting third-party programs.
fn run_interop(test: impl Future<Output = ()>) {
    if allowed() {
        System::new().block_on(test);
    }
}

/// The address and options of a cluster, both for this library's nodes and as flags for the Go program.
struct ClusterOptions {
    host: Ipv4Addr,
    config: Config,
    label: &'static str,
    ring: Option<Keyring>,
    flags: Vec<String>,
}

impl ClusterOptions {
    fn new(label: &'static str, key: usize, flags: &str, config: Config) -> Self {
        let mut flags: Vec<String> = [GO_FLAGS, flags].join(" ").split_whitespace().map(Into::into).collect();
        let host = host();
        flags.extend(["-label".into(), label.into(), "-bind".into(), format!("{host}:0")]);
        let bytes: Vec<u8> = (0..key as u8).collect();
        let ring = (key > 0).then(|| Keyring::new(Key::from_bytes(&bytes).unwrap()));
        if key > 0 {
            flags.extend(["-key".into(), hex::encode(&bytes)]);
        }
        Self { host, config, label, ring, flags }
    }
}

/// Starts three Rust nodes and three Go nodes, and joins each through a node of the other implementation.
async fn meet(options: &ClusterOptions) -> ([Node; 3], [GoNode; 3]) {
    let ours = async |i| Node::start(&format!("rust-{i}"), options).await;
    let ours = [ours(0).await, ours(1).await, ours(2).await];
    let theirs = async |i| GoNode::start(&format!("go-{i}"), &options.flags).await;
    let mut theirs = [theirs(0).await, theirs(1).await, theirs(2).await];
    for i in 0..3 {
        if i > 0 {
            let joined = ours[i].cluster.join(&[&theirs[i - 1].addr.to_string()]).await.unwrap();
            assert_eq!(joined.reached[0].name(), theirs[i - 1].name);
        }
        let answer = theirs[i].tell(&format!("join {}", ours[i].addr())).await;
        assert_eq!(answer["contacted"], 1);
    }
    for node in &ours {
        wait_until("a node sees all members", || node.cluster.view().alive_count() == 6).await;
    }
    for partner in &mut theirs {
        sees(partner, |seen| seen.len() == 6).await;
    }
    (ours, theirs)
}

/// Waits until the names of the members that a Go node considers alive satisfy `holds`.
async fn sees(partner: &mut GoNode, holds: impl Fn(&BTreeSet<String>) -> bool) {
    let start = Instant::now();
    loop {
        let seen: BTreeSet<_> = partner.members().await.into_iter().map(|(name, _)| name).collect();
        if holds(&seen) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "{} sees {seen:?}", partner.name);
        sleep(ms(20)).await;
    }
}

/// Checks that a mixed cluster with these options exchanges messages, tolerates packet loss, and detects
/// crashes and leaves.
fn check_mixed_cluster(options: impl FnOnce() -> ClusterOptions) {
    run_interop(async {
        let options = options();
        let (ours, mut theirs) = meet(&options).await;

        ours[1].cluster.set_meta("of rust".into()).await.unwrap();
        theirs[1].tell("meta of go").await;
        for partner in &mut theirs {
            let wanted = |event: &serde_json::Value| event["name"] == "rust-1" && event["meta"] == "of rust";
            partner.wait("sees metadata", wanted).await;
        }
        for node in &ours {
            let meta = || node.cluster.view().get("go-1").unwrap().meta.clone();
            wait_until("a node sees metadata", || meta() == "of go").await;
        }

        let id = ours[0].cluster.view().get("go-0").unwrap().id.clone();
        let peer = ours[0].cluster.peer(&id).unwrap();
        peer.send_bytes("over a stream".into()).unwrap().await.unwrap();
        peer.cast_bytes("in a packet".into()).unwrap();
        peer.send_bytes(vec![b'x'; 180_000].into()).unwrap().await.unwrap();
        theirs[0].wait_for_message("over a stream").await;
        theirs[0].wait_for_message("in a packet").await;
        theirs[0].wait("receives the large message", |event| event["len"] == 180_000).await;
        theirs[0].tell("send rust-0 over a stream").await;
        theirs[0].tell("cast rust-0 in a packet").await;
        theirs[0].tell("send-size rust-0 180000").await;
        for bytes in [&b"over a stream"[..], b"in a packet", &[b'x'; 180_000]] {
            ours[0].wait_for_message(bytes).await;
        }

        ours[2].cluster.broadcast_bytes(Broadcast::new("b:of rust")).unwrap();
        theirs[2].tell("broadcast of go").await;
        for partner in &mut theirs[..2] {
            partner.wait_for_message("b:of rust").await;
        }
        for node in &ours[..2] {
            node.wait_for_message(b"b:of go").await;
        }

        // Push/pull also carries application state.
        theirs[0].tell("state state of go-0").await;
        let merged = |event: &serde_json::Value| {
            event["event"] == "merge"
                && event["text"].as_str().is_some_and(|text| text.starts_with("state of rust-"))
        };
        theirs[0].wait("merges a state", merged).await;
        wait_until("a node merges the state", || {
            ours.iter().any(|node| node.heard.borrow().iter().any(|state| state == "state of go-0"))
        })
        .await;

        // Drop all datagrams between two nodes for ten probe intervals, in which each probes the other.
        // Indirect probes and the TCP fallback must prevent any suspicion.
        let incarnations = || {
            let of = |name: &str| ours[1].cluster.view().get(name).unwrap().incarnation;
            [of("rust-0"), of("go-0")]
        };
        let before = incarnations();
        ours[0].cluster.faults().with(&theirs[0].addr).unwrap().loss(1.0);
        sleep(10 * config().probe_interval).await;
        assert_eq!(incarnations(), before, "a node had to refute a suspicion");

        // The packet loss continues while other nodes crash.
        ours[2].cluster.shutdown().await;
        for partner in &mut theirs {
            let dead = |e: &serde_json::Value| e["event"] == "leave" && e["name"] == "rust-2";
            assert_eq!(partner.wait("sees a crash", dead).await["state"], "dead");
        }
        let [rest @ .., crashed] = theirs;
        drop(crashed);
        for node in &ours[..2] {
            wait_until("a node sees a crash", || node.state("go-2") == Some(MemberState::Dead)).await;
        }

        ours[0].cluster.faults().heal("go-0").unwrap();

        let [mut staying, mut leaving] = rest;
        ours[1].cluster.leave(TIMEOUT).await.unwrap();
        let left = |e: &serde_json::Value| e["event"] == "leave" && e["name"] == "rust-1";
        assert_eq!(staying.wait("sees a leave", left).await["state"], "left");
        leaving.tell("leave").await;
        wait_until("a node sees a leave", || ours[0].state("go-1") == Some(MemberState::Left)).await;
        sees(&mut staying, |seen| seen.len() == 2).await;
        // Gossip may have reached the partners before this node.
        for (name, state) in [("rust-1", MemberState::Left), ("rust-2", MemberState::Dead)] {
            wait_until("a node sees that a Rust node is gone", || ours[0].state(name) == Some(state)).await;
        }
        assert_eq!(ours[0].cluster.view().alive_count(), 2);
    });
}

#[test]
fn mixed_cluster_works_without_options() {
    check_mixed_cluster(|| ClusterOptions::new("", 0, "", config()));
}

#[test]
fn mixed_cluster_works_with_compression() {
    let config = Config { compress_packets: true, compress_streams: true, ..config() };
    check_mixed_cluster(|| ClusterOptions::new("", 0, "-compress", config));
}

#[test]
fn mixed_cluster_works_with_a_label() {
    check_mixed_cluster(|| ClusterOptions::new("town", 0, "", config()));
}

#[test]
fn mixed_cluster_works_with_a_key_of_16_bytes() {
    check_mixed_cluster(|| ClusterOptions::new("", 16, "", config()));
}

#[test]
fn mixed_cluster_works_with_a_key_of_24_bytes() {
    check_mixed_cluster(|| ClusterOptions::new("", 24, "", config()));
}

#[test]
fn mixed_cluster_works_with_a_key_of_32_bytes() {
    check_mixed_cluster(|| ClusterOptions::new("", 32, "", config()));
}

#[test]
fn mixed_cluster_works_with_a_key_a_label_and_compression() {
    check_mixed_cluster(|| ClusterOptions::new("town", 32, "-compress", config()));
}

#[test]
fn mixed_cluster_works_with_protocol_version_5() {
    check_mixed_cluster(|| {
        ClusterOptions::new("", 0, "-protocol 5", Config { hashicorp_protocol: 5, ..config() })
    });
}

#[test]
fn the_longest_message_arrives_and_a_longer_one_is_refused() {
    run_interop(async {
        for (key, longest) in [(0, 20 << 20), (32, (20 << 20) - 47)] {
            // With the `lan` profile, each side's stream timeout is ten seconds instead of one.
            let config =
                Config { compress_streams: false, tcp_timeout: Config::lan().tcp_timeout, ..config() };
            let options = ClusterOptions::new("", key, "-profile lan", config);
            let node = Node::start("rust", &options).await;
            let mut partner = GoNode::start("go", &options.flags).await;
            node.cluster.join(&[&partner.addr.to_string()]).await.unwrap();
            let peer = node.cluster.peer(&node.cluster.view().get("go").unwrap().id).unwrap();
            let refused = peer.send_bytes(vec![b'x'; longest + 1].into()).err();
            assert_eq!(refused, Some(SendError::TooLarge { len: longest + 1, max: longest }));
            peer.send_bytes(vec![b'x'; longest].into()).unwrap().await.unwrap();
            partner.wait("receives the longest message", |event| event["len"] == longest).await;
        }
    });
}

#[test]
fn departed_members_with_an_incompatible_version_do_not_block_a_join() {
    run_interop(async {
        // The old Go nodes use delegate protocol 1, which the Rust node supports but the joining node does
        // not.
        let delegate_version = VersionRange { min: 0, max: 1, current: 0 };
        let config = Config { delegate_version, gossip_to_the_dead_time: ms(500), ..config() };
        let options = ClusterOptions::new("", 0, "", config);
        let node = Node::start("rust", &options).await;
        let old = [&options.flags[..], &["-delegate-protocol".into(), "1".into()]].concat();
        let [mut leaves, mut crashes] =
            [GoNode::start("leaves", &old).await, GoNode::start("crashes", &old).await];
        for partner in [&mut leaves, &mut crashes] {
            partner.tell(&format!("join {}", node.addr())).await;
        }
        wait_until("all nodes have joined", || node.cluster.view().alive_count() == 3).await;
        leaves.tell("leave").await;
        wait_until("the first old node has left", || node.state("leaves") == Some(MemberState::Left)).await;
        drop(crashes);
        for (name, missed) in [("first", "is suspected"), ("second", "is dead")] {
            wait_until(&format!("the crashed node {missed}"), || match node.state("crashes") {
                Some(MemberState::Suspect) => name == "first",
                state => state == Some(MemberState::Dead),
            })
            .await;
            let mut joiner = GoNode::start(name, &options.flags).await;
            joiner.tell(&format!("join {}", node.addr())).await;
            sees(&mut joiner, |seen| seen.len() == 2).await;
            joiner.tell("leave").await;
        }
    });
}

#[test]
fn key_rotation_under_traffic_loses_no_member() {
    run_interop(async {
        let options = ClusterOptions::new("", 16, "", config());
        let (ours, mut theirs) = meet(&options).await;
        // All Rust nodes share this keyring.
        let (ring, old) = (options.ring.clone().unwrap(), options.ring.clone().unwrap().list().remove(0));
        let new = Key::from_bytes(&[9; 32]).unwrap();
        let words = [("key-add", &new), ("key-use", &new), ("key-remove", &old)];
        for (step, (word, key)) in words.into_iter().enumerate() {
            let ours_first = step % 2 == 0;
            for turn in [ours_first, !ours_first] {
                if turn {
                    match step {
                        0 => ring.install(new.clone()).unwrap(),
                        1 => ring.use_key(&new).unwrap(),
                        _ => ring.remove(&old).unwrap(),
                    }
                } else {
                    for partner in &mut theirs {
                        partner.tell(&format!("{word} {}", hex::encode(key.as_bytes()))).await;
                    }
                }
                let text = format!("b:{word} {turn}");
                ours[0].cluster.broadcast_bytes(Broadcast::new(text.clone())).unwrap();
                for partner in &mut theirs {
                    partner.wait_for_message(&text).await;
                }
                sleep(5 * config().probe_interval).await;
            }
        }
        for node in &ours {
            let view = node.cluster.view();
            assert!(view.alive_count() == 6 && view.alive().all(|member| member.incarnation == 1));
        }
    });
}

#[test]
fn a_minute_of_joins_and_leaves_ends_in_agreement() {
    run_interop(async {
        // Frequent probes, because dozens of nodes crash. A false death does not prevent the final agreement.
        let config = Config { probe_interval: ms(200), probe_timeout: ms(100), ..config() };
        let options = ClusterOptions::new("", 0, "-probe-interval 200ms -probe-timeout 100ms", config);
        let (ours, theirs) = meet(&options).await;
        let (mut ours, mut theirs) = (Vec::from(ours), Vec::from(theirs));
        let start = Instant::now();
        for round in 3.. {
            if start.elapsed() >= Duration::from_secs(60) {
                break;
            }
            let (rust, go) = (format!("rust-{round}"), format!("go-{round}"));
            let node = Node::start(&rust, &options).await;
            node.cluster.join(&[&theirs[0].addr.to_string()]).await.unwrap();
            ours.push(node);
            let mut partner = GoNode::start(&go, &options.flags).await;
            partner.tell(&format!("join {}", ours[0].addr())).await;
            theirs.push(partner);
            // The first node of each implementation stays. In every second round, the departing nodes crash
            // instead of leaving.
            let (node, mut partner) = (ours.remove(1), theirs.remove(1));
            if round % 2 == 0 {
                node.cluster.leave(TIMEOUT).await.unwrap();
                partner.tell("leave").await;
            }
            node.cluster.shutdown().await;
            drop(partner);
            sleep(ms(500)).await;
        }
        let expected: BTreeSet<String> = ours
            .iter()
            .map(|node| node.cluster.view().local().name().to_owned())
            .chain(theirs.iter().map(|partner| partner.name.clone()))
            .collect();
        for node in &ours {
            let name = |member: &Arc<Member>| member.name().to_owned();
            let seen = || node.cluster.view().alive().map(name).collect::<BTreeSet<_>>();
            wait_until("a node sees exactly the running members", || seen() == expected).await;
        }
        for partner in &mut theirs {
            sees(partner, |seen| *seen == expected).await;
        }
    });
}
