//! Compares the broadcast queue with a reference model, a plain list that is sorted on every use. Both must
//! push, replace, send and drop the same entries, and produce packets with the same messages.

#![no_main]

use std::{cell::RefCell, cmp::Reverse, time::Instant};

use bytes::Bytes;
use libfuzzer_sys::arbitrary::Arbitrary;
use libfuzzer_sys::{arbitrary, fuzz_target};
use memberlist_protocol::config::Config;
use memberlist_protocol::gossip::queue::{BroadcastOrigin, BroadcastOutcome, BroadcastQueue, TooLarge};
use memberlist_protocol::gossip::{Gossip, MembershipUpdate, Piggyback, Ticket};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::{Message, Nack};
use memberlist_protocol::wire::packet::packing::{MAX_PARTS, PART_OVERHEAD, Packer, PacketMessages};

#[derive(Arbitrary, Debug)]
struct Scenario {
    max_entries: u8,
    max_bytes: u16,
    max_len: u8,
    steps: Vec<Step>,
}

#[derive(Arbitrary, Debug)]
enum Step {
    Push { forwarded: bool, name: Option<u8>, len: u8 },
    Invalidate(u8),
    Fill { forwarded: bool, room: u16, taken: u8, spare: u8, limit: u8 },
    Many { forwarded: bool, count: u8 },
    Finish,
}

fn source(forwarded: bool) -> BroadcastOrigin {
    if forwarded { BroadcastOrigin::Forwarded } else { BroadcastOrigin::Own }
}

/// Maps a byte to one of eight names, so that names repeat.
fn name(n: u8) -> String {
    format!("n{}", n % 8)
}

/// An entry in the reference model.
#[derive(Clone, Debug)]
struct Entry {
    source: BroadcastOrigin,
    sent: u32,
    number: u32,
    name: Option<String>,
    bytes: Bytes,
}

impl Entry {
    fn rank(&self) -> (BroadcastOrigin, u32, Reverse<usize>, Reverse<u32>) {
        (self.source, self.sent, Reverse(self.bytes.len()), Reverse(self.number))
    }
}

struct Harness {
    queue: BroadcastQueue<u32>,
    plain: Vec<Entry>,
    max_entries: usize,
    max_bytes: usize,
    max_len: usize,
    /// The number of entries pushed, and the number that have left the queue.
    pushed: u32,
    ended: u32,
}

impl Harness {
    fn new(scenario: &Scenario) -> Self {
        let max_len = usize::from(scenario.max_len) + 1;
        // As with any valid configuration, the queue holds at least one entry of the maximum length.
        let (max_entries, max_bytes) =
            (usize::from(scenario.max_entries) + 1, usize::from(scenario.max_bytes).max(max_len));
        let queue = BroadcastQueue::new(max_entries, max_bytes, max_len);
        Self { queue, plain: Vec::new(), max_entries, max_bytes, max_len, pushed: 0, ended: 0 }
    }

    fn push(&mut self, source: BroadcastOrigin, name: Option<String>, len: usize) {
        let number = self.pushed;
        // Messages are never empty. Their content is the entry's number.
        let bytes: Bytes = number.to_le_bytes().into_iter().cycle().take(len.max(1)).collect();
        let (mut ended, mut expected) = (Vec::new(), Vec::new());
        let pushed =
            self.queue.push(source, name.as_deref().map(Into::into), bytes.clone(), number, |t, e| {
                ended.push((t, e))
            });
        if bytes.len() > self.max_len {
            assert_eq!(pushed, Err(TooLarge { len: bytes.len(), max: self.max_len }));
            assert!(ended.is_empty());
            return;
        }
        assert_eq!(pushed, Ok(()));
        self.pushed += 1;
        if let Some(at) = name.as_ref().and_then(|name| self.at(name)) {
            expected.push((self.plain.remove(at).number, BroadcastOutcome::Replaced));
        }
        let mut refused = false;
        while self.plain.len() == self.max_entries || self.bytes() + bytes.len() > self.max_bytes {
            let (at, last) = self
                .plain
                .iter()
                .enumerate()
                .max_by_key(|(_, entry)| entry.rank())
                .expect("a full queue has a last entry");
            if last.source < source {
                refused = true;
                break;
            }
            expected.push((self.plain.remove(at).number, BroadcastOutcome::Pruned));
        }
        if refused {
            expected.push((number, BroadcastOutcome::Pruned));
        } else {
            self.plain.push(Entry { source, sent: 0, number, name, bytes });
        }
        self.ends(&ended, &expected);
    }

