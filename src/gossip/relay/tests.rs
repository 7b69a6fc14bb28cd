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
use crate::wire::relay::{Relay, RelayMessage};

const SIZE: usize = 1200;

/// One-way latency.
const LATENCY: Duration = Duration::from_millis(1);

struct Node {
    view: View,
    relays: Relays<&'static str>,
    recent: StreamFallback<UserBroadcast>,
    seen: BTreeSet<BroadcastId>,
    alive: bool,
}

/// A simulated network. Each node's port is derived from its index.
struct Net {
    nodes: Vec<Node>,
    config: Config,
    rng: Xoshiro256PlusPlus,
    now: Instant,
    start: Instant,
    loss: f64,
    in_flight: BTreeMap<(Instant, usize), (usize, usize, Vec<u8>)>,
    packets: usize,
    payloads: usize,
    ended: Vec<(&'static str, BroadcastOutcome)>,
}

fn addr(i: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], i as u16 + 1))
}

impl Net {
    fn new(n: usize, loss: f64, seed: u64) -> Self {
        let (start, config) = (Instant::now(), Config::lan());
        let member = |i: usize| Member::new(NodeId::new(format!("n{i}"), i as u64 + 1), addr(i), 1, start);
        let mut map = MemberMap::new(3);
        (0..n).for_each(|i| drop(map.put(Arc::new(member(i)))));
        let node = |i| Node {
            view: View::new(1, Arc::new(member(i)), map.clone()),
            relays: Relays::new(&config),
            recent: StreamFallback::new(&config),
            seen: BTreeSet::new(),
            alive: true,
        };
        let nodes = (0..n).map(node).collect();
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let in_flight = BTreeMap::new();
        Self {
            nodes,
            config,
            rng,
            now: start,
            start,
            loss,
            in_flight,
            packets: 0,
            payloads: 0,
            ended: Vec::new(),
        }
    }

    fn broadcast(&mut self, by: usize, number: u64, ticket: &'static str) -> BroadcastId {
        let id = self.begin(by, number, ticket);
        self.flush(by);
        id
    }

    /// Queues a broadcast without sending it yet.
    fn begin(&mut self, by: usize, number: u64, ticket: &'static str) -> BroadcastId {
        let Node { view, relays, recent, .. } = &mut self.nodes[by];
        let bytes = Bytes::from(vec![7; 100]);
        let broadcast = UserBroadcast { origin: view.local().id.clone(), id: number, kind: "".into(), bytes };
        let id = BroadcastId::of(&broadcast);
        assert!(relays.are_on(view, &self.config));
        recent.keep(id.clone(), Some(ticket.into()), broadcast, 100, self.now);
        assert!(recent.take_on(&id));
        relays.begin(id.clone(), ticket);
        relays.tell(id.clone(), self.now);
        self.nodes[by].seen.insert(id.clone());
        id
    }

    /// Sends everything that is due on node `i`.
    fn flush(&mut self, i: usize) {
        let Self { nodes, config, rng, now, in_flight, packets, ended, loss, .. } = self;
        let Node { view, relays, recent, seen, .. } = &mut nodes[i];
        let mut loss_rng = Xoshiro256PlusPlus::seed_from_u64(rng.random());
        let mut context = Surroundings { view, config, recent, now: *now, rng, rtt: &|_| None };
        relays.send(
            SIZE,
            &mut context,
            |id| seen.contains(id),
            |ticket, end| ended.push((ticket, end)),
            |to, run, body| {
                assert_eq!(run, u64::from(to.port()));
                *packets += 1;
                if !loss_rng.random_bool(*loss) {
                    in_flight
                        .insert((*now + LATENCY, *packets), (i, usize::from(to.port()) - 1, body.to_vec()));
                }
            },
        );
    }

