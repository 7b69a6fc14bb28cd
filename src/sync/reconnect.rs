//! Reconnects after a partition: its halves find each other again however long it lasted, because
//! each node keeps trying members that are dead.
//!
//! ```text
//!          every interval ± 50 %: a missing member                   answers, and is still missing
//! waiting ─────────────────────────────────────────► pinged ─────────────────────────────────────► states exchanged
//!                                                    (or dialled)     after a random moment
//! ```
//!
//! A ping comes first, since it costs little where packets vanish. Every fourth attempt goes over a
//! stream, for networks in which no datagram gets through. The node that answers has to be the
//! missing member, because its address may belong to another cluster by now. While a seed is
//! missing, another attempt in four goes to it, and to the node that its [`SeedIdentity`] names.
//!
//! Halves find each other in many places at once. So each node waits for a random time before it
//! exchanges states: mostly another node has been faster, and gossip has spread the result. That
//! keeps the number of exchanges the same for ten nodes and for a thousand.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::config::Config;
use crate::membership::{Member, MemberState, Name, View};

mod seeds;

pub use seeds::{MAX_SEEDS, SeedIdentity, Seeds};

old_names!(sync::reconnect);

/// Nodes that try one missing member within one interval. In a large cluster with few dead members
/// each node tries less often; otherwise a single dead host would get a packet from every node for
/// days.
const SEARCHERS: usize = 20;

/// One in so many attempts goes over a stream, and another one to a seed, if any is missing.
const EVERY: u32 = 4;

/// Most recently dead members that are tried before the others, in a random order.
const LATEST: usize = 16;

/// The longest pause before an exchange, for each member of the cluster: other nodes reconnect at
/// the same time.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(10);

/// The target of a reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconnectTarget {
    /// The dead member of that name.
    Member(Name),
    /// The node at a seed's address: see [`SeedIdentity`].
    Seed,
}

/// The method of a reconnect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconnectMethod {
    /// A ping, and an exchange of states once it is answered.
    Ping,
    /// A stream alone.
    Dial,
}

/// One attempt to reconnect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReconnectAttempt {
    /// The target.
    pub whom: ReconnectTarget,
    /// Its address.
    pub addr: SocketAddr,
    /// The method.
    pub way: ReconnectMethod,
    /// The pause before the exchange of states, if the target is still missing then.
    pub pause: Duration,
}

impl ReconnectAttempt {
    /// Whether the attempt has become unnecessary.
    pub fn is_over(&self, view: &View) -> bool {
        let back = match &self.whom {
            ReconnectTarget::Member(name) => {
                view.is_on_probation(name)
                    || view.get(name).is_none_or(|member| member.state != MemberState::Dead)
            }
            ReconnectTarget::Seed => view.alive().any(|member| member.addr == self.addr),
        };
        back || view.local().state.is_gone()
    }
}

/// The reconnects of one node.
#[derive(Debug)]
pub struct Reconnect {
    interval: Duration,
    next: Option<Instant>,
    attempts: u32,
    /// The most recently dead members. Some of them may be back, here and in `rest`.
    latest: Vec<Name>,
    /// All members that were dead when the list was filled, the next one last.
    rest: Vec<Name>,
    /// Members that were found at seeds.
    at_seeds: Vec<Name>,
}

impl Reconnect {
    /// Reconnects whose first attempt comes after an interval, give or take a half.
    pub fn new(config: &Config, now: Instant, rng: &mut impl Rng) -> Self {
        let interval = config.heal_interval;
        let attempts = rng.random_range(0..EVERY);
        let mut heal = Self {
            interval,
            next: None,
            attempts,
            latest: Vec::new(),
            rest: Vec::new(),
            at_seeds: Vec::new(),
        };
        heal.schedule(now, rng);
        heal
    }

    /// When [`Reconnect::on_time`] has something to do; `None` if the interval is zero.
    pub fn due(&self) -> Option<Instant> {
        self.next
    }

