//! Simulates relays among many nodes in virtual time. The simulation has no other traffic, so piggybacked
//! announcements cannot repair losses.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::*;
use crate::membership::{MemberMap, MemberState};
use crate::wire::message::Message;
use crate::wire::native;
use crate::wire::packet::packing::PacketMessages;
use crate::wire::relay::{BroadcastIds, Relay, RelayMessage};

const MAX_BODY_SIZE: usize = 1200;

/// One-way latency.
const LATENCY: Duration = Duration::from_millis(1);

/// Enough time for all retries and repairs.
const LONG: Duration = Duration::from_secs(4);

struct Node {
    view: View,
    relays: Relays<&'static str>,
    recent: StreamFallback<UserBroadcast>,
    seen: BTreeSet<BroadcastId>,
    is_alive: bool,
}

/// A packet between the nodes with the indices `sender` and `receiver`.
struct Packet {
    sender: usize,
    receiver: usize,
    body: Vec<u8>,
}

/// A simulated network. Each node's port and instance ID are its index plus one.
struct Net {
    nodes: Vec<Node>,
    config: Config,
    rng: Xoshiro256PlusPlus,
    now: Instant,
    start: Instant,
    /// The probability that a packet is lost.
    loss: f64,
    /// The packets by their arrival time and serial number.
    in_flight: BTreeMap<(Instant, usize), Packet>,
    /// Number of packets that were sent, including lost packets.
    packets: usize,
    /// Number of relay messages that have arrived.
    payloads: usize,
    /// The reported outcome of each broadcast, with its ticket.
    outcomes: Vec<(&'static str, BroadcastOutcome)>,
}

fn addr(index: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], index as u16 + 1))
}

impl Net {
    fn new(node_count: usize, loss: f64, seed: u64) -> Self {
        let start = Instant::now();
        let member = |index: usize| {
            let id = NodeId::new(format!("n{index}"), index as u64 + 1);
            Arc::new(Member::new(id, addr(index), 1, start))
        };
        let mut members = MemberMap::new(3);
        for index in 0..node_count {
            members.put(member(index));
        }

        let config = Config::lan();
        let node = |index| Node {
            view: View::new(1, member(index), members.clone()),
            relays: Relays::new(&config),
            recent: StreamFallback::new(&config),
            seen: BTreeSet::new(),
            is_alive: true,
        };
        Self {
            nodes: (0..node_count).map(node).collect(),
            config,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            now: start,
            start,
            loss,
            in_flight: BTreeMap::new(),
            packets: 0,
            payloads: 0,
            outcomes: Vec::new(),
        }
    }

    fn broadcast(&mut self, origin: usize, number: u64, ticket: &'static str) -> BroadcastId {
        let id = self.begin(origin, number, ticket);
        self.flush(origin);
        id
    }

    /// Queues a broadcast without sending it yet. The ticket is also the broadcast's name.
    fn begin(&mut self, origin: usize, number: u64, ticket: &'static str) -> BroadcastId {
        let Node { view, relays, recent, seen, .. } = &mut self.nodes[origin];
        let bytes = Bytes::from(vec![7; 100]);
        let broadcast = UserBroadcast { origin: view.local().id.clone(), id: number, kind: "".into(), bytes };
        let id = BroadcastId::of(&broadcast);

        assert!(relays.are_on(view, &self.config));
        recent.keep(id.clone(), Some(ticket.into()), broadcast, 100, self.now);
        assert!(recent.take_on(&id));
        relays.begin(id.clone(), ticket);
        relays.tell(id.clone(), self.now);
        seen.insert(id.clone());
        id
    }

    /// Sends everything that is due on the node `sender`.
    fn flush(&mut self, sender: usize) {
        let Self { nodes, config, rng, now, in_flight, packets, outcomes, loss, .. } = self;
        let Node { view, relays, recent, seen, .. } = &mut nodes[sender];

        let mut loss_rng = Xoshiro256PlusPlus::seed_from_u64(rng.random());
        let send_packet = |addr: SocketAddr, instance: u64, body: &[u8]| {
            assert_eq!(instance, u64::from(addr.port()));
            *packets += 1;
            let is_lost = loss_rng.random_bool(*loss);
            if !is_lost {
                let receiver = usize::from(addr.port()) - 1;
                let packet = Packet { sender, receiver, body: body.to_vec() };
                in_flight.insert((*now + LATENCY, *packets), packet);
            }
        };

        let mut context = Surroundings { view, config, recent, now: *now, rng, rtt: &|_| None };
        let on_outcome = |ticket, outcome| outcomes.push((ticket, outcome));
        relays.send(MAX_BODY_SIZE, &mut context, |id| seen.contains(id), on_outcome, send_packet);
    }

