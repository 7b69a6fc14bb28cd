//! Fuzzes the link protocol.
//!
//! Both ends run together in the [model] that the unit tests use. Each end also runs alone against a peer that
//! sends arbitrary frames.

#![no_main]

use std::collections::BTreeMap;

use libfuzzer_sys::arbitrary::{Arbitrary, Unstructured};
use libfuzzer_sys::{arbitrary, fuzz_target};
use memberlist_protocol::link::{
    ConnectionId, Hello, Lane, LinkReceiver, LinkSender, Received, ReceivedRange, SentRange, StaleConnection,
};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
// The model imports these modules from `crate`.
use memberlist_protocol::{link, membership, wire};

use self::model::{
    MAX_BYTES, MAX_REFUSED, Model, Outcomes, Report, to_carrier, to_lane, to_receipt, to_size,
};

#[path = "../../src/link/tests/model.rs"]
mod model;

/// A sequence number that is either close to the expected value or arbitrary.
#[derive(Arbitrary, Debug, Clone, Copy)]
enum Number {
    Near(i8),
    Any(u64),
}

impl Number {
    fn near(self, expected: u64) -> u64 {
        match self {
            Self::Near(offset) => expected.saturating_add_signed((offset % 4).into()),
            Self::Any(number) => number,
        }
    }
}

#[derive(Arbitrary, Debug)]
struct ArbitraryHello {
    is_bulk: bool,
    link: u8,
    connection: u8,
    welcomed: u8,
    lanes: Vec<(Number, Number)>,
    answers: Option<u64>,
}

/// A step for a receiver whose sender misbehaves.
#[derive(Arbitrary, Debug)]
enum ReceiverStep {
    Hello(ArbitraryHello),
    Message { link: u8, is_bulk: bool, connection: u8, lane: u8, number: Number, receipt: u8 },
    Many { lane: u8, count: u8, receipt: u8 },
    Ack { lane: u8 },
}

/// Runs a receiver against a misbehaving sender. In each lane, the expected sequence number must be treated
/// as new, lower numbers as duplicates, and higher numbers as errors.
fn fuzz_receiver(steps: Vec<ReceiverStep>) {
    let mut receiver = LinkReceiver::default();
    let mut next_numbers: BTreeMap<Lane, u64> = BTreeMap::new();
    let mut current: [Option<ConnectionId>; 2] = [None; 2];
    for step in steps {
        match step {
            ReceiverStep::Hello(fields) => {
                let carrier = to_carrier(fields.is_bulk);
                let lanes = fields.lanes.iter().take(3).enumerate().map(|(index, (first, next))| {
                    let lane = carrier.lanes().get(index);
                    let expected = lane.and_then(|lane| next_numbers.get(lane)).copied().unwrap_or(0);
                    SentRange { first: first.near(expected), next: next.near(expected) }
                });
                let hello = Hello {
                    from: NodeId::new("a", 1),
                    to: NodeId::new("b", 2),
                    carrier,
                    link: fields.link.into(),
                    connection: fields.connection.into(),
                    welcomed: fields.welcomed.into(),
                    lanes: lanes.collect(),
                    answers: fields.answers.unwrap_or(0),
                    longest_answer: 0,
                };

                let link = receiver.link();
                let previous = current[carrier as usize];
                let Ok(ranges) = receiver.begin(&hello) else {
                    assert_eq!(receiver.link(), link, "a rejected hello must change nothing");
                    assert!(previous.is_none_or(|id| receiver.is_current(id) || id.link != link));
                    continue;
                };
                assert_eq!(ranges.len(), carrier.lanes().len());
                assert!(receiver.is_current(hello.place()) && hello.link >= link);

                if hello.link > link {
                    next_numbers.clear();
                    current = [None; 2];
                }
                current[carrier as usize] = Some(hello.place());
                for ((lane, received), sent) in carrier.lanes().iter().zip(&ranges).zip(&hello.lanes) {
                    let next = received.next.unwrap_or(sent.next);
                    assert!((sent.first..=sent.next).contains(&next) && next <= 1 << 60);
                    assert!(received.refused.len() <= MAX_REFUSED);
                    assert!(received.refused.iter().all(|(number, _)| (sent.first..next).contains(number)));

                    let previous_next = next_numbers.insert(*lane, next);
                    assert!(previous_next <= Some(next), "a delivered message could be delivered again");
                }
            }
            ReceiverStep::Message { link, is_bulk, connection, lane, number, receipt } => {
                let lane = to_lane(lane);
                let carrier = to_carrier(is_bulk);
                let id = ConnectionId { link: link.into(), carrier, connection: connection.into() };
                let next = next_numbers.get(&lane).copied().unwrap_or(0);
                let number = number.near(next);

                let expected = match number {
                    _ if current[carrier as usize] != Some(id) => Err(StaleConnection::Replaced),
                    _ if lane.carrier() != carrier || number > next => Err(StaleConnection::Gap),
                    _ if number == next => Ok(Received::New),
                    _ => Ok(Received::Again),
                };
                assert_eq!(receiver.receive(id, lane, number), expected);
                if expected == Ok(Received::New) {
                    receiver.settle(lane, to_receipt(receipt));
                    next_numbers.insert(lane, next + 1);
                }
            }
            ReceiverStep::Many { lane, count, receipt } => {
                let lane = to_lane(lane);
                let Some(id) = current[lane.carrier() as usize] else { continue };
                let next = next_numbers.entry(lane).or_default();
                for _ in 0..count % 32 {
                    assert_eq!(receiver.receive(id, lane, *next), Ok(Received::New));
                    receiver.settle(lane, to_receipt(receipt));
                    *next += 1;
                }
            }
            ReceiverStep::Ack { lane } => {
                let lane = to_lane(lane);
                if current[lane.carrier() as usize].is_none() {
                    continue;
                }
                if let Some(ack) = receiver.ack(lane) {
                    assert_eq!(Some(&ack.next), next_numbers.get(&lane));
                    assert!(ack.refused.len() <= MAX_REFUSED);
                    assert!(ack.refused.iter().all(|(number, _)| *number < ack.next));
                }
                assert_eq!(receiver.ack(lane), None);
                assert!(!receiver.is_sated(lane), "all refusals have been reported");
            }
        }
    }
}

