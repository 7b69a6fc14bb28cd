//! Reconnection after a partition. Each node keeps retrying dead members, so the two sides find each other
//! again even after a long partition.
//!
//! ```text
//!          every interval ± 50 %: pick a missing member              responds, and is still missing
//! waiting ─────────────────────────────────────────► pinged ─────────────────────────────────────► push/pull
//!                                                    (or dialled)     after a random delay
//! ```
//!
//! An attempt normally starts with a ping, which is cheap if packets are being dropped. Every fourth attempt
//! uses a stream instead, for networks that block UDP. The missing member's address may have been reassigned
//! to another cluster, so the responder must be that member. While a seed is missing, another quarter of the
//! attempts go to that seed. The seed's [`SeedIdentity`] determines which node is expected there.
//!
//! When a partition heals, many nodes notice at the same time. Each node therefore waits for a random delay
//! before its push/pull. Usually another node is faster and gossip spreads the result, so the number of
//! exchanges does not grow with the cluster size.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};

use crate::config::Config;
use crate::membership::{Member, MemberState, Name, View};

mod seeds;

pub use seeds::{MAX_SEEDS, SeedIdentity, Seeds};

/// Target number of nodes that try to reconnect to any one missing member in each interval. In a large
/// cluster with few dead members, each node skips most intervals to meet this target. Otherwise, every node
/// would keep sending packets to a single dead host for days.
const NODES_PER_TARGET: usize = 20;

/// Number of reconnection attempts in one cycle. One attempt in each cycle opens a stream instead of sending
/// a ping. If a seed address has no known live member, another attempt in each cycle contacts that address.
const ATTEMPT_CYCLE: u32 = 4;

/// The position in the cycle of the attempt that opens a stream.
const DIAL_TURN: u32 = 0;

/// The position in the cycle of the attempt that contacts a missing seed.
const SEED_TURN: u32 = ATTEMPT_CYCLE / 2;

/// One seed attempt in this many chooses among all missing seeds, and not only those that were never members.
const ALL_SEEDS_ONE_IN: u32 = 4;

/// Maximum number of recently failed members that get priority for reconnection attempts. They are contacted
/// in random order.
const MAX_RECENT_DEATHS: usize = 16;

/// Scales the random delay between a successful reconnection attempt and its push/pull. The maximum delay is
/// this duration multiplied by the number of live members, capped at `heal_interval`. The delay keeps nodes
/// from all starting a push/pull at once when a partition heals.
const DELAY_PER_MEMBER: Duration = Duration::from_millis(10);

/// The target of a reconnect attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReconnectTarget {
    /// The dead member with this name.
    Member(Name),
    /// The node at a seed address. See [`SeedIdentity`].
    Seed,
}

/// How a reconnect attempt contacts its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReconnectMethod {
    /// Send a ping, and start a push/pull if the ping is acknowledged.
    Ping,
    /// Open a stream without pinging first.
    Dial,
}

/// One attempt to reconnect to a dead member or missing seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReconnectAttempt {
    /// The member or seed to contact.
    pub whom: ReconnectTarget,
    /// The target's address.
    pub addr: SocketAddr,
    /// How to contact the target.
    pub way: ReconnectMethod,
    /// How long to wait after reaching the target before starting a push/pull with it. The push/pull is
    /// skipped if the target has rejoined the cluster by then.
    pub pause: Duration,
}

impl ReconnectAttempt {
    /// Returns `true` if this reconnection attempt can be cancelled. That is the case once the target has
    /// stopped being missing from the cluster. It is also the case once the local node has left.
    pub fn is_over(&self, view: &View) -> bool {
        let is_no_longer_missing = match &self.whom {
            ReconnectTarget::Member(name) => {
                view.is_on_probation(name)
                    || view.get(name).is_none_or(|member| member.state != MemberState::Dead)
            }
            ReconnectTarget::Seed => view.alive().any(|member| member.addr == self.addr),
        };
        is_no_longer_missing || view.local().state.is_gone()
    }
}