    fn receive(&mut self, packet: Packet) {
        let Packet { sender, receiver, body } = packet;
        for part in PacketMessages::of(&body).unwrap().map(Result::unwrap) {
            match native::decode_relay(part).transpose().unwrap() {
                Some(RelayMessage::Relay(relay)) => self.on_relay(sender, receiver, relay),
                Some(RelayMessage::IHave(announcement)) => self.on_announcement(receiver, announcement),
                Some(RelayMessage::Graft(request)) => self.on_request(receiver, request),
                None => match native::decode(part).unwrap() {
                    Message::Ack(ack) => self.on_ack(receiver, ack.seq),
                    other => panic!("{other:?}"),
                },
            }
        }
        self.flush(receiver);
    }

    fn on_relay(&mut self, sender: usize, receiver: usize, relay: Relay) {
        let Relay { seq, segment, broadcast } = relay;
        let Node { relays, recent, seen, .. } = &mut self.nodes[receiver];
        self.payloads += 1;
        relays.acknowledge(seq, (addr(sender), sender as u64 + 1));

        let id = BroadcastId::of(&broadcast);
        let is_response = seq == NO_ACK_SEQ;
        let is_new = seen.insert(id.clone());
        if is_new {
            recent.keep(id.clone(), None, broadcast, 100, self.now);
            relays.tell(id.clone(), self.now);
            if is_response {
                relays.adopt(id.clone(), self.now, &mut self.rng);
            }
        }

        if !is_response && recent.take_on(&id) {
            relays.look_after(segment, id);
        }
    }

    fn on_announcement(&mut self, receiver: usize, announcement: BroadcastIds) {
        let Node { relays, seen, .. } = &mut self.nodes[receiver];
        for id in announcement.ids {
            if !seen.contains(&id) {
                relays.missing.note(id, &announcement.from, self.now);
            }
        }
    }

    fn on_request(&mut self, receiver: usize, request: BroadcastIds) {
        let Self { nodes, config, rng, now, .. } = self;
        let Node { view, relays, recent, .. } = &mut nodes[receiver];
        let requester = view.get(request.from.name()).unwrap().clone();
        let context = Surroundings { view, config, recent, now: *now, rng, rtt: &|_| None };
        relays.answer(&requester, request.ids, MAX_BODY_SIZE, &context);
    }

    fn on_ack(&mut self, receiver: usize, seq: u32) {
        let relays = &mut self.nodes[receiver].relays;
        if relays.expects(seq)
            && let Some(ticket) = relays.acknowledged(seq)
        {
            self.outcomes.push((ticket, BroadcastOutcome::Sent));
        }
    }

    /// Runs the network until it is idle, but at most until `limit` after its start. Returns the time of the
    /// last event, measured from the start.
    fn run(&mut self, limit: Duration) -> Duration {
        let deadline = self.start + limit;
        loop {
            let arrival = self.next_arrival().filter(|time| *time <= deadline);
            let timer = self.next_timer().filter(|(time, _)| *time <= deadline);
            if let Some(arrival) = arrival
                && timer.is_none_or(|(due, _)| arrival <= due)
            {
                self.now = arrival;
                self.deliver_arrived_packets();
            } else if let Some((due, node)) = timer {
                self.now = due;
                self.flush(node);
            } else {
                return self.now - self.start;
            }
        }
    }

    fn next_arrival(&self) -> Option<Instant> {
        self.in_flight.keys().next().map(|(arrival, _)| *arrival)
    }

    /// Returns the earliest deadline of any live node, with the index of that node.
    fn next_timer(&self) -> Option<(Instant, usize)> {
        let live_nodes = self.nodes.iter().enumerate().filter(|(_, node)| node.is_alive);
        live_nodes.filter_map(|(index, node)| Some((node.relays.next_due()?, index))).min()
    }

    fn deliver_arrived_packets(&mut self) {
        while self.next_arrival().is_some_and(|arrival| arrival <= self.now) {
            let (_, packet) = self.in_flight.pop_first().unwrap();
            if self.nodes[packet.receiver].is_alive {
                self.receive(packet);
            }
        }
    }

    /// Returns the number of live nodes that have not received the broadcast `id`.
    fn missed(&self, id: &BroadcastId) -> usize {
        self.nodes.iter().filter(|node| node.is_alive && !node.seen.contains(id)).count()
    }
}

