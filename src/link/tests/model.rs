//! A model of both ends of a link over unreliable connections, which panics if the link breaks a guarantee.
//!
//! A connection may lose its last frames in either direction, or keep delivering after it has been replaced.
//! Either end may lose its state or restart.
//!
//! The unit tests draw the model's steps from a seed. `fuzz/targets/links.rs` includes this file too, and
//! decodes the steps from its input, so the model can use only the public API of this crate.

use std::collections::{BTreeMap, VecDeque};

#[cfg(not(test))]
use libfuzzer_sys::arbitrary::{self, Arbitrary};

use crate::link::*;
use crate::membership::NodeId;
use crate::wire::link::{self as frames, DeliveryMode, Frame, MessageFrame};
use crate::wire::message::Receipt;
use crate::wire::native;
use crate::wire::state::Refusal;

/// Maximum number of refusals that a receiver keeps for each lane, in unit tests and in fuzzing.
pub(super) const MAX_REFUSED: usize = 8;

/// The sender's limit on the total size of its messages.
pub(super) const MAX_BYTES: usize = 1000;

/// An action of one end or of the network.
///
/// Every value is valid, because the model reduces each number to its range. `connection` is an index into
/// the existing connections, and `repeats` is how often the action is repeated after the first time.
///
/// The fuzz corpus depends on the number and order of the variants, and on the types of their fields.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(test), derive(Arbitrary))]
pub(super) enum Step {
    Push { lane: u8, size: u8 },
    Dial { is_bulk: bool },
    Disconnect { is_bulk: bool, surviving_frames: u8 },
    GiveUp { is_bulk: bool },
    ReplaceLink,
    LoseReceiverState,
    TakeBack { group: u8 },
    Send { connection: u8, repeats: u8, copies: Copies },
    DeliverToReceiver { connection: u8, repeats: u8, receipt: u8 },
    Acknowledge { connection: u8 },
    DeliverToSender { connection: u8, repeats: u8 },
}

/// How often a message is written. A real connection never drops or duplicates frames, but a bug in the
/// caller could.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(test), derive(Arbitrary))]
pub(super) enum Copies {
    One = 1,
    Zero = 0,
    Two = 2,
}

pub(super) fn to_carrier(is_bulk: bool) -> Carrier {
    if is_bulk { Carrier::Bulk } else { Carrier::Main }
}

pub(super) fn to_lane(number: u8) -> Lane {
    Lane::ALL[usize::from(number % 3)]
}

/// The largest sizes exceed [`MAX_BYTES`].
pub(super) fn to_size(number: u8) -> usize {
    usize::from(number) * 5
}

/// Even numbers accept a message, and odd numbers refuse it.
pub(super) fn to_receipt(number: u8) -> Receipt {
    match number % 6 {
        1 => Receipt::Busy,
        3 => Receipt::NoHandler,
        5 => Receipt::Undecodable,
        _ => Receipt::Taken,
    }
}

/// A deliberately injected bug, used to check that the model detects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), expect(dead_code, reason = "the fuzz target injects no bugs"))]
pub(super) enum Fault {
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    Settled(DeliveryOutcome),
    /// Reported when the link was closed.
    Ended(DeliveryOutcome),
}

/// The outcomes that a sender has reported. Each message is just its ID, a serial number.
#[derive(Default)]
pub(super) struct Outcomes {
    /// The report and the size of each message, indexed by its ID.
    pub(super) reports: Vec<Option<Report>>,
    sizes: Vec<usize>,
    /// Running totals of the messages without an outcome, because they are checked after every step.
    pending_messages: usize,
    pending_bytes: usize,
}

impl Outcomes {
    pub(super) fn next_id(&self) -> u32 {
        self.reports.len() as u32
    }

    /// Records that the sender has accepted the message with the next ID.
    pub(super) fn add(&mut self, size: usize) {
        self.reports.push(None);
        self.sizes.push(size);
        self.pending_messages += 1;
        self.pending_bytes += size;
    }

    pub(super) fn record(&mut self, id: u32, report: Report) {
        let earlier_report = self.reports[id as usize].replace(report);
        assert_eq!(earlier_report, None, "{id} has a second outcome: {report:?}");
        self.pending_messages -= 1;
        self.pending_bytes -= self.sizes[id as usize];
    }

