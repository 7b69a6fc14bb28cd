//! Draws the settings, the workload and the kinds of faults of one seed.
//!
//! Each seed enables only some features, because a fault often needs much of one feature and none of another.

use std::time::Duration;

use actix_memberlist::Config;
use memberlist_tests::campaign::{BufferSize, Connections, Rng, pick};
use memberlist_tests::{ms, secs};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::faults::Fault;
use super::messages::{GUARANTEED_BYTES, Kind, MAX_ORDERED_BYTES};

/// The API through which a task reaches an actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    Peer,
    PeerRecipient,
    /// `Services::find` with the name of one node's actor.
    Name,
    /// `Services::find` with the name that all actors share.
    Pool,
    NameRecipient,
    /// An `Address` of the actor. It passes through a third node, if there is one.
    Address,
}

impl Route {
    const ALL: [Self; 6] =
        [Self::Peer, Self::PeerRecipient, Self::Name, Self::Pool, Self::NameRecipient, Self::Address];

    pub fn is_named(self) -> bool {
        matches!(self, Self::Name | Self::Pool | Self::NameRecipient)
    }

    pub fn is_recipient(self) -> bool {
        matches!(self, Self::PeerRecipient | Self::NameRecipient)
    }

    /// Returns the route of direct calls to the same handlers.
    pub fn direct(self) -> Self {
        match self {
            Self::PeerRecipient => Self::Peer,
            Self::NameRecipient => Self::Name,
            route => route,
        }
    }

    pub fn carries(self, kind: Kind) -> bool {
        match kind {
            Kind::Untyped | Kind::Health => self == Self::Peer,
            Kind::Query(_) => self != Self::PeerRecipient,
            Kind::Command(_) => true,
        }
    }
}

/// A range of payload sizes.
#[derive(Clone, Copy, Debug)]
pub enum Size {
    Small,
    Medium,
    AroundOrderedLimit,
    Large,
    AroundPause,
    Buffer(BufferSize),
}

impl Size {
    pub fn draw(self, rng: &mut Rng) -> usize {
        let range = match self {
            Self::Small => 8..300,
            Self::Medium => 300..60_000,
            Self::AroundOrderedLimit => MAX_ORDERED_BYTES - 10..MAX_ORDERED_BYTES + 3,
            Self::Large => 70_000..300_000,
            Self::AroundPause => GUARANTEED_BYTES - 200_000..GUARANTEED_BYTES + 800_000,
            Self::Buffer(size) => return size.draw_bytes(rng),
        };
        rng.random_range(range)
    }
}

/// The features that one seed enables.
#[derive(Clone, Debug)]
pub struct Plan {
    pub nodes: usize,
    pub faults: Vec<Fault>,
    pub connections: Connections,
    /// The time that a worker usually takes for one message.
    pub work_time: Duration,
    link_window: Duration,
    pub queue_depth: usize,
    queue_bytes: usize,
    total_queue_bytes: usize,
    routes: Vec<Route>,
    kinds: Vec<Kind>,
    sizes: Vec<Size>,
}

/// The work of a group of identical sending tasks.
#[derive(Clone, Debug)]
pub struct Load {
    pub from: usize,
    pub to: usize,
    pub route: Route,
    pub tasks: usize,
    /// Number of messages for each task.
    pub count: usize,
    pub interval: Duration,
    pub kinds: Vec<Kind>,
    pub sizes: Vec<Size>,
    /// Whether all responses have one of the `sizes`. Otherwise, half of them are short.
    pub has_sized_responses: bool,
    /// Whether the tasks use `send_wait` and `ask_wait`.
    pub waits: bool,
    /// Whether the tasks send a part of their messages directly instead of through a `Recipient`.
    pub mixes_calls: bool,
    pub timeout: Duration,
    /// Determines the type and the size of each message, whichever other loads run.
    pub seed: u16,
}

impl Load {
    /// Returns a load of one small message.
    pub fn single(from: usize, to: usize, route: Route, kind: Kind) -> Self {
        Self {
            from,
            to,
            route,
            tasks: 1,
            count: 1,
            interval: Duration::ZERO,
            kinds: vec![kind],
            sizes: vec![Size::Small],
            has_sized_responses: false,
            waits: false,
            mixes_calls: false,
            timeout: secs(20),
            seed: 0,
        }
    }
}

