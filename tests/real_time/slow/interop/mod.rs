//! Mixed clusters of this library's nodes with HashiCorp memberlist, Serf and Alertmanager, over real
//! sockets. These tests run only with `INTEROP=1`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, Context, Handler, MessageResult, System};
use actix_memberlist::delegate_hooks::UserBytes;
use actix_memberlist::member_info::VersionRange;
use actix_memberlist::{
    Broadcast, Cluster, Config, Export, Key, Keyring, Member, MemberState, Merge, SendError, SharedState,
    Wire,
};
use bytes::Bytes;
use data_encoding::HEXLOWER;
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
    received: Rc<RefCell<Vec<Bytes>>>,
}

impl Actor for App {
    type Context = Context<Self>;
}

impl Handler<UserBytes> for App {
    type Result = ();
    fn handle(&mut self, message: UserBytes, _: &mut Context<Self>) {
        let is_known = self.received.borrow().contains(&message.bytes);
        if message.bytes.starts_with(b"b:") && !is_known {
            let _ = self.node.broadcast_bytes(Broadcast::new(message.bytes.clone()));
        }
        self.received.borrow_mut().push(message.bytes);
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
        self.received.borrow_mut().push(merge.state);
    }
}

impl SharedState for App {
    const KEY: &'static str = "app";
}

/// A node of this library.
struct Node {
    cluster: Cluster,
    received: Rc<RefCell<Vec<Bytes>>>,
}

impl Node {
    async fn start(name: &str, options: &ClusterOptions) -> Self {
        let mut builder = Cluster::builder(name).config(options.config.clone()).bind_addr((options.host, 0));
        builder = builder.label(options.label);
        if let Some(ring) = &options.ring {
            builder = builder.keyring(ring.clone());
        }
        let cluster = builder.start().await.unwrap();
        let received = Rc::<RefCell<Vec<Bytes>>>::default();
        let app = App { node: cluster.clone(), received: received.clone() }.start();
        cluster.serve_bytes(app.clone().recipient()).unwrap().detach();
        cluster.share(app).unwrap().detach();
        Self { cluster, received }
    }

    fn addr(&self) -> String {
        self.cluster.view().local().addr.to_string()
    }

    fn state(&self, name: &str) -> Option<MemberState> {
        self.cluster.view().get(name).map(|member| member.state)
    }

