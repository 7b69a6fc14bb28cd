//! Generates the messages that tens of thousands of simulated peers send to one node. The peers share one
//! membership table, so each peer costs only one record.
//!
//! Members choose their targets at random, so on average each member receives as much as it sends. The node
//! therefore receives:
//!
//! - one ping per probe interval,
//! - gossip packets at the rate at which a member sends them,
//! - each update as many times as a member retransmits it, and
//! - one push/pull for each push/pull that the node starts.
//!
//! An update arrives after the number of rounds that gossip needs to reach most members.
//!
//! The node is a typical member, so a push/pull partner has missed as many restarts as the node, chosen at
//! random. A peer that has missed a restart suspects the previous instance when probing it.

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

/// Returns a member's name, which is as long as a typical host name.
pub(super) fn name(i: usize) -> String {
    format!("worker-eu-1a-{i:06}")
}

/// An update on its way to the node.
struct Update {
    message: Message,
    /// The number of packets that must still carry the update.
    copies: u32,
}

pub(super) struct SimulatedPeers {
    table: Members,
    state: OwnState,
    /// Future updates, keyed by arrival time and a random number (`coming`), and updates that are being
    /// delivered (`updates`).
    coming: BTreeMap<(Instant, u64), Update>,
    updates: Vec<Update>,
    /// The previous records of restarted members (`former`), and the new instances that the node has not yet
    /// received (`untold`).
    former: Vec<Arc<Member>>,
    untold: BTreeSet<NodeId>,
    /// The member that departs next, and the number of the next member to join.
    guest: Option<Member>,
    next: usize,
    pub(super) rng: Xoshiro256PlusPlus,
}

impl SimulatedPeers {
    /// Creates `count` live members and `gone` members that have left. Each member has its own loopback
    /// address and the given port.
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
            if let Some(member) = this.numbered(i) {
                this.enter(&Message::Dead(Dead::farewell(&member)));
            }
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

    /// Returns the record of the real node, once it has joined.
    pub(super) fn subject(&self) -> Option<Arc<Member>> {
        self.table.members().get(subject::NAME).cloned()
    }

    /// Returns the member with number `i`, in any state.
    pub(super) fn numbered(&self, i: usize) -> Option<Arc<Member>> {
        self.table.members().get(&name(i)).cloned()
    }

    /// Returns the member with the given IP address.
    pub(super) fn at(&self, ip: Ipv4Addr) -> Option<Arc<Member>> {
        self.numbered(ip.to_bits().checked_sub(FIRST_HOST.to_bits())? as usize)
    }

    /// Returns a random live simulated member.
    pub(super) fn random_member(&mut self) -> Arc<Member> {
        let is_simulated =
            |member: &Member| member.state == MemberState::Alive && member.name() != subject::NAME;
        self.table
            .members()
            .sample(1, &mut self.rng, is_simulated)
            .pop()
            .unwrap_or(self.table.local().clone())
    }

    /// Returns the time that an update takes to reach most members. Each informed member forwards the update
    /// in its next gossip round, which is half an interval away on average.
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

