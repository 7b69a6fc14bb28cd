//! The talk between hosts: a new owner asks its rivals for slots, and they tell it when to ask again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{AskError, Cause, Cluster, NotSent, Stopped, Subscription};

use super::{Host, Source, TICK};
use crate::keyed::clock;
use crate::keyed::hosts::peer_of;
use crate::keyed::messages::{HostNews, Release, Releases};
use crate::keyed::placement::{HostId, Slot};
use crate::keyed::slot::MAX_SLOT_STATES;

/// The time limit for the answer of a rival, which may have megabytes of states.
const WITHIN: Duration = Duration::from_secs(5);

/// The most hosts that are remembered as waiting. Others ask again by themselves.
const MAX_ASKERS: usize = 4096;

/// The requests between this host and the others.
#[derive(Default)]
pub(super) struct Asking {
    /// The rivals that have a request of this host.
    under_way: BTreeSet<HostId>,
    /// When each rival is asked again, unless there is news before.
    again_at: BTreeMap<HostId, Instant>,
    /// The hosts that have asked for more than they got.
    askers: BTreeSet<HostId>,
    /// The hosts that are sent news with the next advance.
    to_tell: BTreeSet<HostId>,
    /// The batons that this news acknowledges.
    to_acknowledge: BTreeMap<HostId, Vec<(Slot, u64)>>,
    /// How often a response has been too large: nodes may have any `max_message_size`.
    too_large: u32,
    /// By view: when the owners of unclaimed slots were told last.
    reminded: Option<Instant>,
}

impl Asking {
    /// Handles that the owners have changed: all rivals are asked, and all who wait are told.
    pub(super) fn start_over(&mut self) {
        self.again_at.clear();
        self.has_more();
    }

    /// Handles that this host may be able to release more.
    pub(super) fn has_more(&mut self) {
        self.to_tell.append(&mut self.askers);
    }

    pub(super) fn tell(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        self.to_tell.extend(hosts);
    }
}

pub(super) fn serve(node: &Cluster, number: u64, host: &Addr<Host>) -> [Result<Subscription, Stopped>; 2] {
    [
        node.serve_at::<Release>(number, host.clone().recipient()),
        node.serve_at::<HostNews>(number, host.clone().recipient()),
    ]
}

impl Host {
    /// The register's number, as far as this host knows it; 0 by view.
    fn number(&self) -> u64 {
        if let Source::Register(by_register) = &self.source { by_register.lease.number } else { 0 }
    }

    fn hear_of(&mut self, number: u64) {
        if let Source::Register(by_register) = &mut self.source {
            by_register.hear_of(number, clock::now());
        }
    }

    pub(super) fn ask_rivals(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        self.asking.again_at.retain(|_, at| now < *at);
        for (rival, waits) in self.slots.wanted() {
            if self.asking.under_way.contains(&rival) || self.asking.again_at.contains_key(&rival) {
                continue;
            }
            let Some(peer) = peer_of(node, &rival) else { continue };
            self.asking.under_way.insert(rival.clone());
            self.asking.again_at.insert(rival.clone(), now + TICK);
            let slots = waits.keys().copied().collect();
            let room = MAX_SLOT_STATES.unbounded_shr(self.asking.too_large);
            let request = Release { from: self.slots.me.clone(), number: self.number(), slots, room };
            let answered = async move { peer.ask(&request, WITHIN).await }.into_actor(self);
            ctx.spawn(
                answered.map(move |answer, host, ctx| host.rival_answered(&rival, &waits, answer, ctx)),
            );
        }
    }

    fn rival_answered(
        &mut self,
        rival: &HostId,
        waits: &BTreeMap<Slot, u64>,
        answer: Result<Releases, AskError>,
        ctx: &mut Context<Self>,
    ) {
        self.asking.under_way.remove(rival);
        match answer {
            Ok(Releases(released)) => {
                // It may have had no room for all.
                if !released.is_empty() {
                    self.asking.again_at.remove(rival);
                }
                for released in released {
                    let (slot, generation) = (released.slot, released.baton.generation);
                    if waits
                        .get(&slot)
                        .is_some_and(|wait| self.slots.released(rival, released, *wait, clock::now()))
                    {
                        self.asking.to_acknowledge.entry(rival.clone()).or_default().push((slot, generation));
                        self.asking.to_tell.insert(rival.clone());
                    }
                }
            }
            Err(AskError::Reply(_)) if self.asking.too_large < usize::BITS => {
                self.asking.too_large += 1;
                self.asking.again_at.remove(rival);
            }
            // Its node runs, and the host has ended, with all its actors.
            Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))) => {
                self.slots.forget_rivals(|other| other.tenure.host == *rival);
            }
            Err(error) => tracing::debug!(?rival, %error, "a host has not said which slots it has released"),
        }
        self.advance_soon(ctx);
    }

    /// Sends the hosts that wait word that they can ask again. By view that includes those that do not
    /// know that this host has had slots of theirs.
    pub(super) fn tell_askers(&mut self, node: &Cluster, now: Instant) {
        let mut unclaimed = BTreeMap::new();
        if matches!(self.source, Source::View(_))
            && self.asking.reminded.is_none_or(|last| now >= last + TICK)
        {
            unclaimed = self.slots.unclaimed();
            self.asking.reminded = (!unclaimed.is_empty()).then_some(now);
            self.asking.tell(unclaimed.keys().cloned());
        }
        for host in std::mem::take(&mut self.asking.to_tell).into_iter().filter(|host| *host != self.slots.me)
        {
            let unclaimed = unclaimed.remove(&host).unwrap_or_default();
            let acknowledged = self.asking.to_acknowledge.remove(&host).unwrap_or_default();
            let news =
                HostNews { from: self.slots.me.clone(), number: self.number(), unclaimed, acknowledged };
            // A host that misses it asks, or reads the register, a little later.
            let _ = peer_of(node, &host).map(|peer| peer.send(&news));
        }
    }
}

impl Handler<Release> for Host {
    type Result = Releases;

    fn handle(
        &mut self,
        Release { from, number, slots, room }: Release,
        ctx: &mut Context<Self>,
    ) -> Releases {
        let now = clock::now();
        self.hear_of(number);
        if let Some(leaving) = &mut self.leaving {
            leaving.heard = leaving.heard.min(now);
        }
        self.advance(ctx);
        // By an earlier number this host might open the slots yet.
        let (released, dropped) = if number <= self.number() {
            self.slots.release(&from, &slots, room, now)
        } else {
            (Vec::new(), 0)
        };
        if dropped > 0 {
            self.stats.dropped_states += dropped as u64;
            self.warn(
                "states of keyed actors were not handed over",
                &"max_message_size is too low for their slot",
            );
        }
        if released.len() < slots.len() && self.asking.askers.len() < MAX_ASKERS {
            self.asking.askers.insert(from);
        }
        Releases(released)
    }
}

impl Handler<HostNews> for Host {
    type Result = ();

    fn handle(
        &mut self,
        HostNews { from, number, unclaimed, acknowledged }: HostNews,
        ctx: &mut Context<Self>,
    ) {
        self.hear_of(number);
        if matches!(self.source, Source::View(_)) {
            self.slots.ask_for(&from, &unclaimed, clock::now());
        }
        self.slots.acknowledged(&from, &acknowledged);
        self.asking.again_at.remove(&from);
        self.advance_soon(ctx);
    }
}
