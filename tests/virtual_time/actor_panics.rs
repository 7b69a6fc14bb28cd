//! Injects a panic into every actor for every message type, and checks that peers are unaffected.
//!
//! The actors of one node in a busy cluster panic repeatedly, at least 400 ms apart. A release build injects
//! 1,000 panics, and a debug build two per (actor, message) pair. No peer may suspect the node, only the
//! message whose handler panicked may be lost, and every call must return. The test also fails if an (actor,
//! message) pair is never exercised.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message as ActixMessage, MessageResult};
use actix_memberlist::cluster_keys::EncryptionMode;
use actix_memberlist::delegate_hooks::{Admit, Pinged, UserBytes};
use actix_memberlist::internal::{LocalCopy, refresh};
use actix_memberlist::member_info::Evidence;
use actix_memberlist::network::memory::Link;
use actix_memberlist::network::{Endpoint, Network};
use actix_memberlist::supervisor::RestartPolicy;
use actix_memberlist::testing::{Pair, Strikes};
use actix_memberlist::{
    Broadcast, Cluster, ClusterBuilder, Config, Export, Key, MapOptions, Member, MemberEvent, Merge,
    NodeEvent, NodeId, PeerMessage, Replay, SharedState, Until,
};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_protocol::wire::message::{Alive, Message, Suspect, UserBroadcast};
use memberlist_protocol::wire::native::{encode_graft, encode_i_have};
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::packet::{Labels, PacketCodec};
use memberlist_protocol::wire::relay::BroadcastId;
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, addr, ms, paused, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

/// The node whose actors panic.
const TARGET: usize = 3;

/// Number of nodes that run for the whole test.
const NODES: usize = 7;

/// The permanent node that sends even short broadcasts over links.
const LINKS_ONLY: usize = 5;

/// A node that repeatedly joins and crashes.
const VICTIM: usize = 7;

/// A node that repeatedly joins and leaves.
const GUEST: usize = 8;

/// A node that the target node rejects and all other nodes admit.
const REFUSED: usize = 9;

/// Minimum time between two panics.
const PANIC_INTERVAL: Duration = ms(400);

/// Maximum duration of a call.
const CALL_TIMEOUT: Duration = secs(40);

/// Messages that only a leaving node handles. These are tested last.
const LEAVING: [Pair; 6] = [
    ("BroadcastQueue", "flush"),
    ("Replicator", "hand_over"),
    ("NodeState", "phase"),
    ("Delegates", "hand_over_states"),
    ("BroadcastQueue", "farewell"),
    ("NodeState", "leave"),
];

/// Subscribes to everything, and does nothing.
struct Listener;

impl Actor for Listener {
    type Context = Context<Self>;
}

/// A typed application message.
#[derive(ActixMessage, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Round(usize);

macro_rules! ignore {
    ($($message:ty),*) => {$(
        impl Handler<$message> for Listener {
            type Result = ();
            fn handle(&mut self, _: $message, _: &mut Context<Self>) {}
        }
    )*};
}

ignore!(MemberEvent, NodeEvent, Pinged, UserBytes, Round, Merge);

impl Handler<Admit> for Listener {
    type Result = Result<(), String>;
    fn handle(&mut self, newcomer: Admit, _: &mut Context<Self>) -> Self::Result {
        let Admit::Member(newcomer) = newcomer else { return Ok(()) };
        if newcomer.name() == format!("n{REFUSED:03}") { Err("not here".into()) } else { Ok(()) }
    }
}

impl Handler<Export> for Listener {
    type Result = MessageResult<Export>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        MessageResult(Bytes::from_static(b"state"))
    }
}

impl SharedState for Listener {
    const KEY: &'static str = "listener/1";
}

/// Records when a peer suspects the target node, declares it dead or sees it leave.
fn record_verdicts(peer: usize, verdicts: Records<String>) -> actix::Addr<Recorder<MemberEvent>> {
    Recorder::spawn(move |event| {
        if let MemberEvent::Suspected { member, .. }
        | MemberEvent::Dead { member, .. }
        | MemberEvent::Left { member, .. } = &event
            && member.name() == format!("n{TARGET:03}")
        {
            verdicts.borrow_mut().push(format!("n{peer:03}: {event:?}"));
        }
    })
}

