//! The cast: the messages of tens of thousands of members to one node. They share one table, so each costs a record.
//!
//! What all members send to random others, each receives as well. So the node gets a ping in each probe interval,
//! a packet of gossip as often as a member sends one, each update as often as a member repeats it, and an exchange
//! for each of its own. An update arrives after the rounds that gossip takes to reach most members.
//!
//! The node is a member like any other, so the partner of an exchange has missed as many restarts as the node has,
//! drawn by lot. Members that have missed one accuse the former instance when they probe it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::Config;
use bytes::Bytes;
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Evidence, Member, MemberState, NodeId, View};
use memberlist_protocol::sync::differences;
use memberlist_protocol::sync::push_pull::{self, OwnState};
use memberlist_protocol::wire::message::{Ack, Alive, Dead, Message, Ping, Remembered, Suspect};
use memberlist_protocol::wire::packet::packing::Packer;
use memberlist_protocol::wire::state::{OwnBytes, Question, State, StateHeader};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use super::subject;
use crate::Error;

const NO_ANSWER: Evidence = Evidence::NoAnswer { direct: true, helpers: 3, nacks: 3, healthy: true };

const FIRST_HOST: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

/// The name of a member, as long as those of real hosts.
pub(super) fn name(i: usize) -> String {
    format!("worker-eu-1a-{i:06}")
}

/// An update on its way to the node.
struct Update {
    message: Message,
    /// The number of packets that are still to have it.
    copies: u32,
}

pub(super) struct Cast {
    table: Members,
    state: OwnState,
    /// The updates that have yet to arrive, by their time and a random number, and those that arrive.
    coming: BTreeMap<(Instant, u64), Update>,
    updates: Vec<Update>,
    /// The former records of the members that have restarted, and the new instances that the node has not got.
    former: Vec<Arc<Member>>,
    untold: BTreeSet<NodeId>,
    /// The member that goes next, and the number of the next one that joins.
    guest: Option<Member>,
    next: usize,
    pub(super) rng: Xoshiro256PlusPlus,
}

impl Cast {
    /// A cast of `count` members and `gone` that have left, all with this port, each at an address of loopback of its
    /// own.
    pub(super) fn new(config: &Config, count: usize, gone: usize, port: u16) -> Self {
        let (mut rng, now) = (Xoshiro256PlusPlus::seed_from_u64(0), Instant::now());
        let mut table = Members::new(Arc::new(config.clone()), member(config, 0, port, &mut rng), 0);
        for i in 1..count + gone {
            table.learn(&Alive::of(&member(config, i, port, &mut rng)), now);
        }
        let (state, coming, updates, former, untold) = Default::default();
        let mut this =
            Self { table, state, coming, updates, former, untold, guest: None, next: count + gone, rng };
        for i in count..count + gone {
            let farewell = this.numbered(i).map(|member| Message::Dead(Dead::farewell(&member)));
            farewell.iter().for_each(|farewell| this.enter(farewell));
        }
        this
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

    /// The member with that number, in any state.
    pub(super) fn numbered(&self, i: usize) -> Option<Arc<Member>> {
        self.table.members().get(&name(i)).cloned()
    }

    /// The member whose host has that address.
    pub(super) fn at(&self, ip: Ipv4Addr) -> Option<Arc<Member>> {
        self.numbered(ip.to_bits().checked_sub(FIRST_HOST.to_bits())? as usize)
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
            Some(guest) if self.next.is_multiple_of(2) => Message::Dead(Dead::farewell(&guest)),
            Some(guest) => return self.crash(&guest),
            None => {
                let port = self.first().addr.port();
                let guest = member(self.table.config(), self.next, port, &mut self.rng);
                self.next += 1;
                Message::Alive(Alive::of(self.guest.insert(guest)))
            }
        };
        self.announce(message, Duration::ZERO);
    }

