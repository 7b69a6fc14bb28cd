//! A record of registrations and of published and received messages, with consistency checks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use actix::prelude::*;
use actix_memberlist::{NodeId, PeerMessage};
use actix_memberlist_services::{Ended, Entry, ServiceEvent, TopicEvent};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

pub type SharedLedger = Rc<RefCell<Ledger>>;

/// A published message: the publishing instance and its sequence number.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "numbered/1")]
pub struct Numbered(pub u64, pub u64);

#[derive(Default)]
pub struct Ledger {
    /// The number of messages that each instance has published.
    pub published: BTreeMap<u64, u64>,
    /// The violated invariants.
    pub faults: Vec<String>,
}

/// The delivery statistics of one subscriber.
#[derive(Default)]
pub struct DeliveryStats {
    /// The last sequence number from each instance.
    pub last: BTreeMap<u64, u64>,
    /// The number of messages received.
    pub received: u64,
    /// The number of skipped sequence numbers.
    pub gaps: u64,
    /// The number of messages reported as missed.
    pub reported_missed: u64,
}

/// An actor that subscribes to a topic and watches all names.
pub struct Listener {
    pub node: NodeId,
    pub shared_ledger: SharedLedger,
    pub stats: Rc<RefCell<DeliveryStats>>,
    pub present: BTreeMap<(NodeId, u64), Arc<Entry>>,
}

impl Actor for Listener {
    type Context = Context<Self>;
}

impl Listener {
    fn fault(&self, text: String) {
        self.shared_ledger.borrow_mut().faults.push(format!("{}: {text}", self.node));
    }
}

impl Handler<TopicEvent<Numbered>> for Listener {
    type Result = ();
    fn handle(&mut self, event: TopicEvent<Numbered>, _: &mut Context<Self>) {
        let mut stats = self.stats.borrow_mut();
        match event {
            TopicEvent::Missed(count) => stats.reported_missed += count,
            TopicEvent::Message(message) => {
                let Numbered(run, number) = *message.msg;
                stats.received += 1;
                if message.from.run() != run {
                    self.fault(format!("a message of {run} was attributed to {}", message.from));
                }

                let before = stats.last.insert(run, number);
                match before {
                    Some(before) if number <= before => {
                        self.fault(format!("order: {number} of {run} after {before}"))
                    }
                    Some(before) => stats.gaps += number - before - 1,
                    None => {}
                }
            }
        }
    }
}

impl Handler<ServiceEvent> for Listener {
    type Result = ();
    fn handle(&mut self, event: ServiceEvent, _: &mut Context<Self>) {
        let key = |entry: &Entry| (entry.node().clone(), entry.number());
        match event {
            ServiceEvent::Snapshot(entries) => {
                self.present = entries.into_iter().map(|entry| (key(&entry), entry)).collect();
            }
            ServiceEvent::Up(entry) => {
                if let Some(before) = self.present.insert(key(&entry), entry) {
                    self.fault(format!("watch: {before:?} is up twice"));
                }
            }
            ServiceEvent::Down(entry, why) => {
                let was_up = self.present.remove(&key(&entry)).is_some();
                if !was_up {
                    self.fault(format!("watch: {entry:?} has ended twice, now {why:?}"));
                }
            }
            _ => {}
        }
    }
}

/// A watch for the end of one actor.
pub struct EndWatch {
    /// The watching instance.
    pub by: NodeId,
    pub entry: Arc<Entry>,
    pub ended: Option<Ended>,
}

/// Returns the differences between each node's registry and the expected entries.
pub fn differences(held: &[(NodeId, BTreeSet<String>)], registered: &BTreeSet<String>) -> Vec<String> {
    let mut faults = Vec::new();
    for (node, names) in held {
        let missing: Vec<_> = registered.difference(names).collect();
        let unexpected: Vec<_> = names.difference(registered).collect();
        if !missing.is_empty() || !unexpected.is_empty() {
            faults.push(format!("entries: {node} lacks {missing:?}, and has unexpected {unexpected:?}"));
        }
    }
    faults
}