    async fn wait_for_message(&self, text: &[u8]) {
        wait_until(&format!("a node receives {:?} bytes", text.len()), || {
            self.received.borrow().iter().any(|bytes| *bytes == *text)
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
    /// `key_len` is the size of the key in bytes, or 0 for a cluster without encryption.
    fn new(label: &'static str, key_len: u8, extra_flags: &str, config: Config) -> Self {
        let host = host();
        let mut flags: Vec<String> =
            [GO_FLAGS, extra_flags].join(" ").split_whitespace().map(Into::into).collect();
        flags.extend(["-label".into(), label.into(), "-bind".into(), format!("{host}:0")]);

        let mut ring = None;
        if key_len > 0 {
            let key: Vec<u8> = (0..key_len).collect();
            ring = Some(Keyring::new(Key::from_bytes(&key).unwrap()));
            flags.extend(["-key".into(), HEXLOWER.encode(&key)]);
        }
        Self { host, config, label, ring, flags }
    }
}

/// Starts three Rust nodes and three Go nodes, and joins each through a node of the other implementation.
async fn form_cluster(options: &ClusterOptions) -> ([Node; 3], [GoNode; 3]) {
    let start_rust = async |i| Node::start(&format!("rust-{i}"), options).await;
    let rust_nodes = [start_rust(0).await, start_rust(1).await, start_rust(2).await];
    let start_go = async |i| GoNode::start(&format!("go-{i}"), &options.flags).await;
    let mut go_nodes = [start_go(0).await, start_go(1).await, start_go(2).await];

    for i in 0..3 {
        if i > 0 {
            let joined = rust_nodes[i].cluster.join(&[&go_nodes[i - 1].addr.to_string()]).await.unwrap();
            assert_eq!(joined.reached[0].name(), go_nodes[i - 1].name);
        }
        let answer = go_nodes[i].tell(&format!("join {}", rust_nodes[i].addr())).await;
        assert_eq!(answer["contacted"], 1);
    }

    for node in &rust_nodes {
        wait_until("a node sees all members", || node.cluster.view().alive_count() == 6).await;
    }
    for go_node in &mut go_nodes {
        wait_for_members(go_node, |seen| seen.len() == 6).await;
    }
    (rust_nodes, go_nodes)
}

/// Waits until the names of the members that a Go node considers alive satisfy `is_expected`.
async fn wait_for_members(go_node: &mut GoNode, is_expected: impl Fn(&BTreeSet<String>) -> bool) {
    let start = Instant::now();
    loop {
        let seen: BTreeSet<_> = go_node.members().await.into_iter().map(|(name, _)| name).collect();
        if is_expected(&seen) {
            return;
        }
        assert!(start.elapsed() < TIMEOUT, "{} sees {seen:?}", go_node.name);
        sleep(ms(20)).await;
    }
}

/// Checks that a mixed cluster with these options exchanges messages, tolerates packet loss, and detects
/// crashes and leaves.
fn check_mixed_cluster(options: impl FnOnce() -> ClusterOptions) {
    run_interop(async {
        let options = options();
        let (rust_nodes, mut go_nodes) = form_cluster(&options).await;

        check_metadata(&rust_nodes, &mut go_nodes).await;
        check_direct_messages(&rust_nodes, &mut go_nodes).await;
        check_broadcasts(&rust_nodes, &mut go_nodes).await;
        check_application_state(&rust_nodes, &mut go_nodes).await;

        // The packet loss continues while other nodes crash.
        check_packet_loss(&rust_nodes, &go_nodes).await;
        let surviving_go_nodes = check_crashes(&rust_nodes, go_nodes).await;
        rust_nodes[0].cluster.faults().heal("go-0").unwrap();

        check_leaves(&rust_nodes, surviving_go_nodes).await;
    });
}

async fn check_metadata(rust_nodes: &[Node; 3], go_nodes: &mut [GoNode; 3]) {
    rust_nodes[1].cluster.set_meta("of rust".into()).await.unwrap();
    go_nodes[1].tell("meta of go").await;
    for go_node in go_nodes {
        let wanted = |event: &serde_json::Value| event["name"] == "rust-1" && event["meta"] == "of rust";
        go_node.wait("sees metadata", wanted).await;
    }
    for node in rust_nodes {
        let meta = || node.cluster.view().get("go-1").unwrap().meta.clone();
        wait_until("a node sees metadata", || meta() == "of go").await;
    }
}

async fn check_direct_messages(rust_nodes: &[Node; 3], go_nodes: &mut [GoNode; 3]) {
    let id = rust_nodes[0].cluster.view().get("go-0").unwrap().id.clone();
    let peer = rust_nodes[0].cluster.peer(&id).unwrap();
    peer.send_bytes("over a stream".into()).unwrap().await.unwrap();
    peer.cast_bytes("in a packet".into()).unwrap();
    peer.send_bytes(vec![b'x'; 180_000].into()).unwrap().await.unwrap();
    go_nodes[0].wait_for_message("over a stream").await;
    go_nodes[0].wait_for_message("in a packet").await;
    go_nodes[0].wait("receives the large message", |event| event["len"] == 180_000).await;

    go_nodes[0].tell("send rust-0 over a stream").await;
    go_nodes[0].tell("cast rust-0 in a packet").await;
    go_nodes[0].tell("send-size rust-0 180000").await;
    for bytes in [&b"over a stream"[..], b"in a packet", &[b'x'; 180_000]] {
        rust_nodes[0].wait_for_message(bytes).await;
    }
}

async fn check_broadcasts(rust_nodes: &[Node; 3], go_nodes: &mut [GoNode; 3]) {
    rust_nodes[2].cluster.broadcast_bytes(Broadcast::new("b:of rust")).unwrap();
    go_nodes[2].tell("broadcast of go").await;
    for go_node in &mut go_nodes[..2] {
        go_node.wait_for_message("b:of rust").await;
    }
    for node in &rust_nodes[..2] {
        node.wait_for_message(b"b:of go").await;
    }
}

/// Push/pull also carries application state.
async fn check_application_state(rust_nodes: &[Node; 3], go_nodes: &mut [GoNode; 3]) {
    go_nodes[0].tell("state state of go-0").await;
    let merged = |event: &serde_json::Value| {
        event["event"] == "merge"
            && event["text"].as_str().is_some_and(|text| text.starts_with("state of rust-"))
    };
    go_nodes[0].wait("merges a state", merged).await;
    wait_until("a node merges the state", || {
        rust_nodes.iter().any(|node| node.received.borrow().iter().any(|state| state == "state of go-0"))
    })
    .await;
}

/// Drops all datagrams between `rust-0` and `go-0`, and waits for ten probe intervals, in which each probes
/// the other. Indirect probes and the TCP fallback must prevent any suspicion.
async fn check_packet_loss(rust_nodes: &[Node; 3], go_nodes: &[GoNode; 3]) {
    let incarnations = || {
        let of = |name: &str| rust_nodes[1].cluster.view().get(name).unwrap().incarnation;
        [of("rust-0"), of("go-0")]
    };
    let before = incarnations();
    rust_nodes[0].cluster.faults().with(&go_nodes[0].addr).unwrap().loss(1.0);
    sleep(10 * config().probe_interval).await;
    assert_eq!(incarnations(), before, "a node had to refute a suspicion");
}

/// Crashes `rust-2` and `go-2`, and returns the other Go nodes.
async fn check_crashes(rust_nodes: &[Node; 3], mut go_nodes: [GoNode; 3]) -> [GoNode; 2] {
    rust_nodes[2].cluster.shutdown().await;
    for go_node in &mut go_nodes {
        let dead = |event: &serde_json::Value| event["event"] == "leave" && event["name"] == "rust-2";
        assert_eq!(go_node.wait("sees a crash", dead).await["state"], "dead");
    }

    let [survivors @ .., crashed] = go_nodes;
    drop(crashed);
    for node in &rust_nodes[..2] {
        wait_until("a node sees a crash", || node.state("go-2") == Some(MemberState::Dead)).await;
    }
    survivors
}

/// Makes `rust-1` and `go-1` leave, so that only `rust-0` and `go-0` remain.
async fn check_leaves(rust_nodes: &[Node; 3], go_nodes: [GoNode; 2]) {
    let [mut staying, mut leaving] = go_nodes;
    rust_nodes[1].cluster.leave(TIMEOUT).await.unwrap();
    let left = |event: &serde_json::Value| event["event"] == "leave" && event["name"] == "rust-1";
    assert_eq!(staying.wait("sees a leave", left).await["state"], "left");
    leaving.tell("leave").await;
    wait_until("a node sees a leave", || rust_nodes[0].state("go-1") == Some(MemberState::Left)).await;
    wait_for_members(&mut staying, |seen| seen.len() == 2).await;

    // Gossip may have reached the Go nodes before this node.
    for (name, state) in [("rust-1", MemberState::Left), ("rust-2", MemberState::Dead)] {
        wait_until("a node sees that a Rust node is gone", || rust_nodes[0].state(name) == Some(state)).await;
    }
    assert_eq!(rust_nodes[0].cluster.view().alive_count(), 2);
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
            let mut go_node = GoNode::start("go", &options.flags).await;
            node.cluster.join(&[&go_node.addr.to_string()]).await.unwrap();
            let peer = node.cluster.peer(&node.cluster.view().get("go").unwrap().id).unwrap();
            let refused = peer.send_bytes(vec![b'x'; longest + 1].into()).err();
            assert_eq!(refused, Some(SendError::TooLarge { len: longest + 1, max: longest }));
            peer.send_bytes(vec![b'x'; longest].into()).unwrap().await.unwrap();
            go_node.wait("receives the longest message", |event| event["len"] == longest).await;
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
        for go_node in [&mut leaves, &mut crashes] {
            go_node.tell(&format!("join {}", node.addr())).await;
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
            wait_for_members(&mut joiner, |seen| seen.len() == 2).await;
            joiner.tell("leave").await;
        }
    });
}

#[test]
fn key_rotation_under_traffic_loses_no_member() {
    run_interop(async {
        let options = ClusterOptions::new("", 16, "", config());
        let (rust_nodes, mut go_nodes) = form_cluster(&options).await;
        // All Rust nodes share this keyring.
        let ring = options.ring.clone().unwrap();
        let old = ring.list().remove(0);
        let new = Key::from_bytes(&[9; 32]).unwrap();
        let commands = [("key-add", &new), ("key-use", &new), ("key-remove", &old)];
        for (step, (command, key)) in commands.into_iter().enumerate() {
            let is_rust_first = step % 2 == 0;
            for is_rust_turn in [is_rust_first, !is_rust_first] {
                if is_rust_turn {
                    match step {
                        0 => ring.install(new.clone()).unwrap(),
                        1 => ring.use_key(&new).unwrap(),
                        _ => ring.remove(&old).unwrap(),
                    }
                } else {
                    for go_node in &mut go_nodes {
                        go_node.tell(&format!("{command} {}", HEXLOWER.encode(key.as_bytes()))).await;
                    }
                }
                let text = format!("b:{command} {is_rust_turn}");
                rust_nodes[0].cluster.broadcast_bytes(Broadcast::new(text.clone())).unwrap();
                for go_node in &mut go_nodes {
                    go_node.wait_for_message(&text).await;
                }
                sleep(5 * config().probe_interval).await;
            }
        }
        for node in &rust_nodes {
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
        let (rust_nodes, go_nodes) = form_cluster(&options).await;
        let mut rust_nodes = Vec::from(rust_nodes);
        let mut go_nodes = Vec::from(go_nodes);

        let start = Instant::now();
        for round in 3.. {
            if start.elapsed() >= Duration::from_secs(60) {
                break;
            }

            let node = Node::start(&format!("rust-{round}"), &options).await;
            node.cluster.join(&[&go_nodes[0].addr.to_string()]).await.unwrap();
            rust_nodes.push(node);
            let mut go_node = GoNode::start(&format!("go-{round}"), &options.flags).await;
            go_node.tell(&format!("join {}", rust_nodes[0].addr())).await;
            go_nodes.push(go_node);

            // The first node of each implementation stays. In every second round, the departing nodes crash
            // instead of leaving.
            let node = rust_nodes.remove(1);
            let mut go_node = go_nodes.remove(1);
            if round % 2 == 0 {
                node.cluster.leave(TIMEOUT).await.unwrap();
                go_node.tell("leave").await;
            }
            node.cluster.shutdown().await;
            drop(go_node);
            sleep(ms(500)).await;
        }

        let expected: BTreeSet<String> = rust_nodes
            .iter()
            .map(|node| node.cluster.view().local().name().to_owned())
            .chain(go_nodes.iter().map(|go_node| go_node.name.clone()))
            .collect();
        for node in &rust_nodes {
            let name = |member: &Arc<Member>| member.name().to_owned();
            let seen = || node.cluster.view().alive().map(name).collect::<BTreeSet<_>>();
            wait_until("a node sees exactly the running members", || seen() == expected).await;
        }
        for go_node in &mut go_nodes {
            wait_for_members(go_node, |seen| *seen == expected).await;
        }
    });
}
