//! Draws all loads, faults and waits of a seed in advance, so that the runner can drop any of them.

use std::time::Duration;

use memberlist_tests::campaign::{Rng, Script, pick};
use memberlist_tests::{ms, secs};
use rand::{RngExt, SeedableRng};

use super::faults::Fault;
use super::plan::{Load, Plan, draw_burst};
use super::recovery::RECONNECT_TIMEOUT;

/// The (actor, message) pairs at which panics are injected.
const PANIC_POINTS: [(&str, &str); 10] = [
    ("PeerLink", "wanted"),
    ("PeerLink", "up"),
    ("PeerLink", "ended"),
    ("PeerLink", "alive"),
    ("PeerLink", "gone"),
    ("Transport", "link"),
    ("Transport", "stream"),
    ("Delegates", "events"),
    ("NodeState", "alive"),
    ("NodeState", "dead"),
];

#[derive(Clone, Debug)]
pub enum Step {
    Start(Load),
    Inject { node: usize, fault: Injection, duration: Duration },
    Wait(Duration),
}

/// A [`Fault`] with its parameters.
#[derive(Clone, Copy, Debug)]
pub enum Injection {
    Cut { peer: usize, both_ways: bool },
    Stall { peer: usize },
    Reset { peer: usize },
    Pause,
    Forget,
    SlowWorker { work_time: Duration },
    StopWorker { is_next_concurrent: bool },
    Panic((&'static str, &'static str)),
    Crash,
    Deploy { drain_delay: Duration, timeout: Duration },
    Rejoin { timeout: Duration },
}

impl Injection {
    fn draw(rng: &mut Rng, kind: Fault, peer: usize) -> Self {
        let timeout = secs(pick(rng, &[2, 8, 22]));
        match kind {
            Fault::Cut => Self::Cut { peer, both_ways: rng.random() },
            Fault::Stall => Self::Stall { peer },
            Fault::Reset => Self::Reset { peer },
            Fault::Pause => Self::Pause,
            Fault::Forget => Self::Forget,
            Fault::SlowWorker => Self::SlowWorker { work_time: ms(rng.random_range(10..2000)) },
            Fault::StopWorker => Self::StopWorker { is_next_concurrent: rng.random() },
            Fault::Panic => Self::Panic(pick(rng, &PANIC_POINTS)),
            Fault::Crash => Self::Crash,
            Fault::Deploy => Self::Deploy { drain_delay: secs(pick(rng, &[0, 2, 2])), timeout },
            Fault::Rejoin => Self::Rejoin { timeout },
        }
    }

    pub fn kind(self) -> Fault {
        match self {
            Self::Cut { .. } => Fault::Cut,
            Self::Stall { .. } => Fault::Stall,
            Self::Reset { .. } => Fault::Reset,
            Self::Pause => Fault::Pause,
            Self::Forget => Fault::Forget,
            Self::SlowWorker { .. } => Fault::SlowWorker,
            Self::StopWorker { .. } => Fault::StopWorker,
            Self::Panic(_) => Fault::Panic,
            Self::Crash => Fault::Crash,
            Self::Deploy { .. } => Fault::Deploy,
            Self::Rejoin { .. } => Fault::Rejoin,
        }
    }
}

pub fn draw(seed: u64) -> Script<Plan, Step> {
    let mut rng = Rng::seed_from_u64(seed);
    let plan = Plan::draw(&mut rng);

    let mut steps = Vec::new();
    for _ in 0..rng.random_range(10..40) {
        if !plan.faults.is_empty() && rng.random_ratio(1, 3) {
            steps.extend(draw_fault(&mut rng, &plan));
        } else {
            let (from, to) = plan.draw_pair(&mut rng);
            steps.push(Step::Start(plan.draw_load(&mut rng, from, to)));
        }

        // Two bursts on one link also put acknowledgements and other frames between the payloads.
        if rng.random_ratio(1, 6) {
            let (from, to) = plan.draw_pair(&mut rng);
            for _ in 0..rng.random_range(1..=2) {
                steps.push(Step::Start(draw_burst(&mut rng, from, to)));
            }
        }

        let max_delay = pick(&mut rng, &[10, 100, 3000, 3000]);
        steps.push(Step::Wait(ms(rng.random_range(0..max_delay))));
    }

    // Some outcomes occur only if a fault outlasts the link window.
    if rng.random_ratio(1, 3) {
        steps.push(Step::Wait(plan.config().link_window + secs(15)));
    }
    Script { seed, plan, steps, rng }
}

fn draw_fault(rng: &mut Rng, plan: &Plan) -> Vec<Step> {
    let kind = pick(rng, &plan.faults);
    let (node, peer) = plan.draw_pair(rng);
    // Node 0 stays, because the other nodes join through it.
    if node == 0 && matches!(kind, Fault::Crash | Fault::Deploy | Fault::Rejoin) {
        return Vec::new();
    }

    // A fault on an idle link shows little.
    let mut steps = Vec::new();
    if rng.random_ratio(2, 3) {
        let (from, to) = pick(rng, &[(peer, node), (peer, node), (node, peer)]);
        steps.push(Step::Start(plan.draw_load(rng, from, to)));
        steps.push(Step::Wait(ms(rng.random_range(0..40))));
    }

    let duration = draw_duration(rng, plan, kind);
    steps.push(Step::Inject { node, fault: Injection::draw(rng, kind, peer), duration });
    steps
}

fn draw_duration(rng: &mut Rng, plan: &Plan, fault: Fault) -> Duration {
    let window = plan.config().link_window.as_millis() as u64;
    let range = match fault {
        Fault::Cut if rng.random_ratio(1, 4) => window..3 * window,
        Fault::Cut => 1..window,
        Fault::Stall => 1..RECONNECT_TIMEOUT.as_millis() as u64 + window,
        Fault::Pause => 1..1500,
        Fault::SlowWorker => 1..10_000,
        Fault::Crash => 1..20_000,
        Fault::Deploy | Fault::Rejoin => 1..3000,
        Fault::Reset | Fault::Forget | Fault::StopWorker | Fault::Panic => return Duration::ZERO,
    };
    ms(rng.random_range(range))
}