    /// Takes one of four groups of unsent messages back from `sender`.
    pub(super) fn take_back(&mut self, sender: &mut LinkSender<u32>, group: u8) {
        let report = |_, id| self.record(id, Report::Settled(DeliveryOutcome::Unsent));
        sender.take_back(|_, id| id % 4 == u32::from(group % 4), report);
    }

    /// Closes the link of `sender`, and checks that every message then has an outcome.
    pub(super) fn end(&mut self, sender: &mut LinkSender<u32>) {
        sender.end(|_, id, outcome| self.record(id, Report::Ended(outcome)));
        self.check_pending(sender, 0, 0);
    }

    /// Checks that `sender` holds exactly the messages without an outcome, and that they are within the limits.
    pub(super) fn check_pending(&self, sender: &LinkSender<u32>, max_messages: usize, max_bytes: usize) {
        assert_eq!(sender.held(), (self.pending_messages, self.pending_bytes), "held (messages, bytes)");
        assert_eq!(Carrier::ALL.iter().all(|carrier| sender.is_empty(*carrier)), self.pending_messages == 0);
        assert!(self.pending_messages <= max_messages, "{} messages are pending", self.pending_messages);

        if self.pending_bytes > max_bytes {
            let mut newest_first = self.reports.iter().zip(&self.sizes).rev();
            let is_single =
                newest_first.any(|(report, size)| report.is_none() && *size == self.pending_bytes);
            assert!(is_single, "only a single message may exceed the size limit");
        }
    }
}

/// A connection, with the encoded frames in flight in each direction.
struct Connection {
    id: ConnectionId,
    to_receiver: VecDeque<Vec<u8>>,
    to_sender: VecDeque<Vec<u8>>,
    has_hello_arrived: bool,
    has_welcome_arrived: bool,
    /// Frames in flight may still arrive after the sender has closed the connection.
    is_closed_by_sender: bool,
    is_closed_by_receiver: bool,
}

/// Encodes a frame without its length prefix.
fn encode(frame: &Frame<'_>, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32);
    frames::begin(frame, payload.len(), &mut bytes);
    bytes.extend_from_slice(payload);
    bytes.drain(..frames::LENGTH);
    bytes
}

/// Both ends of a link, and the connections between them.
pub(super) struct Model {
    fault: Option<Fault>,
    max_messages: usize,
    sender: LinkSender<u32>,
    receiver: LinkReceiver,
    /// Serial number of the sender's current link.
    link: u64,
    /// Serial number of the latest connection of that link.
    last_connection: u64,
    connections: Vec<Connection>,
    /// For each carrier, the latest connection on which the sender has received a welcome.
    last_welcomed: [u64; 2],
    /// The link and lane of each message, indexed by its ID.
    queued: Vec<(u64, Lane)>,
    outcomes: Outcomes,
    /// The receiver's decision about each message.
    handled: BTreeMap<u32, Receipt>,
    /// The last handled message of each link and lane.
    last_handled: BTreeMap<(u64, Lane), u32>,
}

impl Model {
    pub(super) fn new(max_messages: usize, fault: Option<Fault>) -> Self {
        Self {
            fault,
            max_messages,
            sender: LinkSender::new(max_messages, MAX_BYTES),
            receiver: LinkReceiver::default(),
            link: 1,
            last_connection: 0,
            connections: Vec::new(),
            last_welcomed: [0; 2],
            queued: Vec::new(),
            outcomes: Outcomes::default(),
            handled: BTreeMap::new(),
            last_handled: BTreeMap::new(),
        }
    }