    /// Lets a member's host fall silent: two members accuse it, and one declares it dead.
    fn crash(&mut self, member: &Member) {
        let (id, incarnation) = (member.id.clone(), member.incarnation);
        let [by, other] = [(); 2].map(|()| self.anybody().id.shared_name().clone());
        for from in [by.clone(), other.clone()] {
            let suspect = Suspect { id: id.clone(), incarnation, from, evidence: NO_ANSWER };
            self.announce(Message::Suspect(suspect), Duration::ZERO);
        }
        // A table believes no verdict but its own.
        let from = self.first().id.shared_name().clone();
        let dead = Dead { id, incarnation, from, by, confirmed_by: vec![other], evidence: NO_ANSWER };
        self.announce(Message::Dead(dead), self.config().frozen_host_limit.unwrap_or_default());
    }

    pub(super) fn restart(&mut self, count: usize) {
        for i in 1..=count {
            self.former.extend(self.numbered(i));
            let new = self.successor(i);
            self.untold.insert(new.id.clone());
            self.announce(Message::Alive(new), Duration::ZERO);
        }
    }

    /// Lets the probes of one interval find former instances. Only members that have missed the restart accuse one,
    /// or pass an accusation on.
    pub(super) fn accuse_former(&mut self) {
        let missed = self.missed();
        let copies = (f64::from(self.config().retransmit_limit(self.present())) * missed).ceil() as u32;
        for former in self.former.clone() {
            if self.rng.random_bool(missed) {
                let (id, from) = (former.id.clone(), self.anybody().id.shared_name().clone());
                let suspect = Suspect { id, incarnation: former.incarnation, from, evidence: NO_ANSWER };
                self.gossip(Message::Suspect(suspect), copies, Duration::ZERO);
            }
        }
    }

    /// The share of the restarts that the node has missed.
    fn missed(&self) -> f64 {
        self.untold.len() as f64 / self.former.len().max(1) as f64
    }

    /// A new instance of a member, which has outbid its former one.
    fn successor(&mut self, i: usize) -> Alive {
        let mut new = member(self.table.config(), i, self.first().addr.port(), &mut self.rng);
        new.incarnation = self.table.members().get(new.name()).map_or(1, |former| former.incarnation + 1);
        Alive::of(&new)
    }

    /// Restarts a member, and returns it and the state with which it joins.
    pub(super) fn joiner(&mut self, i: usize) -> (Member, Bytes) {
        let alive = self.successor(i);
        self.enter(&Message::Alive(alive.clone()));
        let header = header(&alive, true);
        (
            alive.clone().into_member(Instant::now()),
            State::encode(header, [Remembered { alive, state: MemberState::Alive }].into_iter(), &[]),
        )
    }

    /// Enters an update into the table, and lets its gossip begin after `delay`.
    fn announce(&mut self, message: Message, delay: Duration) {
        if !matches!(message, Message::Suspect(_)) {
            self.enter(&message);
        }
        self.gossip(message, self.config().retransmit_limit(self.present()), delay);
    }

    /// Takes in what the node says of itself.
    pub(super) fn hear(&mut self, message: &Message) {
        match message {
            Message::Alive(Alive { id, .. }) | Message::Dead(Dead { id, .. })
                if id.name() == subject::NAME =>
            {
                self.enter(message);
            }
            _ => {}
        }
    }