    /// Notes that a member has died. It is among the next to be tried, so that a short fault is
    /// repaired early.
    pub fn died(&mut self, name: Name, rng: &mut impl Rng) {
        if self.interval.is_zero() {
            return;
        }
        if self.latest.len() == LATEST {
            self.latest.swap_remove(rng.random_range(0..LATEST));
        }
        self.latest.push(name);
    }

    /// Waits for another interval because the last attempt still runs. The next target keeps its turn.
    pub fn wait(&mut self, now: Instant, rng: &mut impl Rng) {
        self.schedule(now, rng);
    }

    /// The attempt that is due, if any target is missing. `seeds` gives the seeds that are known.
    pub fn on_time(
        &mut self,
        view: &View,
        seeds: impl FnOnce() -> Seeds,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Option<ReconnectAttempt> {
        if self.next.is_none_or(|next| now < next) {
            return None;
        }
        self.schedule(now, rng);
        if view.local().state.is_gone() {
            return None;
        }
        // Members on probation have been found.
        let dead = view.count(MemberState::Dead) - view.on_probation().len();
        let seeds = seeds().missing(view, &mut self.at_seeds);
        let missing = dead + seeds.len();
        let present = view.alive_count().max(1);
        if missing == 0 || rng.random_range(0..present) >= SEARCHERS.saturating_mul(missing) {
            return None;
        }
        self.attempts = self.attempts.wrapping_add(1);
        let (other, seed) = (self.attempts.is_multiple_of(EVERY), self.attempts % EVERY == EVERY / 2);
        let pause = PAUSE_PER_MEMBER
            .saturating_mul(u32::try_from(present).unwrap_or(u32::MAX))
            .min(self.interval)
            .mul_f64(rng.random::<f64>());
        if !seeds.is_empty() && (dead == 0 || seed) {
            // A node that was never a member here can be found only by its seed, and a dead member
            // is tried by name as well.
            let heard_of = |addr: &SocketAddr| view.all().any(|member| member.addr == *addr);
            let strange: Vec<_> = seeds.iter().copied().filter(|addr| !heard_of(addr)).collect();
            let seeds = if strange.is_empty() || rng.random_range(0..EVERY) == 0 { seeds } else { strange };
            let addr = seeds[rng.random_range(0..seeds.len())];
            let (whom, way) = (ReconnectTarget::Seed, ReconnectMethod::Dial);
            return Some(ReconnectAttempt { whom, addr, way, pause });
        }
        let (name, addr) = self.next_dead(view, rng)?;
        let way = if other { ReconnectMethod::Dial } else { ReconnectMethod::Ping };
        Some(ReconnectAttempt { whom: ReconnectTarget::Member(name), addr, way, pause })
    }

    /// The next dead member: every other time one of the most recently dead, and otherwise each
    /// dead member in turn, in a random order. So none is left out, however many there are, and
    /// even if members die all the time.
    fn next_dead(&mut self, view: &View, rng: &mut impl Rng) -> Option<(Name, SocketAddr)> {
        let is_missing =
            |member: &&Arc<Member>| member.state == MemberState::Dead && !view.is_on_probation(member.name());
        let dead = |name: &Name| view.get(name).filter(is_missing);
        while self.attempts.is_multiple_of(2) && !self.latest.is_empty() {
            let name = self.latest.swap_remove(rng.random_range(0..self.latest.len()));
            if let Some(member) = dead(&name) {
                return Some((name, member.addr));
            }
        }
        for _ in 0..2 {
            while let Some(name) = self.rest.pop() {
                if let Some(member) = dead(&name) {
                    return Some((name, member.addr));
                }
            }
            let all = view.all().filter(is_missing);
            self.rest = all.map(|member| member.id.shared_name().clone()).collect();
            self.rest.shuffle(rng);
        }
        None
    }

    fn schedule(&mut self, now: Instant, rng: &mut impl Rng) {
        let pause = self.interval.mul_f64(rng.random_range(0.5..1.5));
        self.next = (!self.interval.is_zero()).then(|| now + pause);
    }
}

#[cfg(test)]
mod tests;