impl Plan {
    pub fn draw(rng: &mut Rng) -> Self {
        let faults = match rng.random_range(0..10) {
            0 => Vec::new(),
            1..4 => vec![pick(rng, &[Fault::Deploy, Fault::Deploy, Fault::Rejoin, Fault::Forget])],
            4..6 => vec![pick(rng, &Fault::ALL)],
            6 => vec![pick(rng, &[Fault::Cut, Fault::Stall]), pick(rng, &Fault::ALL)],
            _ => subset(rng, &Fault::ALL),
        };
        let routes =
            if rng.random() { &Route::ALL[..] } else { &[Route::Peer, Route::Peer, Route::PeerRecipient] };
        let mut sizes =
            subset(rng, &[Size::Medium, Size::AroundOrderedLimit, Size::Large, Size::AroundPause]);
        sizes.truncate(rng.random_range(0..4));
        sizes.push(Size::Small);

        Self {
            nodes: pick(rng, &[2, 2, 3, 3, 4, 5]),
            faults,
            connections: Connections::draw(rng),
            work_time: ms(pick(rng, &[0, 0, 2, 20, 200])),
            link_window: secs(pick(rng, &[5, 12, 30])),
            queue_depth: pick(rng, &[8, 200, 4096]),
            queue_bytes: pick(rng, &[100_000, 1 << 20, 32 << 20]),
            total_queue_bytes: pick(rng, &[1 << 20, 64 << 20, 64 << 20]),
            routes: subset(rng, routes),
            kinds: subset(rng, &Kind::OF_WORKER),
            sizes,
        }
    }

    pub fn config(&self) -> Config {
        Config {
            link_window: self.link_window,
            peer_queue_depth: self.queue_depth,
            peer_queue_bytes: self.queue_bytes,
            total_queue_bytes: self.total_queue_bytes,
            // Otherwise a peer would usually be declared dead before the shortest link window ends.
            early_verdicts: false,
            count_refusals: false,
            ..Config::lan()
        }
    }

    pub fn uses_services(&self) -> bool {
        self.routes.iter().any(|route| route.is_named())
    }

    pub fn uses_addresses(&self) -> bool {
        self.routes.contains(&Route::Address)
    }

    /// Draws two different nodes.
    pub fn draw_pair(&self, rng: &mut Rng) -> (usize, usize) {
        let first = rng.random_range(0..self.nodes);
        (first, (first + rng.random_range(1..self.nodes)) % self.nodes)
    }

    pub fn draw_load(&self, rng: &mut Rng, from: usize, peer: usize) -> Load {
        let to = if rng.random_ratio(1, 6) { from } else { peer };
        if rng.random_ratio(1, 6) {
            let sizes = vec![pick(rng, &[Size::Small, Size::Small, Size::Large])];
            return Load {
                count: 12,
                interval: ms(700),
                sizes,
                seed: rng.random(),
                ..Load::single(from, to, Route::Peer, Kind::Health)
            };
        }

        let route = pick(rng, &self.routes);
        let mut kinds = subset(rng, &self.kinds);
        let mixes_calls = route.is_recipient() && rng.random();
        kinds.retain(|kind| route.carries(*kind) || mixes_calls && route.direct().carries(*kind));
        if kinds.is_empty() {
            kinds = vec![Kind::Command(0), Kind::Command(1)];
        }

        // The bursts straddle the limits of a type: 64 messages in a batch, and 1,024 unfinished messages.
        let (total, interval) = match rng.random_range(0..40) {
            0 if !route.is_recipient() => {
                kinds.truncate(rng.random_range(1..=2));
                (rng.random_range(1000..1300) * kinds.len(), Duration::ZERO)
            }
            0..6 => (rng.random_range(50..150), Duration::ZERO),
            6..20 => (rng.random_range(10..50), ms(pick(rng, &[1, 10, 100, 300]))),
            // The choice of an actor matters only if the load lasts while the members change.
            _ if route == Route::Pool => (rng.random_range(20..50), ms(400)),
            _ => (rng.random_range(1..20_usize), Duration::ZERO),
        };
        let sizes = if total < 1000 { subset(rng, &self.sizes) } else { vec![Size::Small] };
        let tasks = pick(rng, &[1, 1, 2, 4]);
        let waits = !route.is_recipient() && rng.random();
        let max_timeout = pick(rng, &[50, 1000, 30_000, 30_000]);
        let timeout = ms(rng.random_range(1..max_timeout));

        Load {
            from,
            to,
            route,
            tasks,
            count: total.div_ceil(tasks),
            interval,
            kinds,
            sizes,
            has_sized_responses: false,
            waits,
            mixes_calls,
            timeout,
            seed: rng.random(),
        }
    }
}

/// Draws simultaneous messages of similar size, which meet the thresholds of a link's buffers.
pub fn draw_burst(rng: &mut Rng, from: usize, to: usize) -> Load {
    let size = BufferSize::draw(rng);
    let kind = pick(rng, &[Kind::Command(0), Kind::Query(0), Kind::Query(0), Kind::Query(2), Kind::Untyped]);
    Load {
        count: size.draw_count(rng),
        sizes: vec![Size::Buffer(size)],
        has_sized_responses: true,
        seed: rng.random(),
        ..Load::single(from, to, Route::Peer, kind)
    }
}

/// Draws at least one of the choices, in random order.
fn subset<T: Copy>(rng: &mut Rng, choices: &[T]) -> Vec<T> {
    let mut chosen = choices.to_vec();
    chosen.shuffle(rng);
    chosen.truncate(rng.random_range(1..=choices.len()));
    chosen
}
