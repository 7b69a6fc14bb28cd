//! A host that takes its slots from the register: it reads it, and proposes in its turn.

use std::panic::AssertUnwindSafe;
use std::time::Instant;

use actix::prelude::*;
use actix_memberlist::{Cluster, MemberState, View};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use tokio::time::timeout;

use super::{Host, Source};
use crate::keyed::activation::{Permit, panic_text};
use crate::keyed::clock;
use crate::keyed::hosts::Hosting;
use crate::keyed::key::Term;
use crate::keyed::lease::{Asked, Lease, Outlook, Verdict};
use crate::keyed::placement::{HostId, Offer, Placement};
use crate::keyed::row::{Answered, Numbering, Row};

/// The state of a host that follows a register.
pub(super) struct ByRegister {
    pub(super) lease: Lease,
    row: Row,
    next_read: Instant,
    /// The highest number that other hosts have spoken of.
    heard: u64,
    is_proposing: bool,
    /// Whether the last proposal has failed, and the register has not been read since.
    is_behind: bool,
    /// The actors that were started under the present number.
    starts: u64,
    /// Why there is no lease, if there is none.
    pub(super) trouble: String,
}

impl ByRegister {
    pub(super) fn new(numbering: Numbering, hosting: Hosting, name: &str, now: Instant) -> Self {
        Self {
            lease: Lease::new(numbering.lease, now),
            row: Row::new(numbering.register, hosting, name),
            next_read: now,
            heard: 0,
            is_proposing: false,
            is_behind: false,
            starts: 0,
            trouble: "the register has not answered yet".into(),
        }
    }

    pub(super) fn read_at(&mut self, at: Instant) {
        self.next_read = self.next_read.min(at);
    }

    /// Has the register read at once if another host knows a later number.
    pub(super) fn hear_of(&mut self, number: u64, now: Instant) {
        if number > self.heard.max(self.lease.number) {
            self.heard = number;
            self.read_at(now);
        }
    }

    /// Whether others may wait for this host by the register, and it can tell them not to.
    pub(super) fn may_be_awaited(&self, me: &HostId) -> bool {
        self.lease.end.is_some() && self.lease.placement.waits_for(me)
    }

    /// The term of the next actor.
    pub(super) fn next_term(&mut self) -> Option<Term> {
        self.starts += 1;
        Term::new(self.lease.number, self.starts)
    }
}

/// What a node sees of the listed hosts. One whose node has left, or is there as another instance, is
/// on no other side of a partition.
fn outlook<'a>(view: &View, placement: &Placement, offers: &'a [Offer], is_in_touch: bool) -> Outlook<'a> {
    let (mut out_of_sight, mut is_abandoned) = (0, true);
    for node in placement.listed().map(|offer| offer.host.node()) {
        match view.get(node.name()).map(|member| (member.state, member.id == node)) {
            Some((MemberState::Left, _) | (MemberState::Alive, false)) => {}
            Some((MemberState::Alive, true)) => is_abandoned = false,
            _ => (out_of_sight, is_abandoned) = (out_of_sight + 1, false),
        }
    }
    Outlook { offers, out_of_sight, is_abandoned, is_in_touch, is_alone: view.alive_count() == 1 }
}

impl Host {
    /// Ends a lease that is over, opens the slots that nobody else can have, and calls the register if
    /// that is due.
    pub(super) fn follow_register(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        self.expire_lease(now, ctx);
        let Source::Register(by_register) = &mut self.source else { return };
        let (lease, has_lease) = (by_register.lease.length, by_register.lease.end.is_some());
        let oldest = by_register.lease.oldest(now);
        let placement = &by_register.lease.placement;
        self.slots
            .forget_rivals(|rival| rival.tenure.until <= oldest || placement.is_released(&rival.tenure));
        self.slots.open_ready(true, now);
        let read = (by_register.next_read <= now).then(|| {
            // Until one is answered, reads follow each other closely.
            by_register.next_read = now + lease / if has_lease { 10 } else { 5 };
            by_register.row.read()
        });
        let next = by_register.lease.next_change().into_iter().fold(by_register.next_read, Instant::min);
        self.advance_at(next.min(now + lease / 20), ctx);
        if let Some(read) = read {
            self.call(read, false, ctx);
        }
        self.set_offer(has_lease.then_some(lease));
        if has_lease {
            self.propose(node, now, ctx);
        }
    }

