//! The faults and operator actions of the campaign, and their repairs.

use actix_memberlist::Key;
use actix_memberlist::testing::memory::Link;
use memberlist_tests::campaign::spawn;
use memberlist_tests::secs;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt};
use serde_json::json;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::application::Part;
use super::site::{HOSTS, SPARE, Site, addr, key};

/// The number of variants of [`Cause`]. This many seeds use each variant once as the first cause and once as
/// the second. The square of this number covers all pairs.
pub(super) const KINDS: u64 = 25;

/// The error of a wrong clock, in seconds. Even hosts are ahead, and odd hosts are behind.
const CLOCK_ERROR: u64 = 600;

/// A fault or an operator's action. The numbers are hosts.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Cause {
    Crash(usize),
    Pause(usize),
    Isolation(usize),
    Partition([usize; 3]),
    BlockedTcp(usize),
    BlockedUdp(usize),
    BlockedUdpEverywhere,
    BlockedPair([usize; 2]),
    /// The host loses a fifth of what it sends.
    PacketLoss(usize),
    /// The host is killed, and starts with a key that no other host has.
    WrongKey(usize),
    /// The spare host starts with this host's name.
    DuplicateName(usize),
    WrongClock(usize),
    /// The host is unplugged for 30 s of every 45 s.
    Flapping(usize),
    /// A new key is installed on this host only.
    StoppedRotation(usize),
    RollingRestart,
    /// The outcome is filled in afterwards. `missed` is the host at which a started rotation has stopped.
    KeyRotation {
        on: usize,
        is_done: bool,
        missed: Option<usize>,
    },
    ForceLeave {
        on: usize,
        of: usize,
    },
    MistypedForceLeave {
        on: usize,
    },
    Drain(usize),
    UnsavedMap(usize),
    FullMap(usize),
    /// The second host's copy has no room for a write of the first host.
    DifferingCopies([usize; 2]),
    LostState(usize),
    ExpiringCertificate(usize),
    /// All hosts crash. This is always the second cause, and is repaired first.
    AllDown,
}

/// Selects the kinds of both causes by the seed, and their hosts at random.
pub(super) fn draw(seed: u64, rng: &mut impl Rng) -> [Cause; 2] {
    let mut free: Vec<_> = HOSTS.collect();
    free.shuffle(rng);
    let mut first = Cause::new(seed % KINDS, &mut free);
    let mut second = Cause::new((seed / KINDS + 7 * seed + 5) % KINDS, &mut free);

    if first == Cause::AllDown {
        std::mem::swap(&mut first, &mut second);
    }
    // A restart of all hosts would end or change the other causes.
    if second == Cause::AllDown && first.parts().is_empty() {
        first = Cause::WrongClock(free[0]);
    }

    match (&first, &mut second) {
        // Both causes would use the same map or actors, and have one alert.
        (Cause::UnsavedMap(_), Cause::UnsavedMap(_))
        | (Cause::FullMap(_), Cause::FullMap(_))
        | (Cause::DifferingCopies(_), Cause::DifferingCopies(_))
        | (Cause::LostState(_), Cause::LostState(_)) => second = Cause::Crash(free[0]),
        // With seven hosts, a second partition or a second cut-off host is a different fault: a larger partition.
        (Cause::Partition(_), Cause::Partition(_))
        | (Cause::Isolation(_), Cause::Isolation(_))
        // These causes would use the same spare host, or the same firewall rule.
        | (Cause::BlockedUdp(_), Cause::BlockedUdpEverywhere)
        | (Cause::BlockedUdpEverywhere, Cause::BlockedUdp(_))
        | (Cause::DuplicateName(_), Cause::DuplicateName(_))
        | (Cause::BlockedUdpEverywhere, Cause::BlockedUdpEverywhere) => second = Cause::Crash(free[0]),
        (Cause::Crash(host) | Cause::Pause(host), Cause::ForceLeave { of, .. }) => *of = *host,
        // Sometimes a host that already has a problem fails completely.
        (
            Cause::WrongClock(host) | Cause::BlockedTcp(host) | Cause::BlockedUdp(host) | Cause::PacketLoss(host),
            Cause::Crash(same) | Cause::Pause(same),
        ) if rng.random_bool(0.5) => *same = *host,
        _ => {}
    }
    [first, second]
}

