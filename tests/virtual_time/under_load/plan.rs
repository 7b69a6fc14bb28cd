//! The handler and the loads that a seed draws.

use std::time::Duration;

use memberlist_tests::campaign::{BufferSize, Connections, Rng, Script, pick};
use memberlist_tests::{ms, secs};
use rand::{RngExt, SeedableRng};

use super::handlers::{FAR_BEHIND, FAR_BEHIND_BYTES, HandlerKind};

/// The number of timeouts for which an open loop has its first rate.
pub const LOAD_TIMEOUTS: u32 = 5;

/// The largest payload that leaves room for the other fields of a message.
const MAX_SIZE: usize = (20 << 20) - 100;

/// The size of a payload that needs the connection for large messages.
const LARGE_SIZE: usize = 70_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    Served,
    Loopback,
    Named,
    Keyed,
    Address,
}

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub handler: HandlerKind,
    pub route: Route,
    pub senders: usize,
    pub connections: Connections,
    pub has_compression: bool,
}

/// One load. The next step begins when the handler is idle again.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub load: Load,
    pub service_time: Duration,
    pub timeout: Duration,
    pub request_size: usize,
    /// The number of jobs among which one is large, whatever `request_size` is.
    pub large_one_in: Option<usize>,
    pub response_size: usize,
    /// Whether the handler forwards each job to itself.
    pub forwards: bool,
    /// The number of concurrent uploads to another handler on the same node.
    pub uploads: usize,
    pub event: Event,
    pub event_at: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// Requests at this share of the handler's capacity, and then at no more than half of that capacity.
    OpenLoop { percent: u32 },
    /// Simultaneous requests. With `some_give_up`, every third caller drops its future.
    Burst { count: usize, some_give_up: bool },
    /// One-way messages from senders that wait for capacity, and then await each `Sent`.
    Backfill { count: usize },
    /// Like `Backfill`, but the senders drop each `Sent`, and stop at the first error.
    Feed { count: usize },
    /// Like `Backfill`, followed by a request of another type. With `awaits_sent`, it follows the last `Sent`.
    Barrier { count: usize, awaits_sent: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    None,
    Stall(Duration),
    DropGuard,
    ServeAgain,
    ReplaceHandler,
    Shutdown(AtStop),
}

/// The application's action when a shutdown tells it to stop serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AtStop {
    Nothing,
    DropGuard,
    DropReceiver,
}

impl Default for Step {
    fn default() -> Self {
        Self {
            load: Load::Backfill { count: 0 },
            service_time: Duration::ZERO,
            timeout: secs(60),
            request_size: 0,
            large_one_in: None,
            response_size: 0,
            forwards: false,
            uploads: 0,
            event: Event::None,
            event_at: ms(100),
        }
    }
}

impl Step {
    /// Returns the size of a job's payload.
    pub fn size_of(&self, number: usize) -> usize {
        let is_large = self.large_one_in.is_some_and(|period| number.is_multiple_of(period));
        if is_large { LARGE_SIZE } else { self.request_size }
    }

    pub fn stall(&self) -> Duration {
        if let Event::Stall(duration) = self.event { duration } else { Duration::ZERO }
    }
}

pub fn draw(seed: u64) -> Script<Plan, Step> {
    let mut rng = Rng::seed_from_u64(seed);
    let handler = pick(&mut rng, &HandlerKind::ALL);
    let routes = [Route::Keyed, Route::Served, Route::Address, Route::Named, Route::Loopback];
    let route = pick(&mut rng, if handler.is_actor() { &routes } else { &routes[1..] });
    let senders = pick(&mut rng, &[1, 1, 1, 1, 2, 2, 3, 10]);
    let connections = Connections::draw(&mut rng);
    let plan = Plan { handler, route, senders, connections, has_compression: rng.random() };

    // Keyed actors have neither one-way messages nor guards.
    let loads = [draw_backfill, draw_open_loop, draw_burst];
    let loads = if route == Route::Keyed { &loads[1..] } else { &loads };
    let mut steps: Vec<_> = (0..2).map(|_| pick(&mut rng, loads)(&mut rng, plan)).collect();
    steps.extend((0..2).map(|_| draw_buffer_burst(&mut rng, plan)));
    if route != Route::Keyed {
        if handler.is_unlimited() {
            steps.push(draw_forwarding(&mut rng, plan));
        }
        if handler.is_actor() {
            steps.push(draw_barrier(&mut rng));
        }
        if rng.random() {
            steps
                .push(pick(&mut rng, &[draw_shutdown, draw_shutdown, draw_interrupted_feed])(&mut rng, plan));
        }
    }
    Script { seed, plan, steps, rng }
}

fn basic_step(load: Load, service_time: Duration) -> Step {
    Step { load, service_time, ..Step::default() }
}

