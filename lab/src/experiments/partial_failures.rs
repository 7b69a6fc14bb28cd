//! Partial failures: the one-way loss scenarios of Rapid (USENIX ATC 2018, section 7), and scenarios reported
//! by users.

use std::io::ErrorKind;
use std::time::Duration;

use actix_memberlist::network::memory::Link;

use super::Options;
use super::recovery::PartialFailure;
use super::table::Row;

const MINUTES_5: Duration = Duration::from_secs(300);
const MINUTES_2: Duration = Duration::from_secs(120);

fn lost() -> Link {
    Link { cut: true, ..Link::default() }
}

/// Describes a partial failure in a cluster that has seeds.
fn failure(what: &str, nodes: usize, faulty: usize, lasts: Duration) -> PartialFailure<'_> {
    PartialFailure { what, nodes, faulty, lasts, has_seeds: true }
}

pub(super) fn flipflop(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(200);
    let failure = failure("20 s on, 20 s off", n, (n / 100).max(1), MINUTES_5);
    failure.rows(options, async |fleet, who, now| {
        let turn = now.as_secs() / 20;
        let inward = turn.is_multiple_of(2).then(lost);
        who.iter().for_each(|i| fleet.around(*i, inward.clone(), None));
        Duration::from_secs((turn + 1) * 20)
    })
}

pub(super) fn loss80(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(200);
    let lossy = || Some(Link::lossy(0.8));
    let mut rows = Vec::new();
    for (what, inward, outward) in [("in", lossy(), None), ("out", None, lossy())] {
        let failure = failure(what, n, (n / 100).max(1), MINUTES_5);
        rows.extend(failure.rows(options, async |fleet, who, _| {
            who.iter().for_each(|i| fleet.around(*i, inward.clone(), outward.clone()));
            Duration::MAX
        }));
    }
    rows
}

pub(super) fn semi_detached(options: &Options) -> Vec<Row> {
    let mut rows = Vec::new();
    for n in options.nodes.map_or(vec![11, 13, 100], |n| vec![n]) {
        rows.extend(failure("reaches one", n, 1, MINUTES_5).rows(options, async |fleet, who, _| {
            for &i in who {
                let (here, there) = (fleet.addr(i), fleet.addr(0));
                fleet.around(i, Some(lost()), Some(lost()));
                fleet.network.set_link(here, there, Link::default());
                fleet.network.set_link(there, here, Link::default());
            }
            Duration::MAX
        }));
    }
    rows
}

pub(super) fn partition(options: &Options) -> Vec<Row> {
    let nodes = options.nodes.unwrap_or(32);
    let mut rows = Vec::new();
    for (what, apart) in [("half", nodes / 2), ("one", 1)] {
        // No node counts as faulty, so the "false" columns count what each side of the partition reports
        // about the other side.
        let lasts = Duration::from_secs(600);
        let failure = PartialFailure { what, nodes, faulty: 0, lasts, has_seeds: false };
        rows.extend(failure.rows(options, async |fleet, _, _| {
            let all: Vec<_> = (0..nodes).map(|i| fleet.addr(i)).collect();
            fleet.network.partition(&all[nodes - apart..], &all[..nodes - apart]);
            Duration::MAX
        }));
    }
    rows
}

pub(super) fn blackhole(options: &Options) -> Vec<Row> {
    let failure = failure("accepts and hears nothing", options.nodes.unwrap_or(64), 1, MINUTES_2);
    failure.rows(options, async |fleet, who, _| {
        let link = Link { mute: true, loss: 1.0, ..Link::default() };
        who.iter().for_each(|i| fleet.around(*i, Some(link.clone()), None));
        Duration::MAX
    })
}

pub(super) fn no_network(options: &Options) -> Vec<Row> {
    let failure = failure("sends fail", options.nodes.unwrap_or(64), 1, MINUTES_2);
    failure.rows(options, async |fleet, who, _| {
        for &i in who {
            fleet.network.fail_sends(fleet.addr(i), Some(ErrorKind::NetworkUnreachable));
            fleet.around(i, Some(lost()), Some(lost()));
        }
        Duration::MAX
    })
}

/// I11: some members block for a minute, like a process stopped by a signal or a migrating virtual machine.
/// They neither send nor receive. Their timers keep running, which is worse than a real pause, because they
/// suspect all peers when they resume.
pub(super) fn stopped(options: &Options) -> Vec<Row> {
    let n = options.nodes.unwrap_or(200);
    let mut rows = Vec::new();
    for percent in [1, 10] {
        let what = format!("{percent} % stop");
        let failure = failure(&what, n, (n * percent / 100).max(1), Duration::from_secs(60));
        rows.extend(failure.rows(options, async |fleet, who, _| {
            who.iter().for_each(|i| fleet.network.pause(fleet.addr(*i)));
            Duration::MAX
        }));
    }
    rows
}