/// A cause that has not been repaired yet.
pub(super) struct Begun {
    pub cause: Cause,
    flapping: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Cause {
    fn new(kind: u64, free: &mut Vec<usize>) -> Self {
        let mut host = || free.pop().unwrap();
        match kind {
            0 => Self::Crash(host()),
            1 => Self::Pause(host()),
            2 => Self::Isolation(host()),
            3 => Self::Partition(sorted([host(), host(), host()])),
            4 => Self::BlockedTcp(host()),
            5 => Self::BlockedUdp(host()),
            6 => Self::BlockedUdpEverywhere,
            7 => Self::BlockedPair(sorted([host(), host()])),
            8 => Self::PacketLoss(host()),
            9 => Self::WrongKey(host()),
            10 => Self::DuplicateName(host()),
            11 => Self::WrongClock(host()),
            12 => Self::Flapping(host()),
            13 => Self::StoppedRotation(host()),
            14 => Self::RollingRestart,
            15 => Self::KeyRotation { on: host(), is_done: false, missed: None },
            16 => Self::ForceLeave { on: host(), of: host() },
            17 => Self::MistypedForceLeave { on: host() },
            18 => Self::Drain(host()),
            19 => Self::UnsavedMap(host()),
            20 => Self::FullMap(host()),
            21 => Self::DifferingCopies([host(), host()]),
            22 => Self::LostState(host()),
            23 => Self::ExpiringCertificate(host()),
            _ => Self::AllDown,
        }
    }

    /// Returns the parts of an application that this cause makes faulty, with their hosts.
    pub(super) fn parts(&self) -> Vec<(usize, Part)> {
        match *self {
            Self::UnsavedMap(host) => vec![(host, Part::SavedMap)],
            Self::FullMap(host) => vec![(host, Part::GrowingMap)],
            Self::DifferingCopies([one, other]) => vec![(one, Part::Original), (other, Part::SmallCopy)],
            Self::LostState(host) => vec![(host, Part::Carts)],
            Self::ExpiringCertificate(host) => vec![(host, Part::Certificate)],
            _ => Vec::new(),
        }
    }

    pub(super) async fn begin(mut self, site: &Site) -> Begun {
        self.set_faults(site, true);

        let mut flapping = None;
        match &mut self {
            Self::AllDown => site.stop().await,
            Self::Crash(host) => site.kill(*host).await,
            Self::Pause(host) => site.set_paused(*host, true),
            Self::WrongKey(host) => restart_with_key(site, *host, own_key(*host).parse().unwrap()).await,
            Self::DuplicateName(host) => {
                site.set_name(SPARE, format!("n{host}"));
                restart_with_key(site, SPARE, site.common_key()).await;
            }
            Self::WrongClock(host) if *host % 2 == 0 => site.clock(*host).step_forwards(secs(CLOCK_ERROR)),
            Self::WrongClock(host) => site.clock(*host).step_backwards(secs(CLOCK_ERROR)),
            Self::Flapping(host) => {
                let (stop, stopped) = oneshot::channel();
                flapping = Some((stop, spawn(flap(site.clone(), *host, stopped))));
            }
            Self::StoppedRotation(host) => {
                site.post(*host, "/v1/keys/install", json!({ "key": own_key(*host) })).await;
            }
            Self::RollingRestart => {
                for host in HOSTS {
                    site.restart(host).await;
                    sleep(secs(15)).await;
                }
            }
            Self::KeyRotation { on, is_done, missed } => {
                let outcome = site.post(*on, "/v1/keys/rotate", json!({ "key": rotated_key(*on) })).await;
                *is_done = outcome["done"] == true;

                let has_started = !outcome["step"].is_null();
                let has_failed = |host: &usize| outcome["failed"].get(format!("n{host}")).is_some();
                *missed = if has_started { HOSTS.into_iter().find(has_failed) } else { None };
            }
            Self::ForceLeave { on, of } => {
                site.post(*on, "/v1/force-leave", json!({ "name": format!("n{of}") })).await;
            }
            Self::MistypedForceLeave { on } => {
                site.post(*on, "/v1/force-leave", json!({ "name": "m1" })).await;
            }
            Self::Drain(host) => {
                site.post(*host, "/v1/drain", json!({ "on": true })).await;
            }
            _ => {}
        }
        Begun { cause: self, flapping }
    }

    /// Begins or ends the faults of the network and of the application's parts.
    fn set_faults(&self, site: &Site, is_on: bool) {
        self.set_network(site, is_on);
        for (host, part) in self.parts() {
            site.set_faulty(host, part, is_on);
        }
    }

    /// Begins or ends a fault of the network.
    fn set_network(&self, site: &Site, is_on: bool) {
        let network = &site.network;
        let separate = |one: usize, other: usize| {
            for (from, to) in [(addr(one), addr(other)), (addr(other), addr(one))] {
                if is_on { network.cut(from, to) } else { network.heal_link(from, to) }
            }
        };

        match *self {
            Self::Isolation(host) if is_on => network.unplug(addr(host)),
            Self::Isolation(host) => network.plug_in(addr(host)),
            Self::Partition(side) => {
                for other in HOSTS.chain([SPARE]).filter(|host| !side.contains(host)) {
                    for host in side {
                        separate(host, other);
                    }
                }
            }
            Self::BlockedPair([one, other]) => separate(one, other),
            // A connection needs both directions, so it is enough to drop what the host sends.
            Self::BlockedTcp(host) => {
                network.set_outward(addr(host), is_on.then(|| Link { segment_loss: 1.0, ..Link::default() }));
            }
            Self::BlockedUdp(host) => network.set_udp_blocked(addr(host), is_on),
            Self::BlockedUdpEverywhere => {
                for host in HOSTS.chain([SPARE]) {
                    network.set_udp_blocked(addr(host), is_on);
                }
            }
            Self::PacketLoss(host) => network.set_outward(addr(host), is_on.then(|| Link::lossy(0.2))),
            _ => {}
        }
    }
}

impl Begun {
    /// Does what an operator would do to end the cause.
    pub(super) async fn repair(self, site: &Site) {
        self.cause.set_faults(site, false);

        match self.cause {
            Cause::AllDown => {
                for host in HOSTS {
                    site.boot(host).await;
                }
            }
            Cause::Crash(host) => site.boot(host).await,
            Cause::Pause(host) => site.set_paused(host, false),
            Cause::WrongKey(host) => restart_with_key(site, host, site.common_key()).await,
            Cause::DuplicateName(_) => site.kill(SPARE).await,
            Cause::WrongClock(host) if host % 2 == 0 => site.clock(host).step_backwards(secs(CLOCK_ERROR)),
            Cause::WrongClock(host) => site.clock(host).step_forwards(secs(CLOCK_ERROR)),
            Cause::StoppedRotation(host) => {
                site.post(host, "/v1/keys/remove", json!({ "id": own_key(host) })).await;
            }
            // The operator abandons the rotation.
            Cause::KeyRotation { on, is_done: false, .. } => {
                for host in HOSTS {
                    site.post(host, "/v1/keys/use", json!({ "id": key(1) })).await;
                }
                for host in HOSTS {
                    site.post(host, "/v1/keys/remove", json!({ "id": rotated_key(on) })).await;
                }
            }
            Cause::Drain(host) => {
                site.post(host, "/v1/drain", json!({ "on": false })).await;
            }
            _ => {}
        }

        if let Some((stop, task)) = self.flapping {
            drop(stop);
            task.await.unwrap();
        }
    }
}

fn sorted<const N: usize>(mut hosts: [usize; N]) -> [usize; N] {
    hosts.sort_unstable();
    hosts
}

fn own_key(host: usize) -> String {
    key(10 + host as u8)
}

fn rotated_key(host: usize) -> String {
    key(20 + host as u8)
}

async fn restart_with_key(site: &Site, host: usize, key: Key) {
    site.kill(host).await;
    site.set_key(host, key);
    site.boot(host).await;
}

async fn flap(site: Site, host: usize, mut stopped: oneshot::Receiver<()>) {
    loop {
        site.network.unplug(addr(host));
        let has_stopped = timeout(secs(30), &mut stopped).await.is_ok();
        site.network.plug_in(addr(host));
        if has_stopped || timeout(secs(15), &mut stopped).await.is_ok() {
            return;
        }
    }
}