/// Schedules a node's reconnect attempts.
#[derive(Debug)]
pub struct Reconnect {
    interval: Duration,
    /// The time of the next attempt, or `None` if reconnection is disabled.
    next: Option<Instant>,
    /// Counts the attempts from a random start. It determines the position in the [cycle](ATTEMPT_CYCLE).
    attempts: u32,
    /// The members that were most recently declared dead. This list and `pass` may include members that have
    /// since returned.
    recent_deaths: Vec<Name>,
    /// The dead members that remain to be contacted in the current pass over all dead members. The list is
    /// built at the start of the pass, and members are taken from its end.
    pass: Vec<Name>,
    /// The members that were last found at seed addresses, cached to avoid scanning the member table.
    at_seeds: Vec<Name>,
}

impl Reconnect {
    /// Creates a schedule whose first attempt is due after one `heal_interval`, ± 50 %.
    pub fn new(config: &Config, now: Instant, rng: &mut impl Rng) -> Self {
        let mut reconnect = Self {
            interval: config.heal_interval,
            next: None,
            attempts: rng.random_range(0..ATTEMPT_CYCLE),
            recent_deaths: Vec::new(),
            pass: Vec::new(),
            at_seeds: Vec::new(),
        };
        reconnect.schedule(now, rng);
        reconnect
    }

    /// Returns the time at which [`Reconnect::on_time`] should next be called, or `None` if `heal_interval`
    /// is zero.
    pub fn due(&self) -> Option<Instant> {
        self.next
    }

    /// Records that a member was declared dead. The member gets priority for reconnection attempts, so that
    /// the cluster recovers quickly from a short outage.
    pub fn died(&mut self, name: Name, rng: &mut impl Rng) {
        if self.interval.is_zero() {
            return;
        }

        if self.recent_deaths.len() == MAX_RECENT_DEATHS {
            let evicted_index = rng.random_range(0..MAX_RECENT_DEATHS);
            self.recent_deaths.swap_remove(evicted_index);
        }
        self.recent_deaths.push(name);
    }

    /// Postpones the next reconnection attempt by one interval, without skipping any target. Call this while
    /// the previous attempt is still in progress.
    pub fn wait(&mut self, now: Instant, rng: &mut impl Rng) {
        self.schedule(now, rng);
    }

    /// Returns the reconnection attempt to make now. `seeds` supplies the known seeds.
    ///
    /// Returns `None` if no attempt is due yet, if all members and seeds are present, or if this node has
    /// left. In a large cluster, this node also skips most attempts at random.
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

        let missing_members = count_missing(view);
        let missing_seeds = seeds().missing(view, &mut self.at_seeds);
        let target_count = missing_members + missing_seeds.len();
        if target_count == 0 {
            return None;
        }

        let live_count = view.alive_count().max(1);
        if !draw_participation(target_count, live_count, rng) {
            return None;
        }

        self.attempts = self.attempts.wrapping_add(1);
        let turn = self.attempts % ATTEMPT_CYCLE;
        let pause = self.push_pull_delay(live_count, rng);

        // Seeds get one turn in each cycle, or every turn if no member is missing.
        let is_seed_turn = turn == SEED_TURN || missing_members == 0;
        if is_seed_turn && !missing_seeds.is_empty() {
            let addr = choose_seed(&missing_seeds, view, rng);
            return Some(ReconnectAttempt {
                whom: ReconnectTarget::Seed,
                addr,
                way: ReconnectMethod::Dial,
                pause,
            });
        }

