//! Draws the cluster, the workload and the faults of a seed.

use std::time::Duration;

use memberlist_tests::campaign::{Rng, Script, pick};
use memberlist_tests::{ms, secs};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::cart::{Action, StartFailure};
use super::release::{Release, StateType};

/// A lifetime that no run reaches.
pub const LONG_LIFETIME: Duration = secs(86_400);

/// A grace period that is long enough for every handler and every handoff.
pub const FULL_GRACE: Duration = secs(30);

pub const MACHINES: usize = 3;

#[derive(Clone, Debug)]
pub struct Plan {
    pub replicas: usize,
    /// The lease duration, or `None` for best-effort placement.
    pub lease: Option<Duration>,
    pub has_machines: bool,
    pub has_wan_preset: bool,
    pub has_graceful_shutdown: bool,
    /// The time after which a replica that was told to stop is killed.
    pub grace: Duration,
    pub resumes_after_move: bool,
    /// Whether the releases set no lifetime, so that the states never expire.
    pub has_default_lifetime: bool,
    pub has_strict_check: bool,
    /// Whether the lifetime is set with `keep_for` instead of `idle`.
    pub has_keep_for: bool,
    pub lifetime: Duration,
    /// An idle timeout beside `keep_for`, which stops only the actors.
    pub idle: Option<Duration>,
    pub backup_interval: Option<Duration>,
    /// The number of carts that are changed. Clients also read further keys.
    pub carts: usize,
    /// The size of one cart in 64, in bytes.
    pub padding: usize,
    pub has_hash_maps: bool,
    /// The actions of the clients, with their weights.
    pub actions: Vec<(Action, u32)>,
    /// Maximum time between two requests.
    pub request_interval: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// Nothing fails, but half of the carts get no requests.
    Quiet,
    /// Replaces a quarter of the replicas at a time.
    Rollout {
        release: Release,
        starts_first: bool,
    },
    /// Runs one replica of another release for some time.
    Canary(Release, Duration),
    /// No actor can start while a replica is replaced.
    FailingStarts(StartFailure),
    /// Half of the replicas leave together.
    ScaleDown {
        round_trip: Duration,
    },
    /// All replicas leave, one after the other.
    StopAll,
    /// If `is_silent`, the peers get no connection resets.
    Crash {
        victims: Victims,
        is_silent: bool,
    },
    CrashThenLeave {
        delay: Duration,
        is_silent: bool,
    },
    /// Two replicas start together after a crash, as in a rollout.
    CrashThenSurge {
        delay: Duration,
        is_silent: bool,
    },
    Pause(Victims, Duration),
    Block(Duration),
    /// If `is_read_only`, the clients of the victims change nothing.
    Partition {
        victims: Victims,
        time: Duration,
        is_read_only: bool,
    },
    /// One replica has this round trip to its peers.
    Slow(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Victims {
    One,
    Half,
    Machine,
}

fn pick_weighted<T: Copy>(rng: &mut Rng, values: &[(T, u32)]) -> T {
    values.choose_weighted(rng, |(_, weight)| *weight).unwrap().0
}

/// Conditions on the plan and its first fault. Consecutive seeds take them in turn, because a few independent draws
/// would leave some of them out.
const SUBJECTS: [fn(&Plan, Fault) -> bool; 12] = [
    |_, fault| matches!(fault, Fault::Rollout { .. }),
    |plan, fault| plan.leaves_before_failover(fault),
    |plan, fault| plan.outdates_timers(fault),
    |_, fault| matches!(fault, Fault::Partition { .. }),
    |_, fault| matches!(fault, Fault::Crash { .. }),
    |_, fault| matches!(fault, Fault::Canary(..)),
    |_, fault| matches!(fault, Fault::Slow(_)),
    |_, fault| matches!(fault, Fault::CrashThenLeave { .. } | Fault::CrashThenSurge { .. }),
    |_, fault| matches!(fault, Fault::Pause(..) | Fault::Block(_)),
    |_, fault| matches!(fault, Fault::FailingStarts(_) | Fault::ScaleDown { .. }),
    |_, fault| matches!(fault, Fault::Quiet | Fault::StopAll),
    |_, _| true,
];

/// Each step is the fault of one episode.
pub fn draw(seed: u64) -> Script<Plan, Fault> {
    // The cluster's own generator starts from `seed`.
    let mut rng = Rng::seed_from_u64(!seed);
    let is_on_subject = SUBJECTS[seed as usize % SUBJECTS.len()];
    let (mut plan, first_fault) = loop {
        let plan = Plan::draw(&mut rng);
        let fault = plan.draw_fault(&mut rng);
        if is_on_subject(&plan, fault) {
            break (plan, fault);
        }
    };

    let episodes = if plan.replicas > 4 { 1 } else { pick_weighted(&mut rng, &[(1, 17), (2, 2), (3, 1)]) };
    let mut steps = vec![first_fault];
    steps.extend((1..episodes).map(|_| plan.draw_fault(&mut rng)));
    plan.has_wan_preset = matches!(steps[..], [Fault::Slow(_)]) && rng.random();
    Script { seed, plan, steps, rng }
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        // Large clusters and long waits are rare, because they take most of the CPU time.
        let sizes: &[usize] =
            if rng.random_ratio(1, 12) { &[5, 6, 6, 6, 8, 12] } else { &[2, 2, 3, 3, 3, 4] };
        // Half of the plans set no option.
        let has_options = rng.random();
        let mut plan = Self {
            replicas: pick(rng, sizes),
            lease: rng.random_ratio(2, 5).then(|| secs(pick(rng, &[5, 5, 15, 60]))),
            has_machines: rng.random_ratio(1, 3),
            has_wan_preset: false,
            has_graceful_shutdown: rng.random(),
            grace: pick(rng, &[ms(300), secs(3), FULL_GRACE, FULL_GRACE, FULL_GRACE]),
            resumes_after_move: has_options && rng.random_ratio(1, 3),
            has_default_lifetime: !has_options,
            has_strict_check: has_options && rng.random(),
            has_keep_for: has_options && rng.random_ratio(2, 3),
            lifetime: if has_options && rng.random_ratio(2, 5) { secs(40) } else { LONG_LIFETIME },
            idle: None,
            backup_interval: (has_options && rng.random_ratio(1, 3))
                .then(|| ms(pick(rng, &[200, 5000, 60_000]))),
            carts: pick(rng, &[8, 40, 40, 120]),
            padding: pick_weighted(rng, &[(0, 12), (2000, 6), (20_000, 5), (300_000, 1)]),
            has_hash_maps: rng.random(),
            actions: Vec::new(),
            request_interval: ms(pick(rng, &[200, 500, 1000])),
        };

        plan.idle = (plan.has_keep_for && rng.random()).then_some(secs(2));
        plan.actions = plan.draw_actions(rng);
        plan
    }

    fn draw_actions(&self, rng: &mut Rng) -> Vec<(Action, u32)> {
        let mut actions = vec![
            (Action::Add, pick(rng, &[0, 20, 100, 100])),
            (Action::AddAfter(ms(pick(rng, &[20, 400, 2500]))), pick(rng, &[0, 50])),
            (Action::Read, pick(rng, &[10, 100, 300])),
            (Action::Close, pick(rng, &[0, 0, 15])),
            (Action::Delete, pick(rng, &[0, 0, 15])),
            (Action::Panic, pick(rng, &[0, 0, 0, 5])),
            (Action::Overgrow, pick_weighted(rng, &[(0, 9), (1, 1)])),
        ];
        if self.has_keep_for {
            actions.push((Action::AddAndStop, pick(rng, &[0, 30])));
            actions.push((Action::StopFromTimer, pick(rng, &[0, 0, 15])));
        }
        actions.push((Action::AddShared(ms(pick(rng, &[20, 400, 2500]))), pick(rng, &[0, 50])));
        if rng.random() {
            // A moving actor must stop within its lease.
            let time = if self.lease == Some(secs(5)) { secs(2) } else { secs(8) };
            actions.extend([(Action::Poll(time), 100), (Action::Post, 60)]);
        }
        if rng.random() {
            actions.extend([(Action::Remind(secs(pick(rng, &[2, 12]))), 60), (Action::Cancel, 40)]);
        }
        actions.retain(|(_, weight)| *weight > 0);
        actions
    }

    fn draw_fault(&self, rng: &mut Rng) -> Fault {
        use StateType::{Extended, Original, Renamed, Unreadable};

        let longest = pick(rng, &[1000, 8000, 25_000, 25_000, 25_000, 40_000, 100_000]);
        let time = ms(rng.random_range(longest / 3..longest));
        let victims = pick(rng, &[Victims::One, Victims::Half]);
        let is_silent = rng.random();

        match rng.random_range(0..20) {
            0 => Fault::Quiet,
            1..4 => {
                let state_type = pick(rng, &[Original, Extended]);
                let release = Release { state_type, lifetime: self.lifetime * pick(rng, &[1, 2]) };
                Fault::Rollout { release, starts_first: rng.random() }
            }
            4..6 => {
                // With `back_up_every`, there may be no saved state yet for the canary to sample.
                let unreadable = if self.backup_interval.is_some() { Original } else { Unreadable };
                let state_type = pick(rng, &[Original, Extended, Renamed, unreadable]);
                let lifetime = pick(rng, &[secs(2), self.lifetime]);
                Fault::Canary(Release { state_type, lifetime }, time.min(secs(15)))
            }
            6 => Fault::FailingStarts(pick(
                rng,
                &[StartFailure::Error, StartFailure::Stop, StartFailure::Panic],
            )),
            7 => Fault::ScaleDown { round_trip: ms(pick(rng, &[2, 200, 800])) },
            8 => Fault::StopAll,
            9..11 if self.has_machines => Fault::Crash { victims: Victims::Machine, is_silent },
            9..11 => Fault::Crash { victims, is_silent },
            11..13 if self.replicas > 2 => {
                Fault::CrashThenLeave { delay: time / pick(rng, &[2, 20]), is_silent }
            }
            13 => Fault::Block(time),
            14 => Fault::Pause(victims, time),
            15..17 => Fault::Slow(ms(pick(rng, &[200, 450, 550, 800, 1200, 2000]))),
            17 => Fault::CrashThenSurge { delay: time / 20, is_silent },
            _ => Fault::Partition { victims, time, is_read_only: rng.random() },
        }
    }

    /// Returns whether a replica leaves while it has the only copies of a crashed replica's carts.
    fn leaves_before_failover(&self, fault: Fault) -> bool {
        let Fault::CrashThenLeave { delay, is_silent } = fault else { return false };
        delay < secs(2) && (is_silent || self.lease.is_some())
    }

    /// Returns whether keys fail over while their actors survive with timers, which the next actors may cancel.
    fn outdates_timers(&self, fault: Fault) -> bool {
        let Fault::Pause(Victims::One, time) = fault else { return false };
        let has_timers = self.actions.iter().any(|(action, _)| *action == Action::Cancel);
        let has_many_requests = self.request_interval < secs(1);
        has_timers
            && has_many_requests
            && self.replicas > 2
            && time > secs(20) + self.lease.unwrap_or_default()
    }

    /// Returns the number of keys, including those that are only read.
    pub fn keys(&self) -> usize {
        self.carts + self.carts / 4
    }
}
