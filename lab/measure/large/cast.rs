//! The cast: what tens of thousands of members say to one node. They share one table, so each costs a record.
//!
//! What all members send to random others, each receives as well. So the node gets a ping in each probe interval,
//! a packet of gossip as often as a member sends one, each update as often as a member repeats it, and an exchange
//! of full states for each of its own. An update arrives after the rounds that gossip takes to reach most members.
//!
//! The table has each update at once, where a real partner of an exchange can lack some as well. So a view that an
//! exchange mends is right sooner than it would be.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::Config;
use bytes::Bytes;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use memberlist_protocol::sync::push_pull::{self, OwnState};
use memberlist_protocol::wire::message::{Ack, Alive, Dead, Message, Ping};
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::state::State;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::subject;
use crate::Error;

/// The name of a member, as long as those of real hosts.
pub(super) fn name(i: usize) -> String {
    format!("worker-eu-1a-{i:06}")
}

/// An update on its way to the node.
struct Update {
    message: Message,
    arrives: Instant,
    /// The number of packets that are still to have it.
    copies: u32,
}

pub(super) struct Cast {
    table: Members,
    state: OwnState,
    updates: Vec<Update>,
    /// The member that leaves next, and the number of the next one that joins.
    guest: Option<Member>,
    next: usize,
    pub(super) rng: Xoshiro256PlusPlus,
}

impl Cast {
    /// That many members, all with this port, each at an address of loopback of its own.
    pub(super) fn new(config: &Config, count: usize, port: u16) -> Self {
        let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(0), Instant::now());
        let mut table = Members::new(Arc::new(config.clone()), member(config, 0, port, &mut rng), 0);
        for i in 1..count {
            table.learn(&Alive::of(&member(config, i, port, &mut rng)), now);
        }
        Self { table, state: OwnState::default(), updates: Vec::new(), guest: None, next: count, rng }
    }

    pub(super) fn config(&self) -> &Config {
        self.table.config()
    }

    pub(super) fn present(&self) -> usize {
        self.table.members().present()
    }

    pub(super) fn first(&self) -> &Member {
        self.table.local()
    }

    /// The record of the real node, once it has joined.
    pub(super) fn subject(&self) -> Option<Arc<Member>> {
        self.table.members().get(subject::NAME).cloned()
    }

    /// A random member of the cast.
    pub(super) fn anybody(&mut self) -> Arc<Member> {
        let is_played =
            |member: &Member| member.state == MemberState::Alive && member.name() != subject::NAME;
        self.table.members().sample(1, &mut self.rng, is_played).pop().unwrap_or(self.table.local().clone())
    }

    /// The time that an update takes to most members: each that has it tells some others in its next round,
    /// which is half a round away.
    pub(super) fn spread(&self) -> Duration {
        let rounds = (self.present() as f64).log(1.0 + self.config().gossip_nodes as f64);
        self.config().gossip_round().mul_f64(rounds / 2.0)
    }

    pub(super) fn churn(&mut self) {
        let message = match self.guest.take() {
            Some(guest) => Message::Dead(Dead::farewell(&guest)),
            None => {
                let port = self.first().addr.port();
                let guest = member(self.table.config(), self.next, port, &mut self.rng);
                self.next += 1;
                Message::Alive(Alive::of(self.guest.insert(guest)))
            }
        };
        self.announce(message);
    }

    pub(super) fn restart(&mut self, count: usize) {
        for i in 1..=count {
            let mut new = member(self.table.config(), i, self.first().addr.port(), &mut self.rng);
            // It has outbid its former instance.
            new.incarnation = 2;
            self.announce(Message::Alive(Alive::of(&new)));
        }
    }

    fn announce(&mut self, message: Message) {
        self.apply(&message);
        let (arrives, copies) =
            (Instant::now() + self.spread(), self.config().retransmit_limit(self.present()));
        self.updates.push(Update { message, arrives, copies });
    }

    /// Enters an update into the table, if it is one and is new.
    pub(super) fn apply(&mut self, message: &Message) {
        let now = Instant::now();
        let decision = match message {
            Message::Alive(alive) => self.table.alive(alive, now, &mut self.rng),
            Message::Dead(dead) if dead.is_farewell() => self.table.dead(dead, now, &mut self.rng),
            _ => return,
        };
        if let Ok(decision) = decision {
            self.table.carry_out(decision, now);
        }
    }

    /// The answer to a ping, if its target runs.
    pub(super) fn ack(&self, seq: u32, target: &NodeId) -> Option<Message> {
        let member = self.table.members().get(target.name());
        member.filter(|member| member.state.is_present() && member.id.answers_to(target))?;
        let digest = self.table.view().digest(Instant::now());
        Some(Message::Ack(Ack { seq, payload: Bytes::new(), digest }))
    }

    /// A ping of the node by a member.
    pub(super) fn ping(&mut self, by: &Member, subject: &Member) -> Message {
        Message::Ping(Ping { seq: self.rng.random(), target: subject.id.clone(), from: by.id.clone() })
    }

    /// Fills a packet with updates. Each sender has others in its queue, so where not all fit they are drawn by lot.
    pub(super) fn fill(&mut self, packer: &mut Packer<'_>) {
        let now = Instant::now();
        self.updates.shuffle(&mut self.rng);
        for update in self.updates.iter_mut().filter(|update| update.arrives <= now) {
            if !packer.push(&update.message) {
                break;
            }
            update.copies -= 1;
        }
        self.updates.retain(|update| update.copies > 0);
    }

    /// The cast's full state.
    pub(super) fn full_state(&mut self) -> Vec<u8> {
        let own = self.state.get(&self.table, false);
        [&State::head(&own.header, 0)[..], &own.members].concat()
    }

    /// The answer to the node's half of an exchange, and whether that is one which others begin with it as well.
    pub(super) fn exchange(&mut self, bytes: Bytes) -> Result<(Vec<u8>, bool), Error> {
        let state = State::decode(bytes, "")?.map_err(|refusal| refusal.to_string())?;
        self.apply(&Message::Alive(state.sender()?.ok_or("a state without its sender")?.alive));
        Ok(match state.known().map(|known| push_pull::rest(&self.table, known)) {
            Some(rest) => ([&State::head(&rest.header, 0)[..], &rest.members].concat(), false),
            None => (self.full_state(), !state.header.join),
        })
    }
}

/// A new instance of the member with that number.
fn member(config: &Config, i: usize, port: u16, rng: &mut Xoshiro256PlusPlus) -> Member {
    let addr =
        SocketAddr::from((Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + i as u32), port));
    let mut member = Member::new(NodeId::drawn(name(i), rng), addr, 1, Instant::now());
    member.versions = config.versions();
    member.with_start(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as u32)
}
