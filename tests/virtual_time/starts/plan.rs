//! The deployment and the episodes that a seed draws.

use std::time::Duration;

use memberlist_tests::campaign::{Rng, Script, pick};
use memberlist_tests::networks::Environment;
use memberlist_tests::one_way::Blocked;
use memberlist_tests::{ms, secs};
use rand::{RngExt, SeedableRng};

#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub replicas: usize,
    pub environment: Environment,
    pub max_latency: Duration,
    pub seed_list: SeedList,
    /// The number of listed addresses at which no replica ever runs.
    pub dead_addresses: usize,
    /// Whether a host without a replica drops packets. Otherwise its port is closed.
    pub are_idle_hosts_silent: bool,
    /// How long a new replica takes to appear in DNS.
    pub dns_lag: Duration,
    /// How long DNS caches a response, including a missing name.
    pub dns_ttl: Duration,
    /// Whether each host resolves its own name to 127.0.1.1, as Debian's `/etc/hosts` does.
    pub has_hosts_file: bool,
    /// Whether DNS keeps listing a replica that has crashed, as it does for a pod on a lost machine.
    pub lists_lost_pods: bool,
    pub has_rejoin_files: bool,
    /// Whether the replicas have keyed actors and a shared map, in addition to their jobs.
    pub has_work: bool,
    pub keeps_state: bool,
    pub is_fenced: bool,
    pub first_start: Start,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeedList {
    /// The only replica has no seeds.
    Empty,
    /// A fixed list of IP addresses.
    Addresses,
    /// A fixed list of names, each of which exists while its replica runs.
    HostNames,
    /// One name for all running replicas.
    Service,
}

#[derive(Clone, Copy, Debug)]
pub enum Episode {
    FirstStart(Start),
    Restart(Restart),
    /// All replicas stop, and only this number of them returns at first.
    PartialReturn(usize, Start),
    DnsChange(DnsOutage),
    BadRelease(BadRelease),
    HalfConnected(Cut),
}

/// A firewall between a new replica and some of the old replicas.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// One bit for each old replica, which is set if the firewall applies to it.
    pub old_replicas: u8,
    /// The direction that is blocked at the new replica. `None` blocks both.
    pub only: Option<Blocked>,
    pub ending: Ending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Repair,
    Rollback,
    Kill,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Start {
    /// The time between the starts of two replicas.
    pub interval: Duration,
    /// A fault that begins with the first start.
    pub dns: Option<DnsOutage>,
}

#[derive(Clone, Copy, Debug)]
pub struct Restart {
    pub count: usize,
    pub is_graceful: bool,
    pub downtime: Duration,
    /// Whether the replicas return with new names and addresses, and without their files.
    pub has_new_hosts: bool,
    pub start: Start,
}

#[derive(Clone, Copy, Debug)]
pub struct BadRelease {
    pub defect: Defect,
    pub count: usize,
    /// Whether the broken replicas take the hosts and files of healthy replicas, instead of additional hosts.
    pub is_in_place: bool,
    pub start: Start,
    pub disturbance: Option<Disturbance>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    WrongKey,
    NoKey,
    WrongLabel,
    WrongPort,
    /// The broken replicas reach only each other.
    Partition,
    Firewall(Blocked),
    /// See [`Cut`].
    HalfConnected,
}

/// An event while broken replicas are running.
#[derive(Clone, Copy, Debug)]
pub enum Disturbance {
    Dns(DnsOutage),
    /// The broken replicas cannot reach the healthy replicas for this long.
    Partition(Duration),
    Restart(Restart),
}

#[derive(Clone, Copy, Debug)]
pub struct DnsOutage {
    pub fault: DnsFault,
    pub duration: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DnsFault {
    /// Correct responses take three seconds.
    Slow,
    Timeout,
    ServerFailure,
    NotFound,
    /// Each replica finds only itself.
    OnlyOwn,
    /// Each replica finds only the replicas of its own release.
    OnlyOwnRelease,
    /// The records do not follow starts and stops.
    Stale,
    /// The service has additional addresses, which are silent.
    ExtraAddresses,
}

/// The steps are the episodes that follow the first start.
pub fn draw(seed: u64) -> Script<Plan, Episode> {
    let mut rng = Rng::seed_from_u64(seed);
    let mut plan = Plan::draw(&mut rng);
    let mut steps = plan.draw_episodes(&mut rng);

    // Only keyed actors show the effects of a cut.
    if plan.replicas > 1 && rng.random_ratio(1, 6) {
        plan = Plan { has_work: true, is_fenced: rng.random(), ..plan };
        steps = vec![Episode::HalfConnected(Cut::draw(&mut rng, plan.replicas))];
    }
    Script { seed, plan, steps, rng }
}

impl Plan {
    fn draw(rng: &mut Rng) -> Self {
        use Environment::{Mesh, MeshTcpOnly, Plain, TcpOnly};
        use SeedList::{Addresses, Empty, HostNames, Service};

        let replicas = rng.random_range(1..=5);
        let has_seeds = replicas > 1 || rng.random_ratio(5, 6);
        let mut plan = Self {
            replicas,
            environment: pick(rng, &[Plain, Plain, Plain, TcpOnly, Mesh, MeshTcpOnly]),
            max_latency: ms(pick(rng, &[1, 1, 5, 80])),
            seed_list: if has_seeds { pick(rng, &[Addresses, HostNames, Service, Service]) } else { Empty },
            dead_addresses: if has_seeds { pick(rng, &[0, 0, 0, 1, 2]) } else { 0 },
            are_idle_hosts_silent: rng.random(),
            dns_lag: Duration::ZERO,
            dns_ttl: Duration::ZERO,
            has_hosts_file: rng.random(),
            lists_lost_pods: rng.random_ratio(1, 3),
            has_rejoin_files: rng.random_ratio(1, 3),
            has_work: rng.random_ratio(1, 5),
            keeps_state: rng.random_ratio(1, 3),
            is_fenced: false,
            first_start: Start::default(),
        };
        if plan.has_dns() && rng.random_ratio(2, 5) {
            // The delays of Kubernetes with two kinds of caches, of Fly.io, and of ECS.
            [plan.dns_lag, plan.dns_ttl] = pick(rng, &[[1, 5], [1, 30], [2, 5], [20, 15]]).map(secs);
        }
        Self { first_start: plan.draw_start(rng), ..plan }
    }