        let (name, addr) = self.choose_member(view, rng)?;
        let method = if turn == DIAL_TURN { ReconnectMethod::Dial } else { ReconnectMethod::Ping };
        Some(ReconnectAttempt { whom: ReconnectTarget::Member(name), addr, way: method, pause })
    }

    /// Draws the delay between reaching a target and starting a push/pull with it.
    fn push_pull_delay(&self, live_count: usize, rng: &mut impl Rng) -> Duration {
        let live_count = u32::try_from(live_count).unwrap_or(u32::MAX);
        let max_delay = DELAY_PER_MEMBER.saturating_mul(live_count).min(self.interval);
        max_delay.mul_f64(rng.random::<f64>())
    }

    /// Returns the dead member that the next reconnection attempt should contact.
    ///
    /// Attempts alternate between two lists: the members that died recently, and all dead members in shuffled
    /// order. Every dead member is therefore tried eventually, even if new deaths keep occurring.
    fn choose_member(&mut self, view: &View, rng: &mut impl Rng) -> Option<(Name, SocketAddr)> {
        let prefers_recent_death = self.attempts.is_multiple_of(2);
        if prefers_recent_death && let Some(target) = self.take_recent_death(view, rng) {
            return Some(target);
        }
        if let Some(target) = self.continue_pass(view) {
            return Some(target);
        }

        self.start_pass(view, rng);
        self.continue_pass(view)
    }

    /// Takes a random member that died recently and is still missing.
    fn take_recent_death(&mut self, view: &View, rng: &mut impl Rng) -> Option<(Name, SocketAddr)> {
        while !self.recent_deaths.is_empty() {
            let index = rng.random_range(0..self.recent_deaths.len());
            let name = self.recent_deaths.swap_remove(index);
            if let Some(addr) = addr_if_missing(&name, view) {
                return Some((name, addr));
            }
        }
        None
    }

    /// Starts a pass over all missing members, in random order.
    fn start_pass(&mut self, view: &View, rng: &mut impl Rng) {
        let missing = view.all().filter(|member| is_missing(member, view));
        self.pass = missing.map(|member| member.id.shared_name().clone()).collect();
        self.pass.shuffle(rng);
    }

    /// Takes the next member of the current pass that is still missing.
    fn continue_pass(&mut self, view: &View) -> Option<(Name, SocketAddr)> {
        while let Some(name) = self.pass.pop() {
            if let Some(addr) = addr_if_missing(&name, view) {
                return Some((name, addr));
            }
        }
        None
    }

    fn schedule(&mut self, now: Instant, rng: &mut impl Rng) {
        let jitter_factor = rng.random_range(0.5..1.5);
        let delay = self.interval.mul_f64(jitter_factor);
        self.next = if self.interval.is_zero() { None } else { Some(now + delay) };
    }
}

/// Decides at random whether this node makes an attempt in the current interval. The probability is
/// `NODES_PER_TARGET * target_count / live_count`, so that about `NODES_PER_TARGET` live nodes try each
/// target.
fn draw_participation(target_count: usize, live_count: usize, rng: &mut impl Rng) -> bool {
    rng.random_range(0..live_count) < NODES_PER_TARGET.saturating_mul(target_count)
}

/// Picks one of `missing_seeds`, which must not be empty.
///
/// Most attempts go to the seeds that were never members. Only a seed attempt can find them, whereas dead
/// members are also tried by name.
fn choose_seed(missing_seeds: &[SocketAddr], view: &View, rng: &mut impl Rng) -> SocketAddr {
    let has_member = |addr: &SocketAddr| view.all().any(|member| member.addr == *addr);
    let unknown_seeds: Vec<_> = missing_seeds.iter().copied().filter(|addr| !has_member(addr)).collect();

    let considers_all_seeds = unknown_seeds.is_empty() || rng.random_range(0..ALL_SEEDS_ONE_IN) == 0;
    let candidates = if considers_all_seeds { missing_seeds } else { &unknown_seeds };
    let index = rng.random_range(0..candidates.len());
    candidates[index]
}

/// Returns `true` if this node should try to reconnect to `member`. That applies to dead members, with two
/// exceptions:
///
/// - A member on probation (flap damping) is reachable.
/// - A restored member is known only from before this node's restart. A node that has left must not rejoin
///   through such a member.
fn is_missing(member: &Member, view: &View) -> bool {
    member.state == MemberState::Dead
        && !view.is_on_probation(member.name())
        && !view.restored().contains(member.name())
}

/// Returns the number of members that satisfy [`is_missing`], without a scan. Members on probation and
/// restored members are all listed as dead.
fn count_missing(view: &View) -> usize {
    view.count(MemberState::Dead) - view.on_probation().len() - view.restored().len()
}

fn addr_if_missing(name: &Name, view: &View) -> Option<SocketAddr> {
    let member = view.get(name)?;
    is_missing(member, view).then_some(member.addr)
}

#[cfg(test)]
mod tests;