    fn at(&self, name: &str) -> Option<usize> {
        self.plain.iter().position(|entry| entry.name.as_deref() == Some(name))
    }

    fn bytes(&self) -> usize {
        self.plain.iter().map(|entry| entry.bytes.len()).sum()
    }

    fn ends(&mut self, ended: &[(u32, BroadcastOutcome)], expected: &[(u32, BroadcastOutcome)]) {
        assert_eq!(ended, expected);
        self.ended += ended.len() as u32;
    }

    fn invalidate(&mut self, name: &str) {
        let (mut ended, mut expected) = (Vec::new(), Vec::new());
        self.queue.invalidate(name, |t, e| ended.push((t, e)));
        if let Some(at) = self.at(name) {
            expected.push((self.plain.remove(at).number, BroadcastOutcome::Replaced));
        }
        self.ends(&ended, &expected);
    }

    fn fill(&mut self, source: BroadcastOrigin, room: usize, taken: usize, spare: usize, limit: u32) {
        let mut buf = vec![0; 1 + room];
        let mut packer = Packer::body(&mut buf);
        let taken = usize::from(packer.push_encoded(&vec![0; taken]));
        let mut left = packer.room().saturating_sub(spare);
        let (before, mut parts_left) = (packer.room(), MAX_PARTS - taken);
        let mut ended = Vec::new();
        self.queue.fill(&mut packer, source, spare, limit, |t, e| ended.push((t, e)));
        assert!(packer.room() + spare.min(before) >= before.min(spare), "the packet uses the reserved space");
        let packet = packer.finish().unwrap_or_default();
        let parts = PacketMessages::of(&packet).into_iter().flatten().map(|part| part.expect("whole"));
        let sent: Vec<Bytes> = parts.skip(taken).map(Bytes::copy_from_slice).collect();
        assert!(packet.len() <= 1 + room);

        // Entries that fit are sent in rank order.
        let mut order: Vec<u32> = Vec::new();
        self.plain.sort_by_key(Entry::rank);
        for entry in self.plain.iter().filter(|entry| entry.source == source) {
            if PART_OVERHEAD + entry.bytes.len() <= left && parts_left > 0 {
                (left, parts_left) = (left - PART_OVERHEAD - entry.bytes.len(), parts_left - 1);
                order.push(entry.number);
            }
        }
        let mut expected = Vec::new();
        let mut bytes = Vec::new();
        for number in order {
            let at = self
                .plain
                .iter()
                .position(|entry| entry.number == number)
                .expect("the entry is in the model");
            bytes.push(self.plain[at].bytes.clone());
            self.plain[at].sent += 1;
            if self.plain[at].sent >= limit {
                expected.push((number, BroadcastOutcome::Sent));
                self.plain.remove(at);
            }
        }
        assert_eq!(sent, bytes);
        self.ends(&ended, &expected);
    }

    fn check(&self) {
        assert_eq!((self.queue.len(), self.queue.bytes()), (self.plain.len(), self.bytes()));
        assert!(self.plain.len() <= self.max_entries && self.bytes() <= self.max_bytes);
        assert_eq!(self.pushed, self.ended + self.plain.len() as u32);
        for source in [BroadcastOrigin::Own, BroadcastOrigin::Forwarded] {
            let of = || self.plain.iter().filter(|entry| entry.source == source);
            let first = of().min_by_key(|entry| entry.rank());
            let first = first.map(|entry| (entry.sent, entry.bytes.len()));
            assert_eq!(self.queue.first(source).map(|(sent, len, _)| (sent, len)), first);
            assert_eq!(
                self.queue.room(source),
                of().map(|entry| PART_OVERHEAD + entry.bytes.len()).sum::<usize>()
            );
        }
    }

    fn finish(&mut self) {
        let mut ended = Vec::new();
        self.queue.finish(|t, e| ended.push((t, e)));
        self.plain.sort_by_key(Entry::rank);
        let expected: Vec<_> =
            self.plain.drain(..).map(|entry| (entry.number, BroadcastOutcome::Sent)).collect();
        self.ends(&ended, &expected);
    }
}