    fn enter(&mut self, message: &Message) {
        let now = Instant::now();
        let decision = match message {
            Message::Alive(alive) => self.table.alive(alive, now, &mut self.rng),
            Message::Dead(dead) => self.table.dead(dead, now, &mut self.rng),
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
    pub(super) fn fill(&mut self, packer: &mut Packer<'_>, is_lost: bool) {
        let now = Instant::now();
        while let Some(update) = self.coming.first_entry().filter(|update| update.key().0 <= now) {
            self.updates.push(update.remove());
        }
        let mut sent = Vec::new();
        while !self.updates.is_empty() {
            let at = self.rng.random_range(0..self.updates.len());
            if !packer.push(&self.updates[at].message) {
                break;
            }
            let Update { message, copies } = self.updates.swap_remove(at);
            if let (Message::Alive(alive), false) = (&message, is_lost) {
                self.untold.remove(&alive.id);
            }
            sent.extend((copies > 1).then(|| Update { message, copies: copies - 1 }));
        }
        self.updates.append(&mut sent);
    }

    /// Lets an update arrive in that many packets, if its gossip begins after `delay`.
    fn gossip(&mut self, message: Message, copies: u32, delay: Duration) {
        self.coming
            .insert((Instant::now() + delay + self.spread(), self.rng.random()), Update { message, copies });
    }

    /// The view of the partner of an exchange.
    pub(super) fn partner(&mut self) -> View {
        let (mut members, missed) = (self.table.members().clone(), self.missed());
        for former in &self.former {
            if self.rng.random_bool(missed) {
                members.put(former.clone());
            }
        }
        View::new(0, self.table.local().clone(), members)
    }

    /// A partner's answer to a state of the node.
    pub(super) fn answer(&mut self, partner: &View, state: &State) -> Result<Vec<u8>, Error> {
        self.hear(&Message::Alive(state.sender()?.ok_or("a state without its sender")?.alive));
        let (own, rest) = match state.question() {
            None if state.header.join => return Ok(self.history().into()),
            Some(Question::Known(known)) => (push_pull::rest(&self.table, known), Bytes::new()),
            Some(Question::Summary(summary)) => {
                (differences::wanted(partner, &[]), differences::compare(partner.members(), summary)?)
            }
            Some(Question::Wanted(names)) => (differences::wanted(partner, names), Bytes::new()),
            // Only a small cluster sends it, which has no time to miss a restart.
            None => (self.state.get(&self.table, false), Bytes::new()),
        };
        self.note_told(&own)?;
        Ok([&State::head(&own.header, rest.len())[..], &own.members, &rest].concat())
    }

    /// The state for a joiner. A node ignores members that have left before it knew them, so these are alive first:
    /// it then has the table of a node that has run for days.
    fn history(&self) -> Bytes {
        let (first, members) = (self.first(), self.table.members());
        let left = members.iter().filter(|member| member.state == MemberState::Left);
        let left = left.flat_map(|member| [(&**member, MemberState::Alive), (member, MemberState::Left)]);
        let present = members.iter().filter(|member| member.state.is_present() && member.id != first.id);
        let all = [(first, first.state)].into_iter().chain(left).chain(present.map(|m| (&**m, m.state)));
        let all: Vec<_> = all.map(|(member, state)| Remembered { alive: Alive::of(member), state }).collect();
        State::encode(header(&Alive::of(first), false), all.into_iter(), &[])
    }

    /// The first state of a partner that dials the node for an exchange of differences.
    pub(super) fn summary(partner: &View) -> Vec<u8> {
        let summary = Question::Summary(differences::summary(partner.members()));
        State::asking(differences::wanted(partner, &[]), summary, &[]).concat()
    }

    /// Its second state, after the node's comparison.
    pub(super) fn differences(&mut self, partner: &View, comparison: &[u8]) -> Result<Vec<u8>, Error> {
        let (own, wanted) = differences::find(partner, comparison, &mut self.rng)?;
        self.note_told(&own)?;
        Ok(State::asking(own, Question::Wanted(wanted), &[]).concat())
    }

    fn note_told(&mut self, own: &OwnBytes) -> Result<(), Error> {
        if !self.untold.is_empty() {
            let mut state = decode([&State::head(&own.header, 0)[..], &own.members].concat().into())?;
            while let Some(told) = state.next_member() {
                self.untold.remove(&told.alive.id);
            }
        }
        Ok(())
    }
}

fn header(sender: &Alive, join: bool) -> StateHeader {
    let (from, versions) = (sender.id.clone(), sender.versions);
    StateHeader { from, versions, join, tentative: false, members: 0, user_len: 0 }
}

/// Reads a state; a refusal is an error.
pub(super) fn decode(bytes: Bytes) -> Result<State, Error> {
    Ok(State::decode(bytes, "")?.map_err(|refusal| refusal.to_string())?)
}

/// A new instance of the member with that number.
fn member(config: &Config, i: usize, port: u16, rng: &mut Xoshiro256PlusPlus) -> Member {
    let addr = SocketAddr::from((Ipv4Addr::from_bits(FIRST_HOST.to_bits() + i as u32), port));
    let mut member = Member::new(NodeId::drawn(name(i), rng), addr, 1, Instant::now());
    member.versions = config.versions();
    member.with_start(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as u32)
}