    fn expire_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Source::Register(by_register) = &mut self.source else { return };
        if by_register.lease.expire(now) {
            self.lose_lease(now, ctx);
        }
    }

    fn lose_lease(&mut self, now: Instant, ctx: &mut Context<Self>) {
        let Source::Register(by_register) = &self.source else { return };
        let trouble = by_register.trouble.clone();
        self.stats.lost_leases += 1;
        self.warn("this node has lost its lease, and stops its numbered actors", &trouble);
        self.slots.lose_all(now);
        self.take_steps(ctx);
        self.set_lease_end(None);
    }

    fn set_lease_end(&self, end: Option<Instant>) {
        if let Permit::Lease(permit) = &*self.permit {
            permit.set(end);
        }
    }

    fn propose(&mut self, node: &Cluster, now: Instant, ctx: &mut Context<Self>) {
        let Source::Register(by_register) = &mut self.source else { return };
        if by_register.is_proposing || by_register.is_behind {
            return;
        }
        let (me, offers, lease) = (&self.slots.me, &self.hosts.offers, &mut by_register.lease);
        let proposal = match &self.leaving {
            Some(leaving) => lease.resignation(me, offers, leaving.is_drained(now), now),
            None => {
                let is_in_touch = node.is_in_touch() && *self.inner.complete.borrow();
                let outlook = outlook(&node.view(), &lease.placement, offers, is_in_touch);
                lease.proposal(me, &outlook, now)
            }
        };
        if let Some(placement) = proposal {
            by_register.is_proposing = true;
            let call = by_register.row.propose(by_register.lease.number, placement);
            self.call(call, true, ctx);
        }
    }

    fn call(&mut self, call: LocalBoxFuture<'static, Answered>, is_proposal: bool, ctx: &mut Context<Self>) {
        let Source::Register(ByRegister { lease, .. }) = &self.source else { return };
        let (asked, limit) = (lease.ask(clock::now()), lease.length);
        let answered = async move {
            match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
                Ok(answered) => answered.unwrap_or_else(|panic| Err(panic_text(panic))),
                Err(_) => Err(format!("the register has not answered within {limit:?}")),
            }
        };
        ctx.spawn(answered.into_actor(self).map(move |answered, host, ctx| {
            host.answered(asked, answered, is_proposal, ctx);
            host.advance(ctx);
        }));
    }

    fn answered(&mut self, asked: Asked, answered: Answered, is_proposal: bool, ctx: &mut Context<Self>) {
        let now = clock::now();
        self.expire_lease(now, ctx);
        let Source::Register(by_register) = &mut self.source else { return };
        if is_proposal {
            (by_register.is_proposing, by_register.is_behind) = (false, true);
        }
        let (number, placement) = match answered {
            Ok(Some(found)) => found,
            Ok(None) => return by_register.read_at(now),
            Err(why) => {
                by_register.trouble.clone_from(&why);
                self.stats.register_errors += 1;
                return self.warn("the register has failed", &why);
            }
        };
        let lease = &mut by_register.lease;
        let (known, had_lease) = (lease.number, lease.end.is_some());
        let has_changed = !placement.has_hosts_of(&lease.placement);
        match lease.answered(asked, number, placement, now) {
            Verdict::Late => {}
            Verdict::WentBack => {
                by_register.trouble =
                    format!("the register has lost writes: it has number {number}, and had {known}");
                self.stats.register_errors += 1;
                let trouble = by_register.trouble.clone();
                self.warn("the register cannot be used until its number is raised", &trouble);
                if had_lease {
                    self.lose_lease(now, ctx);
                }
            }
            Verdict::Granted => {
                let end = lease.end;
                by_register.next_read = end.map_or(now, |end| end - lease.length * 2 / 3);
                // A read that was under way when another host spoke may have missed its number.
                if by_register.heard > number && std::mem::take(&mut by_register.heard) > 0 {
                    by_register.next_read = now;
                }
                by_register.is_behind = false;
                by_register.starts *= u64::from(number == known);
                by_register.trouble = "the register has not answered in time".into();
                if has_changed {
                    self.slots.apply(number, &lease.placement, false, now);
                } else {
                    self.slots.renew(number, &lease.placement, now);
                }
                // Actors of slots that have moved stop under the old lease.
                self.take_steps(ctx);
                self.set_lease_end(end);
                if has_changed {
                    self.asking.start_over();
                    if is_proposal {
                        self.asking.tell(self.hosts.all.iter().cloned());
                    }
                } else if number > known {
                    self.asking.has_more();
                }
            }
        }
    }
}