    fn receive(&mut self, from: usize, to: usize, body: &[u8]) {
        for part in PacketMessages::of(body).unwrap().map(Result::unwrap) {
            let now = self.now;
            let Node { view, relays, recent, seen, .. } = &mut self.nodes[to];
            match native::decode_relay(part).transpose().unwrap() {
                Some(RelayMessage::Relay(Relay { seq, segment, broadcast })) => {
                    self.payloads += 1;
                    let id = BroadcastId::of(&broadcast);
                    relays.acknowledge(seq, (addr(from), from as u64 + 1));
                    if seen.insert(id.clone()) {
                        recent.keep(id.clone(), None, broadcast, 100, now);
                        relays.tell(id.clone(), now);
                        if seq == 0 {
                            relays.adopt(id.clone(), now, &mut self.rng);
                        }
                    }
                    if seq != 0 && recent.take_on(&id) {
                        relays.look_after(segment, id);
                    }
                }
                Some(RelayMessage::IHave(have)) => {
                    let lacks = have.ids.into_iter().filter(|id| !seen.contains(id));
                    lacks.for_each(|id| relays.missing.note(id, &have.from, now));
                }
                Some(RelayMessage::Graft(graft)) => {
                    let asker = view.get(graft.from.name()).unwrap().clone();
                    let context = Surroundings {
                        view,
                        config: &self.config,
                        recent,
                        now,
                        rng: &mut self.rng,
                        rtt: &|_| None,
                    };
                    relays.answer(&asker, graft.ids, SIZE, &context);
                }
                None => match native::decode(part).unwrap() {
                    Message::Ack(ack) if relays.expects(ack.seq) => {
                        let ended = relays.acknowledged(ack.seq);
                        self.ended.extend(ended.map(|ticket| (ticket, BroadcastOutcome::Sent)));
                    }
                    Message::Ack(_) => {}
                    other => panic!("{other:?}"),
                },
            }
        }
        self.flush(to);
    }

    /// Runs the network for at most `within`, and returns how long it was busy.
    fn run(&mut self, within: Duration) -> Duration {
        loop {
            let arrives = self.in_flight.first_key_value().map(|((at, _), _)| *at);
            let due =
                |i: usize| self.nodes[i].relays.next_due().filter(|_| self.nodes[i].alive).map(|at| (at, i));
            let timer = (0..self.nodes.len()).filter_map(due).min();
            let next = arrives.into_iter().chain(timer.map(|(at, _)| at)).min();
            let Some(next) = next.filter(|next| *next <= self.start + within) else { break };
            self.now = next;
            if arrives == Some(next) {
                while self.in_flight.first_key_value().is_some_and(|((at, _), _)| *at <= next) {
                    let (_, (from, to, body)) = self.in_flight.pop_first().unwrap();
                    if self.nodes[to].alive {
                        self.receive(from, to, &body);
                    }
                }
            } else if let Some((_, i)) = timer {
                self.flush(i);
            }
        }
        self.now - self.start
    }

    fn missed(&self, id: &BroadcastId) -> usize {
        self.nodes.iter().filter(|node| node.alive && !node.seen.contains(id)).count()
    }
}

const LONG: Duration = Duration::from_secs(4);

#[test]
fn broadcast_reaches_each_member_once_in_a_few_latencies() {
    for n in [2, 3, 10, 300] {
        let mut net = Net::new(n, 0.0, 1);
        let id = net.broadcast(n / 2, 1, "a");
        net.run(Duration::from_millis(10));
        assert_eq!((net.missed(&id), net.payloads), (0, n - 1));
        assert!(net.run(LONG) < Duration::from_millis(200), "nothing is retried");
        assert_eq!(net.ended, [("a", BroadcastOutcome::Sent)]);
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
            assert_eq!(net.ended.len(), 1);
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
            net.nodes[i * 10 + 3].alive = false;
        }
        let id = net.broadcast(0, 1, "a");
        net.run(LONG);
        missed += net.missed(&id);
        assert_eq!(net.ended, [("a", BroadcastOutcome::Sent)]);
    }
    assert!(missed <= 3, "{missed} of 2,700 members missed the broadcast");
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
    relays.answer(&asker, ids, SIZE, &context);
    let packets = net.packets;
    net.flush(0);
    assert_eq!(net.packets, packets + 1);
    assert_eq!(net.nodes[0].view.count(MemberState::Alive), 10);
}
