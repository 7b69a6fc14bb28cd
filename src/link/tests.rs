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

/// Number of message kinds. A message's kind is its ID modulo this constant.
const KINDS: u32 = 3;

/// Frames to the receiver.
enum ToReceiver {
    Hello(Hello),
    Message { lane: Lane, number: u64, id: u32 },
}

/// Frames to the sender.
enum ToSender {
    /// The response to a hello.
    Welcome(Result<Vec<ReceivedRange>, StaleConnection>),
    Ack(LinkAck),
}

/// A connection, with the frames in flight in each direction.
struct Connection {
    id: ConnectionId,
    to_receiver: VecDeque<ToReceiver>,
    to_sender: VecDeque<ToSender>,
    has_hello_arrived: bool,
    has_welcome_arrived: bool,
    /// Frames in flight may still arrive after the sender has closed the connection.
    is_closed_by_sender: bool,
    is_closed_by_receiver: bool,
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

/// Both ends of a link, and the connections between them. Each message is just its ID, a serial number.
struct Sim {
    fault: Option<Fault>,
    rng: Xoshiro256PlusPlus,
    sender: LinkSender<u32>,
    receiver: LinkReceiver,
    /// Serial number of the sender's current link.
    link: u64,
    /// Serial number of the latest connection of that link.
    last_connection: u64,
    connections: Vec<Connection>,
    /// The sender's current connection for each carrier.
    current_connection: [Option<u64>; 2],
    /// For each carrier, the latest connection on which the sender has received a welcome.
    last_welcomed: [u64; 2],
    /// The link and lane of each message, indexed by its ID.
    queued: Vec<(u64, Lane)>,
    /// The outcomes that the sender has reported for each message.
    reported: BTreeMap<u32, Vec<Report>>,
    /// The receiver's decision about each message.
    handled: BTreeMap<u32, Receipt>,
    /// The last handled message per link, lane and kind. Order is guaranteed only within a kind.
    last_handled: BTreeMap<(u64, Lane, u32), u32>,
    /// Whether each kind is paused.
    is_paused: [bool; KINDS as usize],
    /// Whether frames are randomly duplicated and dropped.
    is_lossy: bool,
    /// The receiver refuses this many messages out of ten.
    refusals_in_ten: u32,
}

type CheckResult = Result<(), String>;

fn random_sender(rng: &mut Xoshiro256PlusPlus) -> LinkSender<u32> {
    let max_messages = rng.random_range(3..40);
    LinkSender::new(max_messages, 1000)
}

impl Sim {
    fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let sender = random_sender(&mut rng);
        Self {
            fault,
            rng,
            sender,
            receiver: LinkReceiver::default(),
            link: 1,
            last_connection: 0,
            connections: Vec::new(),
            current_connection: [None; 2],
            last_welcomed: [0; 2],
            queued: Vec::new(),
            reported: BTreeMap::new(),
            handled: BTreeMap::new(),
            last_handled: BTreeMap::new(),
            is_paused: [false; KINDS as usize],
            is_lossy: true,
            refusals_in_ten: [0, 2, 9][(seed % 3) as usize],
        }
    }

    /// Performs a random number of random actions, and then checks the outcome of every message.
    fn run(&mut self) -> CheckResult {
        let steps = self.rng.random_range(20..600);
        for _ in 0..steps {
            self.step()?;
        }
        self.drain()?;
        self.check_outcomes()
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
            34 => self.disconnect(carrier),
            35 if self.rng.random_range(0..4) == 0 => self.give_up(carrier),
            36 if self.rng.random_range(0..4) == 0 => self.replace_link(),
            // The receiver loses its state while an earlier hello may still be in flight.
            37 if self.rng.random_range(0..4) == 0 => self.receiver = LinkReceiver::default(),
            _ if self.connections.is_empty() => {}
            action => {
                // Connections that the sender has closed are scheduled too.
                let index = self.rng.random_range(0..self.connections.len());
                match action {
                    38..55 => self.send(index),
                    55..75 => return self.deliver_to_receiver(index),
                    75..85 => self.acknowledge(index),
                    _ => self.deliver_to_sender(index),
                }
            }
        }