fn config(restarts: RestartPolicy) -> Config {
    Config { push_pull_interval: secs(4), restarts, ..Config::lan() }
}

fn key() -> Key {
    Key::from_bytes(&[1; 32]).expect("a valid key length")
}

/// Configures the cluster key and the RNG seed. Each start needs a distinct seed to become a new instance.
fn encrypted(builder: ClusterBuilder, seed: u64) -> ClusterBuilder {
    builder.key(key()).rng_seed(seed)
}

/// Encodes a message that lists broadcast IDs. The arguments are the sender, the IDs and the size limit in
/// bytes.
type EncodeIds = fn(&NodeId, &[BroadcastId], usize) -> (Vec<u8>, usize);

/// Waits for a call to return any result, for at most `CALL_TIMEOUT`.
async fn with_timeout<T>(name: &str, call: impl Future<Output = T>) -> Result<T, String> {
    timeout(CALL_TIMEOUT, call).await.map_err(|_| format!("{name}: timed out"))
}

/// A cluster that exercises every message type between actors.
struct Fixture {
    world: World,
    strikes: Strikes,
    outsider: Arc<dyn Endpoint>,
    /// A second port on node 0's host. Its packets are attributed to node 0.
    neighbour: Arc<dyn Endpoint>,
    /// Encrypts the packets of the outsider, which has the key but is not a member.
    codec: RefCell<PacketCodec>,
    verdicts: Rc<RefCell<Vec<String>>>,
}

impl Fixture {
    async fn start(seed: u64, restarts: RestartPolicy) -> Self {
        let strikes = Strikes::default();
        let config = config(restarts);
        let mut world = World::new(seed, config.clone());
        for i in 0..NODES {
            let mut builder = world.builder(i);
            if i == LINKS_ONLY {
                builder = builder.config(Config { gossiped_broadcast_size: 0, ..config.clone() });
            }
            builder = encrypted(builder, i as u64 + 1000 * seed);
            if i == TARGET {
                let admission = Listener.start();
                builder = builder.strikes(strikes.clone()).admit(admission.recipient());
            }
            world.nodes.push(builder.start().await.expect("a node starts"));
        }
        world.join(1..NODES).await;

        let verdicts = Records::default();
        for (peer, node) in world.nodes.iter().enumerate().filter(|(i, _)| *i != TARGET) {
            assert!(node.ready(Until::Members(NODES), CALL_TIMEOUT).await.unwrap().is_met());
            let recorder = record_verdicts(peer, verdicts.clone());
            node.subscribe(recorder.recipient(), Replay::None).expect("the node is running").detach();
            node.share(Listener.start()).expect("the node is running").detach();
        }
        world.nodes[TARGET]
            .subscribe_pings(Listener.start().recipient())
            .expect("the node is running")
            .detach();

        let outsider =
            world.network.bind(SocketAddr::from(([10, 9, 9, 9], 1))).await.expect("a free address");
        let neighbour_addr = SocketAddr::new(addr(0).ip(), 1);
        let neighbour = world.network.bind(neighbour_addr).await.expect("a free port");
        let keys = [key()];
        let codec = PacketCodec::new(&Config::lan(), Labels::new(""), Some(&keys), EncryptionMode::Required);
        let codec = RefCell::new(codec.expect("no label"));
        Self { world, strikes, outsider, neighbour, codec, verdicts }
    }

    fn target(&self) -> &Cluster {
        &self.world.nodes[TARGET]
    }

    /// Sends the target node a suspicion of node `of`, which that node refutes.
    fn send_suspicion(&self, of: usize) {
        let local = self.world.nodes[of].view().local().clone();
        let suspect = Suspect {
            id: local.id.clone(),
            // The node's incarnation may increase before this message arrives.
            incarnation: local.incarnation + 5,
            from: "nobody".into(),
            evidence: Evidence::Hearsay,
        };
        self.send_from_outsider(&Message::Suspect(suspect));
    }

    /// Sends the target node a name conflict in which the outsider claims the victim's name. Does nothing
    /// unless the victim is a member.
    fn send_name_conflict(&self) {
        let view = self.target().view();
        let Some(victim) = view.alive().find(|member| member.name() == format!("n{VICTIM:03}")) else {
            return;
        };
        let id = NodeId::new(victim.name(), victim.id.run() ^ 1);
        let rival = Member::new(id, self.outsider.local_addr(), 1, victim.since);
        self.send_from_outsider(&Message::Alive(Alive::of(&rival)));
    }