/// Runs the same steps on a node's gossip queues. Packets must respect the size limit, and each ticket must
/// complete exactly once.
fn gossip(scenario: &Scenario) {
    let size = 64 + usize::from(scenario.max_len);
    let config = Config {
        udp_buffer_size: size,
        max_user_broadcasts: usize::from(scenario.max_entries) + 1,
        ..Config::lan()
    };
    let start = Instant::now();
    let mut gossip = Gossip::<u32>::new(&config, 0, 0, start);
    let (mut pushed, mut open) = (0, std::collections::BTreeSet::new());
    for step in &scenario.steps {
        let ended = RefCell::new(Vec::new());
        let mut end = |ticket: Option<u32>, _| ended.borrow_mut().extend(ticket);
        let mut sent = |ticket, _| match ticket {
            Ticket::News(queued) => assert_eq!(queued, start),
            Ticket::User(ticket) => ended.borrow_mut().extend(ticket),
        };
        match step {
            Step::Push { forwarded: true, name: None, len } => {
                let _ = gossip.forward(vec![2; usize::from(*len).max(1)].into(), &mut end);
            }
            Step::Push { forwarded: true, name: Some(about), len } => {
                let news = MembershipUpdate::Written(vec![1; usize::from(*len).max(1)].into());
                let _ = gossip.news(&NodeId::new(name(*about), 1), news, start);
            }
            Step::Push { forwarded: false, name: of, len } => {
                let replaces: Vec<String> = of.iter().map(|n| name(n / 8)).collect();
                let bytes = vec![3; usize::from(*len).max(1)].into();
                let of = of.map(|n| name(n).into());
                if gossip.user(of, &replaces, bytes, Some(pushed), &mut end).is_ok() {
                    open.insert(pushed);
                }
                pushed += 1;
            }
            Step::Invalidate(n) => gossip.invalidate(Some(&name(*n)), &[name(n / 8)], &mut end),
            Step::Fill { limit, taken, .. } => {
                let limit = u32::from(*limit % 8) + 1;
                let in_front = vec![0; usize::from(*taken)];
                let packet = match taken % 3 {
                    0 => gossip.packet(limit, &mut sent),
                    1 => gossip.packet_of(&in_front, limit, &mut sent),
                    _ => gossip.packet_with(
                        &[Message::Nack(Nack { seq: 7 })],
                        Piggyback::Yes,
                        limit,
                        &mut sent,
                    ),
                };
                if let Some(packet) = packet {
                    assert!(packet.len() <= size);
                    assert!(PacketMessages::of(packet).into_iter().flatten().all(|part| part.is_ok()));
                }
            }
            Step::Many { .. } => {}
            Step::Finish => gossip.finish(&mut end),
        }
        for ticket in ended.take() {
            assert!(open.remove(&ticket), "ticket {ticket} completed twice");
        }
        assert!(gossip.len().1 <= usize::from(scenario.max_entries) + 1);
    }
    // Each packet carries at least one entry, so no entry starves.
    let mut packets = 0;
    while !gossip.is_empty() {
        let packet = gossip.packet(1, |ticket, _| open.retain(|open| Ticket::User(Some(*open)) != ticket));
        assert!(packet.is_some(), "{:?} entries are queued, but no packet was produced", gossip.len());
        packets += 1;
        assert!(packets <= 100_000);
    }
    assert!(open.is_empty());
}

fuzz_target!(|scenario: Scenario| {
    let mut harness = Harness::new(&scenario);
    for step in &scenario.steps {
        match step {
            Step::Push { forwarded, name: of, len } => {
                harness.push(source(*forwarded), of.map(name), (*len).into())
            }
            Step::Invalidate(n) => harness.invalidate(&name(*n)),
            Step::Fill { forwarded, room, taken, spare, limit } => {
                let (room, taken) = (usize::from(*room % 4096), usize::from(*taken));
                harness.fill(source(*forwarded), room, taken, (*spare).into(), u32::from(*limit % 8));
            }
            Step::Many { forwarded, count } => {
                (0..*count % 32).for_each(|_| harness.push(source(*forwarded), None, 1));
            }
            Step::Finish => harness.finish(),
        }
        harness.check();
    }
    gossip(&scenario);
});