        self.connections
            .retain(|connection| !connection.is_closed_by_sender || !connection.to_receiver.is_empty());
        Ok(())
    }

    fn push(&mut self) {
        let lane = Lane::ALL[self.rng.random_range(0..3)];
        let size = self.rng.random_range(0..100);
        let id = self.queued.len() as u32;
        let result = if self.is_paused[(id % KINDS) as usize] {
            self.sender.push_paused(lane, id, size)
        } else {
            self.sender.push(lane, id, size)
        };
        if result.is_ok() {
            self.queued.push((self.link, lane));
        }
    }

    /// Pauses or resumes the messages of one kind.
    fn toggle_pause(&mut self, kind: u32) {
        let is_paused = &mut self.is_paused[kind as usize];
        *is_paused = !*is_paused;
        if *is_paused {
            self.sender.pause(|id| *id % KINDS == kind);
        } else {
            self.sender.resume(|id| id % KINDS == kind);
        }
    }

    /// Replaces the sender's connection for `carrier`.
    fn dial(&mut self, carrier: Carrier) {
        self.disconnect(carrier);
        self.last_connection += 1;
        self.current_connection[carrier as usize] = Some(self.last_connection);

        let hello = Hello {
            from: NodeId::new("a", 1),
            to: NodeId::new("b", 2),
            carrier,
            link: self.link,
            connection: self.last_connection,
            welcomed: self.last_welcomed[carrier as usize],
            lanes: self.sender.sent(carrier),
            answers: 0,
            longest_answer: 0,
        };
        self.connections.push(Connection {
            id: hello.place(),
            to_receiver: VecDeque::from([ToReceiver::Hello(hello)]),
            to_sender: VecDeque::new(),
            has_hello_arrived: false,
            has_welcome_arrived: false,
            is_closed_by_sender: false,
            is_closed_by_receiver: false,
        });
    }

    /// Closes the sender's side of a connection. Some or all of the frames in flight still arrive.
    fn disconnect(&mut self, carrier: Carrier) {
        let Some(current) = self.current_connection[carrier as usize].take() else { return };
        if self.fault == Some(Fault::Orphans) {
            self.sender.give_up(carrier, |_, _, _| ());
        }

        let id = ConnectionId { link: self.link, carrier, connection: current };
        let Some(connection) = self.connections.iter_mut().find(|connection| connection.id == id) else {
            return;
        };
        connection.is_closed_by_sender = true;
        connection.to_sender.clear();
        if self.rng.random::<bool>() {
            let surviving_frames = self.rng.random_range(0..=connection.to_receiver.len());
            connection.to_receiver.truncate(surviving_frames);
        }
    }

    fn disconnect_all(&mut self) {
        for carrier in Carrier::ALL {
            self.disconnect(carrier);
        }
    }

    /// Makes the sender write a few messages to the connection at `index`.
    fn send(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if !connection.has_welcome_arrived
            || connection.is_closed_by_sender
            || connection.id.link != self.link
        {
            return;
        }

        let max_messages = self.rng.random_range(1..5);
        for _ in 0..max_messages {
            let Some((lane, number, id)) = self.sender.next(connection.id.carrier) else { return };
            // A real connection never duplicates or drops frames, but a bug in the caller could.
            let copies = match self.rng.random_range(0..50) {
                0 if self.is_lossy => 0,
                1 if self.is_lossy => 2,
                _ => 1,
            };
            for _ in 0..copies {
                connection.to_receiver.push_back(ToReceiver::Message { lane, number, id: *id });
            }
        }
    }

    /// Delivers the next frame of the connection at `index`, unless the receiver must first acknowledge.
    fn deliver_to_receiver(&mut self, index: usize) -> CheckResult {
        let connection = &mut self.connections[index];
        let is_open = connection.has_hello_arrived && !connection.is_closed_by_receiver;
        let needs_ack = connection.id.carrier.lanes().iter().any(|lane| self.receiver.is_sated(*lane));
        if is_open && needs_ack {
            return Ok(());
        }

        let Some(frame) = connection.to_receiver.pop_front() else { return Ok(()) };
        if connection.is_closed_by_receiver {
            return Ok(());
        }

        match frame {
            ToReceiver::Hello(hello) => {
                let welcome = self.receiver.begin(&hello);
                connection.has_hello_arrived = true;
                connection.is_closed_by_receiver = welcome.is_err();
                connection.to_sender.push_back(ToSender::Welcome(welcome));
            }
            ToReceiver::Message { lane, number, id } => match self.receive(index, lane, number) {
                Err(_) => self.connections[index].is_closed_by_receiver = true,
                Ok(Received::Again) => {}
                Ok(Received::New) => self.handle(lane, id)?,
            },
        }
        Ok(())
    }

    /// Returns the receiver's decision about a sequence number, as altered by the injected fault.
    fn receive(&self, index: usize, lane: Lane, number: u64) -> Result<Received, StaleConnection> {
        let received = self.receiver.receive(self.connections[index].id, lane, number);
        match (self.fault, received) {
            (Some(Fault::Repetition), Ok(Received::Again))
            | (Some(Fault::Gap), Err(StaleConnection::Gap))
            | (Some(Fault::Takeover), Err(StaleConnection::Replaced)) => Ok(Received::New),
            (_, received) => received,
        }
    }

    /// Accepts or refuses a new message, and checks the guarantees of a link.
    fn handle(&mut self, lane: Lane, id: u32) -> CheckResult {
        let is_refused = self.rng.random_range(0..10) < self.refusals_in_ten;
        let receipt = if is_refused { Receipt::Busy } else { Receipt::Taken };
        self.receiver.settle(lane, receipt);

        if let Some(earlier_receipt) = self.handled.insert(id, receipt) {
            return Err(format!("{id} was handled twice: {earlier_receipt:?}, {receipt:?}"));
        }
        if let Some([Report::Settled(reported)]) = self.reported.get(&id).map(Vec::as_slice)
            && *reported != DeliveryOutcome::InDoubt
        {
            return Err(format!("{id} was handled after being reported as {reported:?}"));
        }

        let (link, lane) = self.queued[id as usize];
        match self.last_handled.insert((link, lane, id % KINDS), id) {
            Some(previous_id) if previous_id > id => Err(format!("{id} was handled after {previous_id}")),
            _ => Ok(()),
        }
    }

    /// Makes the receiver write its acknowledgements, or close the connection if that has been replaced.
    fn acknowledge(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if connection.is_closed_by_receiver {
            return;
        }
        if !self.receiver.is_current(connection.id) {
            if connection.has_hello_arrived {
                connection.is_closed_by_receiver = true;
            }
            return;
        }

        for lane in connection.id.carrier.lanes() {
            if let Some(ack) = self.receiver.ack(*lane) {
                connection.to_sender.push_back(ToSender::Ack(ack));
            }
        }
    }

    fn deliver_to_sender(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if connection.is_closed_by_sender || connection.id.link != self.link {
            return;
        }
        let Some(frame) = connection.to_sender.pop_front() else { return };

        let carrier = connection.id.carrier;
        let is_valid = match frame {
            ToSender::Welcome(Ok(received_ranges)) => self.on_welcome(index, received_ranges).is_ok(),
            ToSender::Welcome(Err(_)) => false,
            ToSender::Ack(ack) => self.on_ack(ack).is_ok(),
        };
        if !is_valid {
            self.disconnect(carrier);
        }
    }

    fn on_welcome(
        &mut self,
        index: usize,
        mut received_ranges: Vec<ReceivedRange>,
    ) -> Result<(), InvalidAck> {
        let connection = &mut self.connections[index];
        let carrier = connection.id.carrier;
        connection.has_welcome_arrived = true;
        self.last_welcomed[carrier as usize] = connection.id.connection;

        for (received, sent) in received_ranges.iter_mut().zip(self.sender.sent(carrier)) {
            match (self.fault, received.next) {
                (Some(Fault::Resume), Some(_)) => received.next = Some(sent.next),
                (Some(Fault::HiddenStateLoss), None) => received.next = Some(sent.first),
                _ => {}
            }
        }

        self.sender.welcomed(carrier, &received_ranges, |id, _, outcome| {
            self.reported.entry(id).or_default().push(Report::Settled(outcome));
        })
    }

    fn on_ack(&mut self, mut ack: LinkAck) -> Result<(), InvalidAck> {
        if self.fault == Some(Fault::Refusals) {
            ack.refused.clear();
        }
        self.sender.acked(ack.lane, ack.next, &ack.refused, |id, _, outcome| {
            self.reported.entry(id).or_default().push(Report::Settled(outcome));
        })
    }

    /// Makes the sender abandon its messages for `carrier`.
    fn give_up(&mut self, carrier: Carrier) {
        self.disconnect(carrier);
        let mut report = |id, outcome| self.reported.entry(id).or_default().push(Report::Settled(outcome));
        self.sender.give_up(carrier, |id, _, outcome| report(id, outcome));
        self.sender
            .take_back(|lane, _| lane.carrier() == carrier, |_, id| report(id, DeliveryOutcome::Unsent));
    }

    /// Makes the sender close the link and open a new link.
    fn replace_link(&mut self) {
        self.disconnect_all();
        self.sender.end(|_, id, outcome| self.reported.entry(id).or_default().push(Report::Ended(outcome)));

        self.sender = random_sender(&mut self.rng);
        self.link += 1;
        self.last_connection = 0;
        self.last_welcomed = [0; 2];
    }

    /// Runs without further losses, for long enough to settle every message.
    fn drain(&mut self) -> CheckResult {
        self.is_lossy = false;
        for kind in 0..KINDS {
            if self.is_paused[kind as usize] {
                self.toggle_pause(kind);
            }
        }
        self.disconnect_all();

        for _ in 0..3 {
            for carrier in Carrier::ALL {
                if self.current_connection[carrier as usize].is_none() {
                    self.dial(carrier);
                }
            }
            for _ in 0..200 {
                self.exchange_frames()?;
            }
            self.notice_closed_connections();
        }
        Ok(())
    }

    /// Performs each action of the protocol once on every connection.
    fn exchange_frames(&mut self) -> CheckResult {
        for index in 0..self.connections.len() {
            self.send(index);
            self.deliver_to_receiver(index)?;
            self.acknowledge(index);
            self.deliver_to_sender(index);
        }
        Ok(())
    }

    /// Makes the sender notice the connections that the receiver has closed.
    fn notice_closed_connections(&mut self) {
        for carrier in Carrier::ALL {
            let Some(current) = self.current_connection[carrier as usize] else { continue };
            let id = ConnectionId { link: self.link, carrier, connection: current };
            if self
                .connections
                .iter()
                .any(|connection| connection.id == id && connection.is_closed_by_receiver)
            {
                self.disconnect(carrier);
            }
        }
    }

    /// Checks that each message has exactly one outcome, and that the outcome is true.
    fn check_outcomes(&self) -> CheckResult {
        if self.sender.held() != (0, 0) {
            return Err(format!("unsettled (messages, bytes): {:?}", self.sender.held()));
        }

        for (id, link_and_lane) in (0..).zip(&self.queued) {
            let handled = self.handled.get(&id);
            let reported = self.reported.get(&id);
            let is_correct = match reported.map(Vec::as_slice) {
                Some([Report::Settled(DeliveryOutcome::Receipt(receipt))]) => handled == Some(receipt),
                Some([Report::Settled(DeliveryOutcome::Unsent) | Report::Ended(DeliveryOutcome::Unsent)]) => {
                    handled.is_none()
                }
                Some([_in_doubt]) => true,
                _ => false,
            };
            if !is_correct {
                return Err(format!(
                    "{id} of {link_and_lane:?}: reported {reported:?}, received {handled:?}"
                ));
            }
        }
        Ok(())
    }
}

fn run(seed: u64, fault: Option<Fault>) -> (Sim, CheckResult) {
    let mut sim = Sim::new(seed, fault);
    let result = sim.run();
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