fn draw_open_loop(rng: &mut Rng, plan: Plan) -> Step {
    let percent = pick(rng, &[10, 20, 50, 90, 120, 200, 300]);
    let service_time = ms(pick(rng, &[50, 250, 2000, 20_000]));
    let longest = if plan.handler.concurrency() == 1 { 200 } else { 10 };
    let timeout = (service_time * pick(rng, &[2, 4, 4, longest])).clamp(ms(400), secs(80));

    let stall = Event::Stall(timeout.mul_f64(pick(rng, &[0.3, 0.9, 1.1, 2.0, 3.0])));
    let event = if percent < 100 { stall } else { Event::None };
    Step { timeout, event, event_at: timeout, ..basic_step(Load::OpenLoop { percent }, service_time) }
}

fn draw_burst(rng: &mut Rng, plan: Plan) -> Step {
    let (count, size) = pick(
        rng,
        &[
            (5, 0),
            (200, 100),
            (200, 20_000),
            (2000, 0),
            (300, 200_000),
            (50, 1 << 20),
            (plan.senders.max(2), MAX_SIZE),
        ],
    );
    let load = Load::Burst { count, some_give_up: rng.random_bool(0.2) };
    let service_time = ms(pick(rng, &[0, 0, 5, 50, 2000, 20_000]));
    let is_request_large = rng.random_bool(0.3);

    Step {
        request_size: if is_request_large { size } else { 0 },
        response_size: if is_request_large { 0 } else { size },
        uploads: pick(rng, &[0, 0, 0, 2, 40]),
        event: if plan.route == Route::Keyed { Event::None } else { draw_event(rng) },
        ..basic_step(load, service_time)
    }
}

/// Draws a burst that meets the thresholds of the buffers on each sender's link.
fn draw_buffer_burst(rng: &mut Rng, plan: Plan) -> Step {
    let size = BufferSize::draw(rng);
    let load = Load::Burst { count: size.draw_count(rng) * plan.senders, some_give_up: false };
    Step {
        request_size: if rng.random() { size.draw_bytes(rng) } else { 0 },
        response_size: size.draw_bytes(rng),
        uploads: pick(rng, &[0, 0, 2]),
        ..basic_step(load, ms(pick(rng, &[0, 0, 5])))
    }
}

fn draw_backfill(rng: &mut Rng, plan: Plan) -> Step {
    let (count, request_size) = pick(rng, &[(300, 0), (6000, 0), (400, 40_000), (16, 1 << 20)]);
    let concurrency = plan.handler.concurrency_within(FAR_BEHIND_BYTES, request_size).min(FAR_BEHIND);
    let duration = secs(pick(rng, &[6, 60, 240]));
    let service_time = (duration * concurrency as u32 / count as u32).min(secs(20));

    Step {
        request_size,
        large_one_in: pick(rng, &[None, Some(count), Some(count / 7), Some(count / 100 + 1)]),
        event: draw_event(rng),
        ..basic_step(Load::Backfill { count }, service_time)
    }
}

/// Draws requests that each wait for a later request of their own type.
fn draw_forwarding(rng: &mut Rng, plan: Plan) -> Step {
    let burst = basic_step(Load::Burst { count: pick(rng, &[50, 1000]), some_give_up: false }, ms(5));
    // The forwarded requests have their own timeouts, so an overload would outlast the step.
    let open_loop = Step { load: Load::OpenLoop { percent: 50 }, ..draw_open_loop(rng, plan) };
    Step { forwards: true, ..pick(rng, &[burst, open_loop]) }
}

fn draw_barrier(rng: &mut Rng) -> Step {
    let count = pick(rng, &[100, FAR_BEHIND - 1, 5000]);
    let step = basic_step(Load::Barrier { count, awaits_sent: rng.random() }, ms(pick(rng, &[0, 1])));
    Step { large_one_in: pick(rng, &[None, None, Some(count - 1), Some(33)]), ..step }
}

/// Draws a feed whose consumer shuts down long before its end.
fn draw_interrupted_feed(rng: &mut Rng, plan: Plan) -> Step {
    let service_time = ms(5) * plan.handler.nominal_concurrency() as u32;
    let at_stop = pick(rng, &[AtStop::Nothing, AtStop::DropGuard]);
    let load = Load::Feed { count: 20_000 * plan.senders.min(3) };
    Step { event: Event::Shutdown(at_stop), ..basic_step(load, service_time) }
}

fn draw_event(rng: &mut Rng) -> Event {
    let stall = Event::Stall(secs(pick(rng, &[5, 25, 70])));
    pick(rng, &[Event::None, Event::None, stall, Event::DropGuard, Event::ServeAgain, Event::ReplaceHandler])
}

fn draw_shutdown(rng: &mut Rng, plan: Plan) -> Step {
    let last = if plan.handler == HandlerKind::Channel { AtStop::DropReceiver } else { AtStop::DropGuard };
    let at_stop = pick(rng, &[AtStop::Nothing, AtStop::DropGuard, last, last]);
    let service_time = ms(pick(rng, &[20, 60, 200])) * plan.handler.nominal_concurrency() as u32;
    Step { event: Event::Shutdown(at_stop), ..basic_step(Load::Backfill { count: 300 }, service_time) }
}
