//! Simulates both ends of a link over unreliable connections.
//!
//! A connection may lose its last frames in either direction, or keep delivering after it has been replaced.
//! Either end may lose its state or restart.

use std::collections::{BTreeMap, VecDeque};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::membership::NodeId;
use crate::wire::message::Receipt;

const SEEDS: u64 = 10_000;

/// Number of message kinds. A message's kind is its number modulo this constant.
const KINDS: u32 = 3;

/// Frames to the receiver.
enum ToReceiver {
    Hello(Hello),
    Message(Lane, u64, u32),
}

/// Frames to the sender.
enum ToSender {
    Answer(Result<Vec<ReceivedRange>, StaleConnection>),
    Ack(LinkAck),
}

/// A connection, with the frames in flight in each direction.
struct Connection {
    place: ConnectionId,
    to_receiver: VecDeque<ToReceiver>,
    to_sender: VecDeque<ToSender>,
    /// Whether the hello has arrived.
    begun: bool,
    welcomed: bool,
    /// Whether the sender has closed the connection. Frames in flight may still arrive.
    sender_closed: bool,
    /// Whether the receiver has closed the connection.
    receiver_closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Report {
    Settled(DeliveryOutcome),
    /// Reported when the link was closed.
    Ended(DeliveryOutcome),
}

/// A deliberately injected bug, used to check that the simulation detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Duplicates are handled again.
    Repetition,
    /// Messages after a gap are handled.
    Gap,
    /// Messages on a replaced connection are handled.
    Takeover,
    /// Unsettled messages are discarded when their connection closes.
    Orphans,
    /// Messages that the receiver is missing are not resent.
    Resume,
    /// A receiver that has lost its state does not report the loss.
    HiddenStateLoss,
    /// Refusals are not reported.
    Refusals,
}

struct Sim {
    fault: Option<Fault>,
    rng: Xoshiro256PlusPlus,
    out: LinkSender<u32>,
    link: u64,
    connection: u64,
    incoming: LinkReceiver,
    connections: Vec<Connection>,
    /// The sender's current connection for each carrier.
    used: [Option<u64>; 2],
    welcomed: [u64; 2],
    /// The link and lane of each message.
    sent: Vec<(u64, Lane)>,
    reported: BTreeMap<u32, Vec<Report>>,
    taken: BTreeMap<u32, Receipt>,
    /// The last handled message per link, lane and kind. Order is guaranteed only within a kind.
    last: BTreeMap<(u64, Lane, u32), u32>,
    /// Whether each kind is paused.
    paused: [bool; KINDS as usize],
    /// Whether frames are randomly duplicated and dropped.
    lossy: bool,
    /// The receiver refuses this many messages out of ten.
    busy: u32,
}

type CheckResult = Result<(), String>;

