//! The faults that a seed draws for each night.

use std::time::Duration;

use memberlist_tests::{ms, secs};
use rand::RngExt;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom;

use super::billing::Storage;
use super::calendar::{AUTUMN_NIGHT, NIGHTS, SPRING_NIGHT};

/// The largest error of a clock, in seconds. Two clocks differ by less than the hour after which a record is distrusted.
const MAX_SKEW: i64 = 25 * 60;

/// The nights in which daylight saving time begins and ends.
const CLOCK_CHANGES: [usize; 2] = [SPRING_NIGHT, AUTUMN_NIGHT];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// A planned deploy, as `TestCluster::random_deploy` draws it.
    Deploy,
    /// The replica is replaced after this time.
    Crash(Victim, Duration),
    /// This many runs panic.
    Panics(u32),
    /// The replica is isolated from its peers, and possibly from the lease store. The next fault may overlap.
    Partition { victim: Victim, duration: Duration, cuts_lease_store: bool },
    /// The replica's clock is set to this many seconds from the correct time.
    ClockStep(Victim, i64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Victim {
    /// The replica that has started the latest run, if it still exists.
    Runner,
    Any,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Moment {
    /// The first fault of a night comes before the occurrence, and the second one right after the first.
    Immediately,
    /// After this percentage of a run.
    DuringRun(u32),
    /// This long after the end of a run, when its completion may not be recorded yet.
    AfterRun(Duration),
}

/// The event that happens while the job is paused.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum DuringPause {
    Deploy,
    CrashOfOwner,
    StopOfAll,
    CrashOfAll,
}

#[derive(Clone, Debug, Default)]
pub struct Night {
    /// Set if an operator pauses the job for this night.
    pub pause: Option<DuringPause>,
    /// How long after the start of the night an operator requests a manual run.
    pub manual_run: Option<Duration>,
    /// Whether no replica runs during this night.
    pub is_outage: bool,
    /// Whether all runs of this night's occurrence return an error.
    pub is_failing: bool,
    /// The duration of a run.
    pub duration: Duration,
    /// Whether a run gives up when a stop is requested.
    pub obeys_stop: bool,
    /// Whether the clocks are wrong from the evening on.
    pub has_skew: bool,
    /// The time from the start of the simulation of this night until the first clock reaches the occurrence.
    pub lead: Duration,
    pub faults: Vec<(Moment, Fault)>,
}

pub fn draw_year(rng: &mut Xoshiro256PlusPlus, storage: Storage) -> Vec<Night> {
    let mut nights: Vec<_> = (0..NIGHTS).map(|_| draw_night(rng)).collect();
    add_faults_at_clock_changes(&mut nights, rng);
    add_outages_and_failures(&mut nights, rng, storage);
    add_pauses(&mut nights);
    add_manual_runs(&mut nights, rng);
    nights
}

fn add_faults_at_clock_changes(nights: &mut [Night], rng: &mut Xoshiro256PlusPlus) {
    for number in CLOCK_CHANGES {
        let fault = *[Fault::Deploy, Fault::Crash(Victim::Runner, secs(5))].choose(rng).unwrap();
        nights[number].duration = secs(10);
        nights[number].faults.insert(0, (Moment::DuringRun(50), fault));
    }
}

/// Gives each month one event that skips occurrences: in turn, an outage and a night whose runs all fail.
fn add_outages_and_failures(nights: &mut [Night], rng: &mut Xoshiro256PlusPlus, storage: Storage) {
    for month in 0..12 {
        // The margin at the end of the month lets the cluster recover before the next event.
        let first = 30 * month + rng.random_range(1..24);
        let is_outage = month % 2 == 0;
        let length = if is_outage { rng.random_range(1..=4) } else { 1 };
        if CLOCK_CHANGES.iter().any(|night| (first..=first + length).contains(night)) {
            continue;
        }

        if is_outage {
            nights[first..first + length].fill(Night { is_outage: true, ..Night::default() });
        } else {
            nights[first].is_failing = true;
            // The skip is counted in the next night. Without a lease store, each side of a partition would
            // count it.
            if storage == Storage::SharedMap {
                nights[first + 1].faults.retain(|(_, fault)| !matches!(fault, Fault::Partition { .. }));
            }
        }
    }
}

/// Pauses the job for one night of each month.
fn add_pauses(nights: &mut [Night]) {
    let events =
        [DuringPause::Deploy, DuringPause::CrashOfOwner, DuringPause::StopOfAll, DuringPause::CrashOfAll];
    let paused_nights = (28..NIGHTS).step_by(30);
    for (number, event) in paused_nights.zip(events.into_iter().cycle()) {
        if !CLOCK_CHANGES.contains(&number) {
            nights[number].pause = Some(event);
        }
    }
}

fn add_manual_runs(nights: &mut [Night], rng: &mut Xoshiro256PlusPlus) {
    for night in nights {
        // The request arrives shortly before the occurrence, or during its run.
        let jitter = ms(rng.random_range(0..6000));
        let delay = (night.lead + jitter).saturating_sub(secs(3));
        if rng.random_ratio(1, 4) {
            night.manual_run = Some(delay);
        }
    }
}

fn draw_night(rng: &mut Xoshiro256PlusPlus) -> Night {
    let fault_count = *[0, 1, 1, 1, 1, 2, 2].choose(rng).unwrap();
    Night {
        duration: ms(*[0, 300, 3000, 3000, 8000, 20_000].choose(rng).unwrap()),
        obeys_stop: rng.random_ratio(1, 4),
        has_skew: rng.random_ratio(1, 4),
        lead: ms(rng.random_range(0..15_000)),
        faults: (0..fault_count).map(|_| (draw_moment(rng), draw_fault(rng))).collect(),
        ..Night::default()
    }
}

fn draw_moment(rng: &mut Xoshiro256PlusPlus) -> Moment {
    match rng.random_range(0..6) {
        0 | 1 => Moment::Immediately,
        2 => Moment::AfterRun(ms(*[0, 2, 100, 1000].choose(rng).unwrap())),
        _ => Moment::DuringRun(rng.random_range(0..100)),
    }
}

fn draw_fault(rng: &mut Xoshiro256PlusPlus) -> Fault {
    let victim = if rng.random_ratio(3, 4) { Victim::Runner } else { Victim::Any };
    match rng.random_range(0..10) {
        0..4 => Fault::Deploy,
        4 | 5 => Fault::Crash(victim, ms(rng.random_range(0..10_000))),
        6 => Fault::Panics(rng.random_range(1..=3)),
        7 | 8 => Fault::Partition {
            victim,
            duration: ms(rng.random_range(1000..60_000)),
            cuts_lease_store: rng.random(),
        },
        _ => Fault::ClockStep(victim, draw_skew(rng)),
    }
}

/// Returns the error of a clock, in seconds.
pub fn draw_skew(rng: &mut Xoshiro256PlusPlus) -> i64 {
    let limit = *[5, 90, MAX_SKEW].choose(rng).unwrap();
    rng.random_range(-limit..=limit)
}