/// Refused messages, each as a sequence number and a receipt.
type Refused = Vec<(Number, u8)>;

/// A step for a sender whose receiver misbehaves.
#[derive(Arbitrary, Debug)]
enum SenderStep {
    Push { lane: u8, size: u8 },
    Send { is_bulk: bool, repeats: u8 },
    Ack { lane: u8, next: Number, refused: Refused },
    Welcome { is_bulk: bool, lanes: Vec<(Option<Number>, Refused)> },
    BeginAt { lane: u8, number: u32 },
    GiveUp { is_bulk: bool },
    TakeBack { group: u8 },
}

fn refusals_near(refused: &Refused, expected: u64) -> Vec<(u64, Receipt)> {
    refused.iter().map(|(number, receipt)| (number.near(expected), to_receipt(*receipt))).collect()
}

fn first_unsettled(sender: &LinkSender<u32>, lane: Lane) -> u64 {
    let index = lane.carrier().lanes().iter().position(|other| *other == lane);
    sender.sent(lane.carrier())[index.expect("a lane belongs to its carrier")].first
}

/// Runs a sender against a misbehaving receiver. An invalid response must settle nothing.
fn fuzz_sender(max_messages: usize, steps: Vec<SenderStep>) {
    let mut sender = LinkSender::new(max_messages, MAX_BYTES);
    let mut outcomes = Outcomes::default();
    for step in steps {
        let held = sender.held();
        let report = |id, _, outcome| outcomes.record(id, Report::Settled(outcome));
        match step {
            SenderStep::Push { lane, size } => {
                if sender.push(to_lane(lane), outcomes.next_id(), to_size(size)).is_ok() {
                    outcomes.add(to_size(size));
                }
            }
            SenderStep::Send { is_bulk, repeats } => {
                for _ in 0..=repeats % 8 {
                    sender.next(to_carrier(is_bulk));
                }
            }
            SenderStep::Ack { lane, next, refused } => {
                let lane = to_lane(lane);
                let first = first_unsettled(&sender, lane);
                let next = next.near(first);
                match sender.acked(lane, next, &refusals_near(&refused, first), report) {
                    Ok(()) => assert_eq!(first_unsettled(&sender, lane), next),
                    Err(_) => assert_eq!((sender.held(), first_unsettled(&sender, lane)), (held, first)),
                }
            }
            SenderStep::Welcome { is_bulk, lanes } => {
                let carrier = to_carrier(is_bulk);
                let sent_ranges = sender.sent(carrier);
                let ranges = lanes.iter().take(3).enumerate().map(|(index, (next, refused))| {
                    let first = sent_ranges.get(index).map_or(0, |sent| sent.first);
                    let refused = refusals_near(refused, first);
                    ReceivedRange { next: next.map(|next| next.near(first)), refused }
                });
                let ranges: Vec<ReceivedRange> = ranges.collect();

                if sender.welcomed(carrier, &ranges, report).is_ok() {
                    for ((after, received), sent) in sender.sent(carrier).iter().zip(ranges).zip(sent_ranges)
                    {
                        assert_eq!(
                            (after.first, after.next),
                            (received.next.unwrap_or(sent.next), sent.next)
                        );
                    }
                } else {
                    assert_eq!((sender.held(), sender.sent(carrier)), (held, sent_ranges));
                }
            }
            SenderStep::BeginAt { lane, number } => sender.begin_at(to_lane(lane), number.into()),
            SenderStep::GiveUp { is_bulk } => sender.give_up(to_carrier(is_bulk), report),
            SenderStep::TakeBack { group } => outcomes.take_back(&mut sender, group),
        }
        outcomes.check_pending(&sender, max_messages, MAX_BYTES);
    }
    outcomes.end(&mut sender);
}

fn fuzz(data: &[u8]) -> arbitrary::Result<()> {
    let mut input = Unstructured::new(data);
    let mode = u8::arbitrary(&mut input)? % 4;
    let max_messages = usize::from(u8::arbitrary(&mut input)? % 32) + 1;
    match mode {
        0 | 1 => _ = Model::new(max_messages, None).run(&Vec::arbitrary_take_rest(input)?, Receipt::Taken),
        2 => fuzz_receiver(Vec::arbitrary_take_rest(input)?),
        _ => fuzz_sender(max_messages, Vec::arbitrary_take_rest(input)?),
    }
    Ok(())
}

fuzz_target!(|data: &[u8]| {
    let _ = fuzz(data);
});