    /// Simulates an unresponsive host: two members suspect the member, then one declares it dead.
    fn crash(&mut self, member: &Member) {
        let (id, incarnation) = (member.id.clone(), member.incarnation);
        let [by, other] = [(); 2].map(|()| self.random_member().id.shared_name().clone());
        for from in [by.clone(), other.clone()] {
            let suspect = Suspect { id: id.clone(), incarnation, from, evidence: NO_ANSWER };
            self.announce(Message::Suspect(suspect), Duration::ZERO);
        }
        // A table accepts only its own node's death declarations.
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

    /// Simulates one interval's probes of the previous instances. Only members that have missed a restart
    /// raise or forward a suspicion.
    pub(super) fn accuse_former(&mut self) {
        let missed = self.missed();
        let copies = (f64::from(self.config().retransmit_limit(self.present())) * missed).ceil() as u32;
        for former in self.former.clone() {
            if self.rng.random_bool(missed) {
                let (id, from) = (former.id.clone(), self.random_member().id.shared_name().clone());
                let suspect = Suspect { id, incarnation: former.incarnation, from, evidence: NO_ANSWER };
                self.gossip(Message::Suspect(suspect), copies, Duration::ZERO);
            }
        }
    }

    /// Returns the fraction of restarts that the node has missed.
    fn missed(&self) -> f64 {
        self.untold.len() as f64 / self.former.len().max(1) as f64
    }

    /// Returns a new instance of a member, with a higher incarnation than the previous instance.
    fn successor(&mut self, i: usize) -> Alive {
        let mut new = member(self.table.config(), i, self.first().addr.port(), &mut self.rng);
        new.incarnation = self.table.members().get(new.name()).map_or(1, |former| former.incarnation + 1);
        Alive::of(&new)
    }

    /// Restarts a member, and returns the member and its join state.
    pub(super) fn joiner(&mut self, i: usize) -> (Member, Bytes) {
        let alive = self.successor(i);
        self.enter(&Message::Alive(alive.clone()));
        let header = header(&alive, true);
        (
            alive.clone().into_member(Instant::now()),
            State::encode(header, [Remembered { alive, state: MemberState::Alive }].into_iter(), &[]),
        )
    }

    /// Applies an update to the table, and starts gossiping the update after `delay`.
    fn announce(&mut self, message: Message, delay: Duration) {
        if !matches!(message, Message::Suspect(_)) {
            self.enter(&message);
        }
        self.gossip(message, self.config().retransmit_limit(self.present()), delay);
    }

    /// Applies the real node's updates about itself, and ignores all other messages.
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

    /// Returns the ack for a ping, if the target is running.
    pub(super) fn ack(&self, seq: u32, target: &NodeId) -> Option<Message> {
        let member = self.table.members().get(target.name());
        member.filter(|member| member.state.is_present() && member.id.answers_to(target))?;
        let digest = self.table.view().digest(Instant::now());
        Some(Message::Ack(Ack { seq, payload: Bytes::new(), digest }))
    }

    /// Returns a ping from a member to the real node.
    pub(super) fn ping(&mut self, by: &Member, subject: &Member) -> Message {
        Message::Ping(Ping { seq: self.rng.random(), target: subject.id.clone(), from: by.id.clone() })
    }

    /// Fills a packet with updates. If not all updates fit, they are chosen at random, because each sender
    /// would have a different queue.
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

    /// Schedules an update to arrive in `copies` packets, with gossip starting after `delay`.
    fn gossip(&mut self, message: Message, copies: u32, delay: Duration) {
        self.coming
            .insert((Instant::now() + delay + self.spread(), self.rng.random()), Update { message, copies });
    }

    /// Returns the view of a push/pull partner.
    pub(super) fn partner(&mut self) -> View {
        let (mut members, missed) = (self.table.members().clone(), self.missed());
        for former in &self.former {
            if self.rng.random_bool(missed) {
                members.put(former.clone());
            }
        }
        View::new(0, self.table.local().clone(), members)
    }

    /// Returns a partner's reply to a push/pull message from the node.
    pub(super) fn answer(&mut self, partner: &View, state: &State) -> Result<Vec<u8>, Error> {
        self.hear(&Message::Alive(state.sender()?.ok_or("the state does not include its sender")?.alive));
        let (own, rest) = match state.question() {
            None if state.header.join => return Ok(self.history().into()),
            Some(Question::Known(known)) => (push_pull::rest(&self.table, known), Bytes::new()),
            Some(Question::Summary(summary)) => {
                (differences::wanted(partner, &[]), differences::compare(partner.members(), summary)?)
            }
            Some(Question::Wanted(names)) => (differences::wanted(partner, names), Bytes::new()),
            // Only small clusters exchange full states, and they converge too quickly to miss a restart.
            None => (self.state.get(&self.table, false), Bytes::new()),
        };
        self.note_told(&own)?;
        Ok([&State::head(&own.header, rest.len())[..], &own.members, &rest].concat())
    }

    /// Returns the state for a joining node. A node ignores departures of unknown members, so each departed
    /// member is first listed as alive. The joining node then has the same table as a node that has run for
    /// days.
    fn history(&self) -> Bytes {
        let (first, members) = (self.first(), self.table.members());
        let left = members.iter().filter(|member| member.state == MemberState::Left);
        let left = left.flat_map(|member| [(&**member, MemberState::Alive), (member, MemberState::Left)]);
        let present = members.iter().filter(|member| member.state.is_present() && member.id != first.id);
        let all = [(first, first.state)].into_iter().chain(left).chain(present.map(|m| (&**m, m.state)));
        let all: Vec<_> = all.map(|(member, state)| Remembered { alive: Alive::of(member), state }).collect();
        State::encode(header(&Alive::of(first), false), all.into_iter(), &[])
    }

    /// Returns the first message of a partner that starts a differential push/pull with the node.
    pub(super) fn summary(partner: &View) -> Vec<u8> {
        let summary = Question::Summary(differences::summary(partner.members()));
        State::asking(differences::wanted(partner, &[]), summary, &[]).concat()
    }

    /// Returns the partner's second message, in reply to the node's comparison.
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

/// Decodes a state, treating a refusal as an error.
pub(super) fn decode(bytes: Bytes) -> Result<State, Error> {
    Ok(State::decode(bytes, "")?.map_err(|refusal| refusal.to_string())?)
}

/// Returns a new instance of the member with number `i`.
fn member(config: &Config, i: usize, port: u16, rng: &mut Xoshiro256PlusPlus) -> Member {
    let addr = SocketAddr::from((Ipv4Addr::from_bits(FIRST_HOST.to_bits() + i as u32), port));
    let mut member = Member::new(NodeId::drawn(name(i), rng), addr, 1, Instant::now());
    member.versions = config.versions();
    member.with_start(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as u32)
}