    fn draw_episodes(&self, rng: &mut Rng) -> Vec<Episode> {
        let mut episodes = Vec::new();

        // Work makes an episode six times as expensive.
        let count = if self.has_work { 1 } else { rng.random_range(1..=2) };
        for _ in 0..count {
            episodes.push(match rng.random_range(0..9) {
                0 if self.has_dns_outages() => Episode::DnsChange(DnsOutage::draw(rng)),
                1 if self.replicas > 1 => {
                    Episode::PartialReturn(rng.random_range(1..self.replicas), self.draw_start(rng))
                }
                3.. if self.seed_list != SeedList::Empty => Episode::BadRelease(self.draw_bad_release(rng)),
                _ => Episode::Restart(self.draw_restart(rng, self.replicas)),
            });
        }
        episodes
    }

    pub fn has_sidecars(&self) -> bool {
        matches!(self.environment, Environment::Mesh | Environment::MeshTcpOnly)
    }

    pub fn dns_delay(&self) -> Duration {
        self.dns_lag + self.dns_ttl
    }

    fn has_dns_outages(&self) -> bool {
        self.has_dns() && self.dns_delay().is_zero()
    }

    fn has_dns(&self) -> bool {
        matches!(self.seed_list, SeedList::HostNames | SeedList::Service)
    }

    fn draw_start(&self, rng: &mut Rng) -> Start {
        Start {
            interval: ms(pick(rng, &[0, 0, 0, 30, 1000, 4000, 17_000])),
            dns: (self.has_dns_outages() && rng.random()).then(|| DnsOutage::draw(rng)),
        }
    }

    fn draw_restart(&self, rng: &mut Rng, max_count: usize) -> Restart {
        Restart {
            count: rng.random_range(1..=max_count),
            is_graceful: rng.random(),
            downtime: secs(pick(rng, &[0, 2, 20])),
            has_new_hosts: self.seed_list == SeedList::Service && rng.random(),
            start: self.draw_start(rng),
        }
    }

    fn draw_bad_release(&self, rng: &mut Rng) -> BadRelease {
        let defect = match Defect::draw(rng) {
            // A replica behind a sidecar always has a key.
            Defect::NoKey if self.has_sidecars() => Defect::WrongKey,
            defect => defect,
        };
        let count = rng.random_range(1..=3);
        let is_in_place = count < self.replicas && rng.random();

        // One healthy replica keeps running in the cases that would otherwise be symmetric.
        let healthy = if is_in_place { self.replicas - count } else { self.replicas };
        let needs_survivor = defect.is_refused() || matches!(defect, Defect::Firewall(_)) && healthy == 1;
        let max_restarts = healthy - usize::from(needs_survivor);

        let disturbance = match rng.random_range(0..5) {
            0 | 1 if self.has_dns_outages() => Some(Disturbance::Dns(DnsOutage::draw(rng))),
            2 if defect != Defect::Partition => Some(Disturbance::Partition(secs(pick(rng, &[8, 25])))),
            _ if max_restarts > 0 => Some(Disturbance::Restart(self.draw_restart(rng, max_restarts))),
            _ => None,
        };
        BadRelease { defect, count, is_in_place, start: self.draw_start(rng), disturbance }
    }
}

impl Defect {
    pub const UNDIALABLE: Self = Self::Firewall(Blocked::Inbound);

    fn draw(rng: &mut Rng) -> Self {
        match rng.random_range(0..10) {
            0..3 => Self::WrongKey,
            3 => Self::NoKey,
            4 => Self::WrongLabel,
            5 => Self::WrongPort,
            6 => Self::Partition,
            7 => Self::Firewall(Blocked::Outbound),
            _ => Self::UNDIALABLE,
        }
    }

    pub fn is_refused(self) -> bool {
        matches!(self, Self::WrongKey | Self::NoKey | Self::WrongLabel)
    }
}

impl Cut {
    fn draw(rng: &mut Rng, replicas: usize) -> Self {
        Self {
            old_replicas: rng.random_range(1..1 << replicas),
            only: pick(rng, &[None, Some(Blocked::Inbound), Some(Blocked::Outbound)]),
            ending: pick(rng, &[Ending::Repair, Ending::Rollback, Ending::Kill]),
        }
    }
}

impl DnsOutage {
    fn draw(rng: &mut Rng) -> Self {
        use DnsFault::*;

        let faults = [Slow, Timeout, ServerFailure, NotFound, OnlyOwn, OnlyOwnRelease, Stale, ExtraAddresses];
        Self { fault: pick(rng, &faults), duration: secs(pick(rng, &[2, 5, 9, 14, 17, 40])) }
    }
}