impl Sim {
    fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let out = LinkSender::new(rng.random_range(3..40), 1000);
        Self {
            fault,
            rng,
            out,
            link: 1,
            connection: 0,
            incoming: LinkReceiver::default(),
            connections: Vec::new(),
            used: [None; 2],
            welcomed: [0; 2],
            sent: Vec::new(),
            reported: BTreeMap::new(),
            taken: BTreeMap::new(),
            last: BTreeMap::new(),
            paused: [false; KINDS as usize],
            lossy: true,
            busy: [0, 2, 9][(seed % 3) as usize],
        }
    }

    fn push(&mut self) {
        let lane = Lane::ALL[self.rng.random_range(0..3)];
        let (id, len) = (self.sent.len() as u32, self.rng.random_range(0..100));
        let pushed = match self.paused[(id % KINDS) as usize] {
            true => self.out.push_paused(lane, id, len),
            false => self.out.push(lane, id, len),
        };
        if pushed.is_ok() {
            self.sent.push((self.link, lane));
        }
    }

    /// Pauses or resumes the messages of one kind.
    fn toggle_pause(&mut self, kind: u32) {
        let paused = &mut self.paused[kind as usize];
        *paused = !*paused;
        match *paused {
            true => self.out.pause(|id| *id % KINDS == kind),
            false => self.out.resume(|id| id % KINDS == kind),
        }
    }

    fn dial(&mut self, carrier: Carrier) {
        self.leave(carrier);
        self.connection += 1;
        let hello = Hello {
            from: NodeId::new("a", 1),
            to: NodeId::new("b", 2),
            carrier,
            link: self.link,
            connection: self.connection,
            welcomed: self.welcomed[carrier as usize],
            lanes: self.out.sent(carrier),
            answers: 0,
            longest_answer: 0,
        };
        let (place, to_receiver) = (hello.place(), VecDeque::from([ToReceiver::Hello(hello)]));
        let to_sender = VecDeque::new();
        self.connections.push(Connection {
            place,
            to_receiver,
            to_sender,
            begun: false,
            welcomed: false,
            sender_closed: false,
            receiver_closed: false,
        });
        self.used[carrier as usize] = Some(self.connection);
    }

    /// Closes the sender's side of a connection. Some or all of the frames in flight still arrive.
    fn leave(&mut self, carrier: Carrier) {
        let Some(used) = self.used[carrier as usize].take() else { return };
        if self.fault == Some(Fault::Orphans) {
            self.out.give_up(carrier, |_, _, _| ());
        }
        let at = ConnectionId { link: self.link, carrier, connection: used };
        if let Some(connection) = self.connections.iter_mut().find(|c| c.place == at) {
            connection.sender_closed = true;
            connection.to_sender.clear();
            if self.rng.random::<bool>() {
                let kept = self.rng.random_range(0..=connection.to_receiver.len());
                connection.to_receiver.truncate(kept);
            }
        }
    }

    fn send(&mut self, at: usize) {
        let connection = &mut self.connections[at];
        if connection.welcomed && !connection.sender_closed && connection.place.link == self.link {
            for _ in 0..self.rng.random_range(1..5) {
                let Some((lane, number, id)) = self.out.next(connection.place.carrier) else { return };
                // A real connection never duplicates or drops frames, but a bug in the caller could.
                let copies = match self.rng.random_range(0..50) {
                    0 if self.lossy => 0,
                    1 if self.lossy => 2,
                    _ => 1,
                };
                for _ in 0..copies {
                    connection.to_receiver.push_back(ToReceiver::Message(lane, number, *id));
                }
            }
        }
    }

    fn deliver_to_receiver(&mut self, at: usize) -> CheckResult {
        let connection = &mut self.connections[at];
        let mut lanes = connection.place.carrier.lanes().iter();
        if connection.begun && !connection.receiver_closed && lanes.any(|lane| self.incoming.is_sated(*lane))
        {
            return Ok(());
        }
        let Some(item) = connection.to_receiver.pop_front() else { return Ok(()) };
        if connection.receiver_closed {
            return Ok(());
        }
        match item {
            ToReceiver::Hello(hello) => {
                let answer = self.incoming.begin(&hello);
                (connection.begun, connection.receiver_closed) = (true, answer.is_err());
                connection.to_sender.push_back(ToSender::Answer(answer));
            }
            ToReceiver::Message(lane, number, id) => match self.receive(at, lane, number) {
                Err(_) => self.connections[at].receiver_closed = true,
                Ok(Received::Again) => {}
                Ok(Received::New) => {
                    let busy = self.rng.random_range(0..10) < self.busy;
                    let receipt = if busy { Receipt::Busy } else { Receipt::Taken };
                    self.incoming.settle(lane, receipt);
                    return self.take(id, receipt);
                }
            },
        }
        Ok(())
    }

    fn receive(&self, at: usize, lane: Lane, number: u64) -> Result<Received, StaleConnection> {
        let received = self.incoming.receive(self.connections[at].place, lane, number);
        match (self.fault, received) {
            (Some(Fault::Repetition), Ok(Received::Again))
            | (Some(Fault::Gap), Err(StaleConnection::Gap))
            | (Some(Fault::Takeover), Err(StaleConnection::Replaced)) => Ok(Received::New),
            (_, received) => received,
        }
    }

    fn take(&mut self, id: u32, receipt: Receipt) -> CheckResult {
        if let Some(before) = self.taken.insert(id, receipt) {
            return Err(format!("{id} was handled twice: {before:?}, {receipt:?}"));
        }
        if let Some([Report::Settled(reported)]) = self.reported.get(&id).map(Vec::as_slice)
            && *reported != DeliveryOutcome::InDoubt
        {
            return Err(format!("{id} was handled after being reported as {reported:?}"));
        }
        let (link, lane) = self.sent[id as usize];
        match self.last.insert((link, lane, id % KINDS), id) {
            Some(before) if before > id => Err(format!("{id} was handled after {before}")),
            _ => Ok(()),
        }
    }

    fn acknowledge(&mut self, at: usize) {
        let connection = &mut self.connections[at];
        if !self.incoming.is_current(connection.place) {
            connection.receiver_closed |= connection.begun;
        } else if !connection.receiver_closed {
            for lane in connection.place.carrier.lanes() {
                connection.to_sender.extend(self.incoming.ack(*lane).map(ToSender::Ack));
            }
        }
    }

    fn deliver_to_sender(&mut self, at: usize) {
        let connection = &mut self.connections[at];
        if connection.sender_closed || connection.place.link != self.link {
            return;
        }
        let Some(item) = connection.to_sender.pop_front() else { return };
        let (carrier, reported) = (connection.place.carrier, &mut self.reported);
        let mut report = |id, _, settled| reported.entry(id).or_default().push(Report::Settled(settled));
        let ended = match item {
            ToSender::Answer(Ok(mut lanes)) => {
                for (range, sent) in lanes.iter_mut().zip(self.out.sent(carrier)) {
                    match self.fault {
                        Some(Fault::Resume) => range.next = range.next.map(|_| sent.next),
                        Some(Fault::HiddenStateLoss) => range.next = range.next.or(Some(sent.first)),
                        _ => {}
                    }
                }
                connection.welcomed = true;
                self.welcomed[carrier as usize] = connection.place.connection;
                self.out.welcomed(carrier, &lanes, &mut report).is_err()
            }
            ToSender::Answer(Err(_)) => true,
            ToSender::Ack(ack) if self.fault == Some(Fault::Refusals) => {
                self.out.acked(ack.lane, ack.next, &[], &mut report).is_err()
            }
            ToSender::Ack(ack) => self.out.acked(ack.lane, ack.next, &ack.refused, &mut report).is_err(),
        };
        if ended {
            self.leave(carrier);
        }
    }

    /// Makes the sender abandon its messages for `carrier`.
    fn give_up(&mut self, carrier: Carrier) {
        self.leave(carrier);
        let mut report = |id, settled| self.reported.entry(id).or_default().push(Report::Settled(settled));
        self.out.give_up(carrier, |id, _, settled| report(id, settled));
        self.out.take_back(|lane, _| lane.carrier() == carrier, |_, id| report(id, DeliveryOutcome::Unsent));
    }

    /// Makes the sender close the link and open a new link.
    fn end(&mut self) {
        Carrier::ALL.into_iter().for_each(|carrier| self.leave(carrier));
        let reported = &mut self.reported;
        self.out.end(|_, id, settled| reported.entry(id).or_default().push(Report::Ended(settled)));
        self.out = LinkSender::new(self.rng.random_range(3..40), 1000);
        (self.link, self.connection, self.welcomed) = (self.link + 1, 0, [0; 2]);
    }

    fn step(&mut self) -> CheckResult {
        let carrier = Carrier::ALL[self.rng.random_range(0..2)];
        match self.rng.random_range(0..100) {
            0..27 => self.push(),
            27..30 => {
                let kind = self.rng.random_range(0..KINDS);
                self.toggle_pause(kind);
            }
            30..34 => self.dial(carrier),
            34 => self.leave(carrier),
            35 if self.rng.random_range(0..4) == 0 => self.give_up(carrier),
            36 if self.rng.random_range(0..4) == 0 => self.end(),
            // The receiver loses its state while an earlier hello may still be in flight.
            37 if self.rng.random_range(0..4) == 0 => self.incoming = LinkReceiver::default(),
            _ if self.connections.is_empty() => {}
            what => {
                // Connections that the sender has closed are scheduled too.
                let at = self.rng.random_range(0..self.connections.len());
                match what {
                    38..55 => self.send(at),
                    55..75 => return self.deliver_to_receiver(at),
                    75..85 => self.acknowledge(at),
                    _ => self.deliver_to_sender(at),
                }
            }
        }
        self.connections.retain(|c| !(c.sender_closed && c.to_receiver.is_empty()));
        Ok(())
    }

    /// Runs without further faults, and checks that every message is settled promptly and correctly.
    fn finish(&mut self) -> CheckResult {
        self.lossy = false;
        (0..KINDS)
            .filter(|kind| self.paused[*kind as usize])
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|k| self.toggle_pause(k));
        Carrier::ALL.into_iter().for_each(|carrier| self.leave(carrier));
        for _ in 0..3 {
            for carrier in Carrier::ALL {
                if self.used[carrier as usize].is_none() {
                    self.dial(carrier);
                }
            }
            for _ in 0..200 {
                for at in 0..self.connections.len() {
                    self.send(at);
                    self.deliver_to_receiver(at)?;
                    self.acknowledge(at);
                    self.deliver_to_sender(at);
                }
            }
            // The sender notices connections that the receiver has closed.
            for carrier in Carrier::ALL {
                let used = self.used[carrier as usize];
                if self.connections.iter().any(|c| {
                    c.receiver_closed && used == Some(c.place.connection) && c.place.link == self.link
                }) {
                    self.leave(carrier);
                }
            }
        }
        if self.out.held() != (0, 0) {
            return Err(format!("unsettled (messages, bytes): {:?}", self.out.held()));
        }
        for id in 0..self.sent.len() as u32 {
            let taken = self.taken.get(&id);
            let fits = match self.reported.get(&id).map(Vec::as_slice) {
                Some([Report::Settled(DeliveryOutcome::Receipt(receipt))]) => taken == Some(receipt),
                Some([Report::Settled(DeliveryOutcome::Unsent) | Report::Ended(DeliveryOutcome::Unsent)]) => {
                    taken.is_none()
                }
                // Each message has exactly one outcome.
                outcomes => outcomes.is_some_and(|outcomes| outcomes.len() == 1),
            };
            if !fits {
                return Err(format!(
                    "{id} of {:?}: reported {:?}, received {taken:?}",
                    self.sent[id as usize],
                    self.reported.get(&id)
                ));
            }
        }
        Ok(())
    }
}