    /// Performs `steps`, handles the remaining messages with `final_receipt`, and checks every outcome.
    pub(super) fn run(mut self, steps: &[Step], final_receipt: Receipt) -> Outcomes {
        for step in steps {
            self.step(*step);
            self.remove_finished_connections();
            self.outcomes.check_pending(&self.sender, self.max_messages, MAX_BYTES);
        }

        self.drain(final_receipt);
        self.check_outcomes();
        self.outcomes
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Push { lane, size } => self.push(to_lane(lane), to_size(size)),
            Step::Dial { is_bulk } => self.dial(to_carrier(is_bulk)),
            Step::Disconnect { is_bulk, surviving_frames } => {
                if let Some(connection) = self.current_connection(to_carrier(is_bulk)) {
                    connection.to_receiver.truncate(surviving_frames.into());
                }
                self.disconnect(to_carrier(is_bulk));
            }
            Step::GiveUp { is_bulk } => self.give_up(to_carrier(is_bulk)),
            Step::ReplaceLink => self.replace_link(),
            // An earlier hello may still be in flight.
            Step::LoseReceiverState => self.receiver = LinkReceiver::default(),
            Step::TakeBack { group } => self.outcomes.take_back(&mut self.sender, group),
            Step::Send { connection, repeats, copies } => {
                self.repeat(connection, repeats % 8, |model, index| model.send(index, copies));
            }
            Step::DeliverToReceiver { connection, repeats, receipt } => {
                let receipt = to_receipt(receipt);
                self.repeat(connection, repeats % 16, |model, index| {
                    model.deliver_to_receiver(index, receipt);
                });
            }
            Step::Acknowledge { connection } => self.repeat(connection, 0, Self::acknowledge),
            Step::DeliverToSender { connection, repeats } => {
                self.repeat(connection, repeats % 8, Self::deliver_to_sender);
            }
        }
    }

    /// Performs `action` on one connection, which the sender may already have closed.
    fn repeat(&mut self, connection: u8, repeats: u8, action: impl Fn(&mut Self, usize)) {
        let Some(index) = usize::from(connection).checked_rem(self.connections.len()) else { return };
        for _ in 0..=repeats {
            action(self, index);
        }
    }

    /// Returns the connection that the sender uses for `carrier`.
    fn current_connection(&mut self, carrier: Carrier) -> Option<&mut Connection> {
        let mut connections = self.connections.iter_mut();
        connections.find(|connection| connection.id.carrier == carrier && !connection.is_closed_by_sender)
    }

    fn remove_finished_connections(&mut self) {
        self.connections
            .retain(|connection| !connection.is_closed_by_sender || !connection.to_receiver.is_empty());
    }

    fn push(&mut self, lane: Lane, size: usize) {
        let id = self.outcomes.next_id();
        let has_room = self.sender.has_room(size);
        assert_eq!(self.sender.push(lane, id, size).is_ok(), has_room);
        if has_room {
            self.queued.push((self.link, lane));
            self.outcomes.add(size);
        }
    }

    /// Replaces the sender's connection for `carrier`.
    fn dial(&mut self, carrier: Carrier) {
        self.disconnect(carrier);
        self.last_connection += 1;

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
            to_receiver: VecDeque::from([native::encode_hello(&hello)]),
            to_sender: VecDeque::new(),
            has_hello_arrived: false,
            has_welcome_arrived: false,
            is_closed_by_sender: false,
            is_closed_by_receiver: false,
        });
    }

    /// Closes the sender's side of a connection. The frames in flight to the receiver still arrive.
    fn disconnect(&mut self, carrier: Carrier) {
        let Some(connection) = self.current_connection(carrier) else { return };
        connection.is_closed_by_sender = true;
        if self.fault == Some(Fault::Orphans) {
            self.sender.give_up(carrier, |_, _, _| ());
        }
    }

    fn disconnect_all(&mut self) {
        for carrier in Carrier::ALL {
            self.disconnect(carrier);
        }
    }

    /// Makes the sender write its next message to the connection at `index`.
    fn send(&mut self, index: usize, copies: Copies) {
        let connection = &mut self.connections[index];
        if !connection.has_welcome_arrived || connection.is_closed_by_sender {
            return;
        }

        let carrier = connection.id.carrier;
        let has_next = self.sender.has_next(carrier);
        let next = self.sender.next(carrier);
        assert_eq!(next.is_some(), has_next);
        let Some((lane, number, &mut id)) = next else { return };
        assert_eq!(lane.carrier(), carrier);
        assert!(self.sender.was_sent(lane, number) && !self.sender.was_sent(lane, u64::MAX));

        let payload = &id.to_le_bytes();
        let frame = MessageFrame { lane, number, mode: DeliveryMode::OneWay, name: b"k", payload };
        let mut bytes = Vec::with_capacity(32);
        frame.begin(payload.len(), &mut bytes);
        bytes.extend_from_slice(payload);
        bytes.drain(..frames::LENGTH);
        connection.to_receiver.extend(std::iter::repeat_n(bytes, copies as usize));
    }

    /// Delivers the next frame of the connection at `index`, unless the receiver must first acknowledge.
    fn deliver_to_receiver(&mut self, index: usize, receipt: Receipt) {
        let connection = &mut self.connections[index];
        let is_open = connection.has_hello_arrived && !connection.is_closed_by_receiver;
        if is_open && connection.id.carrier.lanes().iter().any(|lane| self.receiver.is_sated(*lane)) {
            return;
        }

        let Some(bytes) = connection.to_receiver.pop_front() else { return };
        if is_open {
            self.on_message(index, &bytes, receipt);
        } else if !connection.has_hello_arrived {
            let hello = native::decode_hello(&bytes).expect("a hello");
            let welcome = match self.receiver.begin(&hello) {
                Ok(lanes) => Ok(Welcome { lanes, limits: Limits { ordered: 1, message: 1 } }),
                Err(_) => Err(Refusal::Overtaken),
            };
            connection.has_hello_arrived = true;
            connection.is_closed_by_receiver = welcome.is_err();
            connection.to_sender.push_back(native::encode_welcome(&welcome));
        }
    }

    fn on_message(&mut self, index: usize, bytes: &[u8], receipt: Receipt) {
        let Some(Ok(MessageFrame { lane, number, payload, .. })) = MessageFrame::read(bytes) else {
            panic!("expected a message frame")
        };
        let id = u32::from_le_bytes(payload.try_into().expect("four bytes"));

        match (self.receiver.receive(self.connections[index].id, lane, number), self.fault) {
            (Ok(Received::New), _)
            | (Ok(Received::Again), Some(Fault::Repetition))
            | (Err(StaleConnection::Gap), Some(Fault::Gap))
            | (Err(StaleConnection::Replaced), Some(Fault::Takeover)) => {
                self.receiver.settle(lane, receipt);
                self.handle(id, receipt);
            }
            (Ok(Received::Again), _) => {
                let (link, _) = self.queued[id as usize];
                assert!(self.handled.contains_key(&id) || link == self.link, "{id} is not a duplicate");
            }
            (Err(_), _) => self.connections[index].is_closed_by_receiver = true,
        }
    }

    /// Records the receiver's decision about a new message, and checks the guarantees of a link.
    fn handle(&mut self, id: u32, receipt: Receipt) {
        assert_eq!(self.handled.insert(id, receipt), None, "{id} was handled twice");
        if let Some(Report::Settled(outcome)) = self.outcomes.reports[id as usize] {
            assert_eq!(outcome, DeliveryOutcome::InDoubt, "{id} was handled after a definite outcome");
        }

        let previous_id = self.last_handled.insert(self.queued[id as usize], id);
        assert!(previous_id < Some(id), "{id} was handled after {previous_id:?}");
    }

    /// Makes the receiver write its acknowledgements, or close the connection if that has been replaced.
    fn acknowledge(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if !connection.has_hello_arrived || connection.is_closed_by_receiver {
            return;
        }
        if !self.receiver.is_current(connection.id) {
            connection.is_closed_by_receiver = true;
            return;
        }

        for lane in connection.id.carrier.lanes() {
            let Some(LinkAck { lane, next, refused }) = self.receiver.ack(*lane) else { continue };
            assert!(refused.len() <= MAX_REFUSED && refused.is_sorted_by_key(|(number, _)| *number));

            let mut list = Vec::new();
            frames::append_refused(&refused, &mut list);
            connection.to_sender.push_back(encode(&Frame::Ack { lane, next, refused: &list }, &[]));
        }
    }

    fn deliver_to_sender(&mut self, index: usize) {
        let connection = &mut self.connections[index];
        if connection.is_closed_by_sender {
            return;
        }
        let Some(bytes) = connection.to_sender.pop_front() else { return };

        let id = connection.id;
        let is_valid = if connection.has_welcome_arrived {
            self.on_ack(&bytes).is_ok()
        } else {
            connection.has_welcome_arrived = true;
            let response = native::decode_welcome(&bytes).expect("a welcome or a refusal");
            response.is_ok_and(|welcome| self.on_welcome(id, welcome).is_ok())
        };
        if !is_valid {
            self.disconnect(id.carrier);
        }
    }

    fn on_welcome(&mut self, id: ConnectionId, mut welcome: Welcome) -> Result<(), InvalidAck> {
        self.last_welcomed[id.carrier as usize] = id.connection;
        for (received, sent) in welcome.lanes.iter_mut().zip(self.sender.sent(id.carrier)) {
            match (self.fault, received.next) {
                (Some(Fault::Resume), Some(_)) => received.next = Some(sent.next),
                (Some(Fault::HiddenStateLoss), None) => received.next = Some(sent.first),
                _ => {}
            }
        }

        let report = |id, _, outcome| self.outcomes.record(id, Report::Settled(outcome));
        self.sender.welcomed(id.carrier, &welcome.lanes, report)
    }

    fn on_ack(&mut self, bytes: &[u8]) -> Result<(), InvalidAck> {
        let Ok(Frame::Ack { lane, next, refused }) = frames::read(bytes) else {
            panic!("expected an ack frame")
        };
        let mut refused = frames::refused(refused).expect("a list of refusals");
        if self.fault == Some(Fault::Refusals) {
            refused.clear();
        }

        let report = |id, _, outcome| self.outcomes.record(id, Report::Settled(outcome));
        self.sender.acked(lane, next, &refused, report)
    }

    /// Makes the sender abandon its messages for `carrier`.
    fn give_up(&mut self, carrier: Carrier) {
        self.disconnect(carrier);
        let mut report = |id, outcome| self.outcomes.record(id, Report::Settled(outcome));
        self.sender.give_up(carrier, |id, _, outcome| report(id, outcome));
        self.sender
            .take_back(|lane, _| lane.carrier() == carrier, |_, id| report(id, DeliveryOutcome::Unsent));
        assert!(self.sender.is_empty(carrier));
    }

    /// Makes the sender close the link and open a new link.
    fn replace_link(&mut self) {
        self.disconnect_all();
        self.outcomes.end(&mut self.sender);

        self.sender = LinkSender::new(self.max_messages, MAX_BYTES);
        self.link += 1;
        self.last_connection = 0;
        self.last_welcomed = [0; 2];
    }

    /// Runs without further losses, for long enough to settle every message.
    fn drain(&mut self, receipt: Receipt) {
        self.disconnect_all();

        for _ in 0..3 {
            // The sender notices the connections that the receiver has closed.
            for carrier in Carrier::ALL {
                if self.current_connection(carrier).is_none_or(|connection| connection.is_closed_by_receiver)
                {
                    self.dial(carrier);
                }
            }

            let in_flight: usize =
                self.connections.iter().map(|connection| connection.to_receiver.len()).sum();
            for _ in 0..4 * self.max_messages + in_flight {
                for index in 0..self.connections.len() {
                    self.send(index, Copies::One);
                    self.deliver_to_receiver(index, receipt);
                    self.acknowledge(index);
                    self.deliver_to_sender(index);
                }
                self.remove_finished_connections();
            }
        }
    }

    /// Checks that each message has an outcome, and that the outcome is true.
    fn check_outcomes(&self) {
        self.outcomes.check_pending(&self.sender, 0, 0);

        for (id, report) in (0..).zip(&self.outcomes.reports) {
            let handled = self.handled.get(&id);
            let (Report::Settled(outcome) | Report::Ended(outcome)) = report.expect("an outcome");
            let is_true = match outcome {
                DeliveryOutcome::Receipt(receipt) => handled == Some(&receipt),
                DeliveryOutcome::Unsent => handled.is_none(),
                DeliveryOutcome::InDoubt => true,
            };
            assert!(is_true, "{id} was reported as {report:?}, but handled as {handled:?}");
        }
    }
}