#[test]
fn broadcast_reaches_each_member_once_in_a_few_latencies() {
    for n in [2, 3, 10, 300] {
        let mut net = Net::new(n, 0.0, 1);
        let id = net.broadcast(n / 2, 1, "a");
        net.run(Duration::from_millis(10));
        assert_eq!((net.missed(&id), net.payloads), (0, n - 1));
        assert!(net.run(LONG) < Duration::from_millis(200), "nothing is retried");
        assert_eq!(net.outcomes, [("a", BroadcastOutcome::Sent)]);
        assert!(net.packets <= 4 * n, "{n} members, {} packets", net.packets);
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn lost_relays_are_repaired_with_few_extra_payloads() {
    for (loss, payloads) in [(0.1, 1.5), (0.3, 2.5)] {
        let (mut missed, mut all) = (0, 0);
        for seed in 0..10 {
            let mut net = Net::new(300, loss, seed);
            let id = net.broadcast(7, 1, "a");
            net.run(LONG);
            (missed, all) = (missed + net.missed(&id), all + net.payloads);
            assert_eq!(net.outcomes.len(), 1);
        }
        assert!(missed <= 3, "loss {loss}: {missed} of 3,000 members missed the broadcast");
        assert!((all as f64) < payloads * 3000.0, "loss {loss}: {all} payloads for 3,000 members");
    }
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn relays_route_around_crashed_members() {
    let mut missed = 0;
    for seed in 0..10 {
        let mut net = Net::new(300, 0.0, seed);
        for i in 0..30 {
            net.nodes[i * 10 + 3].is_alive = false;
        }
        let id = net.broadcast(0, 1, "a");
        net.run(LONG);
        missed += net.missed(&id);
        assert_eq!(net.outcomes, [("a", BroadcastOutcome::Sent)]);
    }
    assert!(missed <= 3, "{missed} of 2,700 members missed the broadcast");
}

#[test]
fn unacknowledged_relay_is_repeated_once_and_then_goes_to_other_members() {
    let mut net = Net::new(100, 1.0, 1);
    let id = net.broadcast(0, 1, "a");

    // The receivers of each attempt, one for each part of the ring.
    let mut attempts = Vec::new();
    while let Some(relay) = net.nodes[0].relays.open.get(&id) {
        attempts.push(Vec::from_iter(relay.parts.iter().map(|part| part.to.clone())));
        net.now = net.nodes[0].relays.retry_timers.next_due().unwrap();
        net.flush(0);
    }

    assert_eq!(attempts.len(), 1 + MAX_RETRIES as usize);
    assert!(attempts.iter().all(|receivers| !receivers.is_empty()));
    assert_eq!(attempts[0], attempts[1]);
    for pair in attempts[1..].windows(2) {
        assert!(pair[1].iter().all(|receiver| !pair[0].contains(receiver)), "{attempts:?}");
    }
    assert_eq!(net.outcomes, [("a", BroadcastOutcome::Sent)]);
}

#[test]
fn broadcasts_queued_together_share_packets() {
    let mut net = Net::new(50, 0.0, 1);
    let ids: Vec<_> = (0..5).map(|number| net.begin(0, number, "a")).collect();
    net.flush(0);
    assert!(net.packets <= 5, "{} packets for five broadcasts", net.packets);
    net.run(LONG);
    assert!(ids.iter().all(|id| net.missed(id) == 0));
    assert!(net.packets < 50 * 5, "{}", net.packets);
}

#[test]
fn replaced_broadcast_is_not_retried() {
    let mut net = Net::new(10, 1.0, 1);
    net.broadcast(0, 1, "a");
    let replaced = net.nodes[0].recent.invalidate(Some("a"), &[]);
    let mut ended = Vec::new();
    net.nodes[0].relays.replace(&replaced, |ticket, end| ended.push((ticket, end)));
    assert_eq!(ended, [("a", BroadcastOutcome::Replaced)]);
    let packets = net.packets;
    net.run(LONG);
    assert_eq!((net.packets, net.nodes[0].relays.expected.len()), (packets, 0));
    assert_eq!(net.nodes[0].relays.own(), 0);
}

#[test]
fn an_answer_to_a_request_is_one_packet() {
    let mut net = Net::new(10, 0.0, 1);
    let ids: Vec<_> = (0..50).map(|number| net.broadcast(0, number, "a")).collect();
    net.in_flight.clear();
    let Node { view, relays, recent, .. } = &mut net.nodes[0];
    let asker = view.get("n3").unwrap().clone();
    let (config, now) = (&net.config, net.now);
    let context = Surroundings { view, config, recent, now, rng: &mut net.rng, rtt: &|_| None };
    relays.answer(&asker, ids, MAX_BODY_SIZE, &context);
    let packets = net.packets;
    net.flush(0);
    assert_eq!(net.packets, packets + 1);
    assert_eq!(net.nodes[0].view.count(MemberState::Alive), 10);
}

#[test]
fn relays_are_off_without_gossip_or_probes() {
    let Node { view, relays, .. } = &mut Net::new(3, 0.0, 1).nodes[0];
    assert!(relays.are_on(view, &Config::lan()));
    assert!(!relays.are_on(view, &Config { gossip_nodes: 0, ..Config::lan() }));
    assert!(!relays.are_on(view, &Config { gossip_interval: Duration::ZERO, ..Config::lan() }));
    assert!(!relays.are_on(view, &Config { probe_interval: Duration::ZERO, ..Config::lan() }));
}

#[test]
fn largest_relay_message_needs_exactly_its_estimated_space() {
    let broadcast = UserBroadcast {
        origin: NodeId::new("origin", u64::MAX),
        id: u64::MAX,
        kind: "kind".into(),
        bytes: vec![7; 1000].into(),
    };
    let message = native::encode_relay(u32::MAX, Segment::only(u64::MAX), &broadcast).unwrap();
    assert_eq!(PART_OVERHEAD + message.len(), max_relay_size(&broadcast));
}