fn run(seed: u64, fault: Option<Fault>) -> (Sim, CheckResult) {
    let mut sim = Sim::new(seed, fault);
    let steps = sim.rng.random_range(20..600);
    let result = (0..steps).try_for_each(|_| sim.step()).and_then(|()| sim.finish());
    (sim, result)
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn link_delivers_at_most_once_in_order_and_reports_true_outcomes() {
    let mut counts = BTreeMap::<String, usize>::new();
    for seed in 0..SEEDS {
        let (sim, result) = run(seed, None);
        assert_eq!(result, Ok(()), "seed {seed}");
        for report in sim.reported.values().flatten() {
            *counts.entry(format!("{report:?}")).or_default() += 1;
        }
    }
    // Many messages are delivered, and each outcome occurs.
    assert_eq!(counts.len(), 6, "{counts:?}");
    assert!(counts["Settled(Receipt(Taken))"] > counts.values().sum::<usize>() / 3, "{counts:?}");
}

#[test]
#[ignore = "slow without optimization; .ci/run quick runs it"]
fn link_simulation_detects_each_injected_fault() {
    for fault in [
        Fault::Repetition,
        Fault::Gap,
        Fault::Takeover,
        Fault::Orphans,
        Fault::Resume,
        Fault::HiddenStateLoss,
        Fault::Refusals,
    ] {
        let noticed = (0..500).filter(|seed| run(*seed, Some(fault)).1.is_err()).count();
        assert!(noticed > 0, "the simulation did not detect {fault:?}");
        println!("{fault:?} was detected in {noticed} of 500 runs");
    }
}