    /// Announces a new member with an unresponsive host to the target node.
    fn add_unresponsive_member(&self, number: u64) {
        let port = 1000 + (number % 60_000) as u16;
        let address = SocketAddr::from(([10, 9, 9, 10], port));
        self.world.network.unplug(address);

        let id = NodeId::new(format!("z{number}").as_str(), 1);
        let member = Member::new(id, address, 1, Instant::now().into_std());
        self.send_from_outsider(&Message::Alive(Alive::of(&member)));
    }

    /// Sends the target node a message from the outsider.
    fn send_from_outsider(&self, message: &Message) {
        self.send(&*self.outsider, |packer| packer.push(message));
    }

    /// Sends the target node a message about a nonexistent broadcast, on behalf of node 0.
    fn send_broadcast_ids(&self, encode: EncodeIds, number: u64) {
        let from = self.world.id(0);
        let broadcast = BroadcastId { origin: from.clone(), number };
        let (message, _) = encode(&from, &[broadcast], usize::MAX);
        self.send(&*self.neighbour, |packer| packer.push_encoded(&message));
    }

    /// Sends the target node an encrypted packet, whose message `push` adds.
    fn send(&self, from: &dyn Endpoint, push: impl FnOnce(&mut Packer<'_>) -> bool) {
        let mut buffer = [0; 1400];
        let mut packer = Packer::body(&mut buffer);
        assert!(push(&mut packer));
        let body = packer.finish().expect("a message");

        let target = self.target().view().local().clone();
        let mut packet = Vec::new();
        let wrapped = self.codec.borrow_mut().wrap(77, Some(target.id.run()), &body, &mut packet);
        wrapped.expect("there is a key");
        from.try_send(&packet, target.addr).expect("the queue has capacity");
    }

    /// Calls each application-facing API once on the target node.
    async fn call_target_api(&self, round: usize) -> Result<(), String> {
        let node = self.target();
        let meta = Bytes::from(format!("round {round}"));
        let _ = with_timeout("set_meta", node.set_meta(meta)).await?;
        let _ = with_timeout("join", node.join(&["10.0.0.2:7946"])).await?;
        let _ = with_timeout("ready", node.ready(Until::Members(3), secs(1))).await?;
        let _ = with_timeout("ping", node.ping("n000", addr(0))).await?;
        let _ = with_timeout("ping", node.ping("nobody", addr(0))).await?;
        let _ = with_timeout("probe_stats", node.probe_stats()).await?;
        let victim = format!("n{VICTIM:03}");
        let _ = with_timeout("force_leave", node.force_leave(&victim)).await?;
        let _ = node.set_ping_payload(format!("round {round}").into());

        let listener = Listener.start();
        let subscriptions = (
            node.subscribe(listener.clone().recipient(), Replay::Snapshot),
            node.subscribe_pings(listener.clone().recipient()),
            node.subscribe_node(listener.clone().recipient()),
            node.serve_bytes(listener.clone().recipient()),
            node.serve::<Round>(listener.clone().recipient()),
        );
        // Replaces the shared state of the previous round.
        if let Ok(sharing) = node.share(listener) {
            sharing.detach();
        }

        let sender = &self.world.nodes[round % TARGET];
        if let Some(peer) = sender.peer(&self.world.id(TARGET)) {
            peer.cast_bytes(Bytes::from_static(b"cast")).map_err(|error| error.to_string())?;
            let sent = peer.send_bytes(Bytes::from_static(b"sent")).map_err(|error| error.to_string())?;
            let _ = with_timeout("send", sent).await?;
        }
        sleep(ms(5)).await;
        drop(subscriptions);

        let broadcast =
            node.broadcast_bytes(Broadcast::new("from the struck one")).map_err(|error| error.to_string())?;
        let _ = with_timeout("broadcast", broadcast).await?;
        sender.broadcast_bytes(Broadcast::new("from another")).map_err(|error| error.to_string())?;
        sender.broadcast(&Round(round)).map_err(|error| error.to_string())?;
        Ok(())
    }

    /// Sends messages from the target node to all peers, breaks the link to node 0, and changes the metadata
    /// of node 0.
    async fn use_links(&self, round: usize) -> Result<(), String> {
        let node = self.target();
        for peer in node.peers() {
            // A member that has just crashed does not answer.
            drop(peer.send_bytes(Bytes::from_static(b"to all")));
        }

        let Some(peer) = node.peer(&self.world.id(0)) else { return Ok(()) };
        let sent = peer.send_bytes(Bytes::from_static(b"one")).map_err(|error| error.to_string())?;
        let _ = with_timeout("send", sent).await?;
        let _ = with_timeout("upload", peer.upload(&Round(round), futures_util::stream::empty())).await?;

        self.world.network.reset_streams(addr(TARGET), addr(0));
        let meta = Bytes::from(format!("talk {round} {:?}", Instant::now()));
        let _ = with_timeout("set_meta", self.world.nodes[0].set_meta(meta)).await?;
        sleep(ms(200)).await;
        Ok(())
    }

    /// Repeatedly makes the victim join and crash, and the guest join and leave.
    async fn churn(&self) {
        for round in 1..u64::MAX {
            // With an admission handler, the victim's joins end with a different message.
            let admission = Listener.start();
            let victim =
                encrypted(self.world.builder(VICTIM), 1_000_000 + round).admit(admission.recipient());
            let victim = victim.start().await.expect("the victim starts");
            let guest = encrypted(self.world.builder(GUEST), 2_000_000 + round);
            let guest = guest.start().await.expect("the guest starts");

            // A join may fail because the target node panics.
            let _ = victim.join(&["10.0.0.1:7946", "10.0.0.4:7946"]).await;
            // The target node learns of the guest either directly or through gossip.
            let seeds = ["10.0.0.5:7946", "10.0.0.4:7946"];
            let _ = guest.join(&seeds[..1 + round as usize % 2]).await;
            sleep(secs(3)).await;

            // In every second round, the victim's host disappears too. Otherwise pings would always be
            // refused and never time out.
            let all: Vec<_> = (0..NODES).map(addr).collect();
            if round % 2 == 0 {
                self.world.network.partition(&[addr(VICTIM)], &all);
            }
            victim.shutdown().await;
            let _ = guest.leave(secs(1)).await;
            guest.shutdown().await;
            sleep(secs(12)).await;
            self.world.network.heal();
        }
    }

    fn check_not_suspected(&self) -> Result<(), String> {
        match self.verdicts.borrow().first() {
            Some(verdict) => Err(format!("the target node was suspected: {verdict}")),
            None => Ok(()),
        }
    }

    /// Causes one panic, and waits until it has happened.
    async fn strike(&self, pair: Pair, round: usize) -> Result<(), String> {
        let start = Instant::now();
        let hits_before = self.hits(pair);
        self.strikes.arm(pair);

        // While the rejected node runs, the target node's view differs from the views of its peers.
        let refused = if pair == ("NodeState", "differs") {
            let node = encrypted(self.world.builder(REFUSED), 3_000_000 + round as u64).start().await;
            let node = node.expect("a node starts");
            let _ = node.join(&["10.0.0.1:7946"]).await;
            Some(node)
        } else {
            None
        };
        // The target node and node 0 can reach each other only over streams.
        let is_blocked = matches!(pair, (_, "stream_only" | "stream_connected"));
        self.block_datagrams(is_blocked);

        while self.hits(pair) == hits_before {
            if start.elapsed() > secs(120) {
                return Err(format!("{pair:?} did not occur in round {round}"));
            }
            if pair == ("NodeState", "differs") {
                // No membership changes may happen in the meantime.
                sleep(secs(1)).await;
                continue;
            }

            let number = round as u64 * 1_000_000 + start.elapsed().as_millis() as u64;
            self.trigger(pair, round, number).await?;
            if round.is_multiple_of(4) || start.elapsed() > secs(1) {
                self.call_target_api(round).await?;
            }
            sleep(ms(20)).await;
        }

        self.block_datagrams(false);
        if let Some(node) = refused {
            let _ = node.leave(secs(1)).await;
            node.shutdown().await;
        }
        sleep(PANIC_INTERVAL).await;
        self.check_not_suspected()
    }

    /// Provokes a message that does not occur by itself. `number` is unique to this attempt.
    async fn trigger(&self, pair: Pair, round: usize, number: u64) -> Result<(), String> {
        match pair {
            ("FailureDetector", "doubt") | ("NodeState", "suspect") => self.send_suspicion(TARGET),
            ("FailureDetector", "refuted") => {
                self.send_suspicion(0);
                sleep(secs(1)).await;
            }
            // "claimant" follows "claimed" when the victim is declared dead.
            ("FailureDetector", "claimed" | "claimant") => self.send_name_conflict(),
            // Peers send these responses only if the target node pings an unresponsive member before it
            // learns that the member is dead. The victim alone rarely causes that.
            ("FailureDetector", "nack" | "silent_host") => {
                self.add_unresponsive_member(number);
                sleep(secs(2)).await;
            }
            ("FailureDetector", "send_failed") => self.overflow_packet_buffer().await,
            ("Transport", "order") => self.send_command().await?,
            ("BroadcastQueue", "missing") => self.send_broadcast_ids(encode_i_have, number),
            ("BroadcastQueue", "graft") => self.send_broadcast_ids(encode_graft, number),
            ("BroadcastQueue", "forward") => self.gossip_without_relay(number),
            ("BroadcastQueue", "adopt") => {
                let short = Broadcast::new("over a link");
                drop(self.world.nodes[LINKS_ONLY].broadcast_bytes(short).map_err(|error| error.to_string())?);
            }
            ("Delegates", "deliver") => {
                // Too large for gossip.
                let large = Broadcast::new(vec![7; 2000]);
                drop(self.world.nodes[0].broadcast_bytes(large).map_err(|error| error.to_string())?);
            }
            ("Replicator", _) => self.use_map(number).await?,
            ("PeerLink", _) | ("Transport", "link" | "upload") => self.use_links(round).await?,
            _ => {}
        }
        Ok(())
    }

    /// Blocks the target node's network too briefly for a suspicion, and overflows its packet buffer.
    async fn overflow_packet_buffer(&self) {
        self.world.network.pause(addr(TARGET));
        let pings = (0..80).map(|_| self.target().ping("n000", addr(0)));
        let _ = timeout(ms(20), join_all(pings)).await;
        self.world.network.resume(addr(TARGET));
    }

    /// Sends a command from the target node to all members, and checks that the permanent nodes receive it.
    async fn send_command(&self) -> Result<(), String> {
        // The caller gets an error and retries.
        let (Ok(report) | Err(report)) = with_timeout("orders", self.target().seal_cluster(secs(3))).await?;

        // Only nodes that have crashed or not joined yet may be missing.
        let is_permanent = |id: &&NodeId| id.name() < "n007";
        if let Some(missing) = report.failed.keys().find(is_permanent) {
            return Err(format!("{missing} did not receive the command: {report}"));
        }
        Ok(())
    }

    /// Gossips a broadcast to the target node, as nodes without relay support do.
    fn gossip_without_relay(&self, id: u64) {
        let origin = NodeId::new("old", 1);
        let bytes = Bytes::from_static(b"gossip");
        self.send_from_outsider(&Message::User(UserBroadcast { origin, id, kind: "".into(), bytes }));
    }

    /// Opens, flushes, refreshes, searches and closes a map with a TTL on the target node. Each step must
    /// survive a panic.
    async fn use_map(&self, key: u64) -> Result<(), String> {
        let options = MapOptions::new().ttl(ms(300));
        let open = async |node: &Cluster| node.shared_map_with::<u64, ()>("map", options.clone()).await;
        let other =
            with_timeout("open", open(&self.world.nodes[0])).await?.map_err(|error| error.to_string())?;
        let target_map =
            with_timeout("open", open(self.target())).await?.map_err(|error| error.to_string())?;

        target_map.insert(key, ()).map_err(|error| error.to_string())?;
        let report = with_timeout("flush", target_map.flush(secs(5))).await?;
        assert!(report.confirmed.len() == 1 && other.contains_key(&key), "{report:?}");

        sleep(ms(500)).await;
        let report = with_timeout("refresh", refresh(&target_map, secs(5))).await?;
        assert!(report.is_complete() && report.confirmed.len() == 1, "{report:?}");
        let found = with_timeout("look_up", LocalCopy::of_map(&target_map).look_up(Vec::new())).await?;
        assert_eq!(found, Some(Vec::new()));

        with_timeout("close", target_map.close(secs(5))).await?;
        assert!(self.target().metrics().maps.is_empty());
        Ok(())
    }

    /// Blocks or unblocks datagrams between node 0 and the target node.
    fn block_datagrams(&self, is_blocked: bool) {
        let loss = if is_blocked { 1.0 } else { 0.0 };
        for (from, to) in [(0, TARGET), (TARGET, 0)] {
            self.world.network.set_link(addr(from), addr(to), Link { loss, ..Link::default() });
        }
    }

    fn hits(&self, pair: Pair) -> u64 {
        self.strikes.hits().get(&pair).copied().unwrap_or(0)
    }

    /// Checks that each actor message was handled, is still queued, or was lost in an injected panic.
    fn check_accounting(&self) -> Result<(), String> {
        let metrics = self.target().metrics();
        for (actor, inbox) in &metrics.inboxes {
            if inbox.dropped + inbox.refused > 0 {
                return Err(format!("{actor} lost messages: {inbox:?}"));
            }
            if inbox.offered != inbox.taken + inbox.coalesced + inbox.waiting {
                return Err(format!("{actor} does not account for its messages: {inbox:?}"));
            }
        }
        let restarts: u64 = metrics.restarts.values().sum();
        let hits: u64 = self.strikes.hits().values().sum();
        if restarts != hits || metrics.dropped["panicked"] != hits {
            return Err(format!("{hits} panics, {restarts} restarts, {}", metrics.dropped["panicked"]));
        }
        Ok(())
    }
}

/// Injects `panics` panics, cycling through all (actor, message) pairs. Returns the first violation.
async fn chaos(seed: u64, panics: usize, restarts: RestartPolicy) -> Result<(), String> {
    let fixture = Fixture::start(seed, restarts).await;
    let pairs: Vec<Pair> = Strikes::pairs().into_iter().filter(|pair| !LEAVING.contains(pair)).collect();
    let strikes = async {
        for round in 0..panics - LEAVING.len() {
            fixture.strike(pairs[round % pairs.len()], round).await?;
        }
        fixture.check_accounting()
    };
    tokio::select! {
        biased;
        () = fixture.churn() => unreachable!("churn never ends"),
        done = strikes => done?,
    }
    with_timeout("open", fixture.target().shared_counter_with("count", MapOptions::new()))
        .await?
        .map_err(|error| error.to_string())?;

    // Leave once with a panic for each leave-related message, and once without a panic.
    for pair in LEAVING.map(Some).into_iter().chain([None]) {
        if let Some(pair) = pair {
            fixture.strikes.arm(pair);
        }
        // A leave flushes only the broadcasts that are still queued after its handoffs.
        let keep_broadcasting = async {
            loop {
                drop(fixture.target().broadcast_bytes(Broadcast::new("last words")));
                sleep(ms(1)).await;
            }
        };
        let report = tokio::select! {
            biased;
            () = keep_broadcasting => unreachable!("the broadcasts never end"),
            report = with_timeout("leave", fixture.target().leave(secs(5))) => report?,
        };
        assert_eq!(report.map(|report| report.announced), Ok(true), "{pair:?}");
        sleep(PANIC_INTERVAL).await;
    }

    fixture.check_accounting()?;
    let never: Vec<_> = Strikes::pairs().into_iter().filter(|pair| fixture.hits(*pair) == 0).collect();
    if never.is_empty() { Ok(()) } else { Err(format!("never panicked: {never:?}")) }
}

#[test]
fn panics_in_every_actor_and_message_do_not_affect_peers() {
    let panics = if cfg!(debug_assertions) { 2 * Strikes::pairs().len() } else { 1000 };
    let outcome = paused(chaos(11, panics, RestartPolicy::default()));
    assert_eq!(outcome, Ok(()));
}

#[test]
fn panics_without_restarts_are_detected() {
    let outcome = paused(chaos(11, 20, RestartPolicy::never()));
    assert!(outcome.is_err(), "the test above would pass without restarts");
}
