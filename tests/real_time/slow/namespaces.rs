//! Network fault tests. Each host is a network namespace that runs one agent with the `lan` preset. The
//! script `tests/support/scripts/netns` builds, partitions and heals the networks.
//!
//! These tests run only with `NETNS=1`, as root. If the machine cannot build the networks, the tests print
//! the reason and are skipped. With `NETNS=require` they fail instead.

use std::time::{Duration, Instant};

use actix_memberlist::Config;
use memberlist_protocol::membership::suspicion::Bounds;
use memberlist_slow_tests::host_cluster::{Cluster, SeenAs, name};
use memberlist_slow_tests::netns::allowed;
use memberlist_tests::secs;

mod detection;
mod routes;

/// The guaranteed maximum time from healing the network until all views agree.
const HEAL_TIMEOUT: Duration = secs(30);

/// How long the views must continue to agree.
const STABLE_PERIOD: Duration = secs(10);

/// Returns how long a partition lasts after both sides declare each other dead: until gossip to dead members
/// has stopped.
fn silence() -> Duration {
    Config::lan().gossip_to_the_dead_time + secs(5)
}

/// Returns the maximum time from a crash until all nodes detect it, using the bound from `timing.rs`.
fn crash(hosts: usize) -> Duration {
    let config = Config::lan();
    let probes = config.probe_interval * (2 * u32::try_from(hosts).unwrap());
    probes + Bounds::new(&config, hosts).max + 4 * config.gossip_interval
}

/// Waits until all views agree after the network heals, then checks that no member is declared dead.
fn heal(cluster: &mut Cluster) {
    cluster.wait("all agree", HEAL_TIMEOUT, Cluster::agree);
    let from = cluster.watch(STABLE_PERIOD);
    assert_eq!(cluster.event_details(from, "dead"), [], "{}", cluster.format_history());
}

#[test]
fn partitioned_halves_converge_within_30_s_of_healing() {
    let Some(mut cluster) = allowed().then(|| Cluster::form("halves", 16)) else { return };
    let halves = [1..=8, 9..=16];
    cluster.netns("cut 1-8 9-16");
    // Detection is slower when half of the cluster disappears at once. Fewer peers can confirm a suspicion,
    // and a node whose probes fail first degrades its own health score.
    cluster.wait("each half declares the other half dead", 2 * crash(16), |cluster| {
        let [one, two] = &halves;
        one.clone().all(|host| cluster.all_see(two.clone(), host, SeenAs::Dead))
            && two.clone().all(|host| cluster.all_see(one.clone(), host, SeenAs::Dead))
    });
    cluster.watch(silence());
    for half in &halves {
        for host in half.clone() {
            assert!(
                cluster.all_see(half.clone(), host, SeenAs::Alive),
                "host {host}:\n{}",
                cluster.format_history()
            );
        }
    }
    cluster.netns("mend");
    heal(&mut cluster);
}

/// Which packets of a host are lost.
#[derive(PartialEq)]
enum Lost {
    Outbound,
    Inbound,
    All,
}

/// Isolates one of six hosts with the `cut` command, then reconnects the host with the `mend` command.
fn lose(network: &str, lost: &Lost, cut: &str, mend: &str) {
    let Some(mut cluster) = allowed().then(|| Cluster::form(network, 6)) else { return };
    let others = cluster.others(3);
    cluster.netns(cut);
    let from = cluster.position();
    let limit = Instant::now() + crash(6);
    cluster.broadcast(&[1, 3]);
    let left = limit.saturating_duration_since(Instant::now());
    cluster.wait("the peers declare host 3 dead", left, |cluster| {
        cluster.all_see(others.clone(), 3, SeenAs::Dead)
    });
    cluster.watch(silence());
    // Packets were lost only in the intended direction.
    assert_eq!(cluster.has_received(from, [3], 1), *lost == Lost::Outbound, "{}", cluster.format_history());
    assert_eq!(cluster.has_received(from, others, 3), *lost == Lost::Inbound, "{}", cluster.format_history());
    // The peers do not declare each other dead, even if they receive host 3's suspicions.
    let wrong = |(who, whom, _): &(usize, &str, &str)| *who != 3 && *whom != name(3);
    assert!(
        !cluster.event_details(from, "dead").iter().any(wrong),
        "a healthy host was declared dead:\n{}",
        cluster.format_history()
    );
    cluster.netns(mend);
    heal(&mut cluster);
    // Host 3's suspicions may still circulate briefly. The peers could always reach each other, so they must
    // not suspect each other.
    let own = |said: &(usize, &str, &str)| wrong(said) && !said.2.starts_with("by host-3,");
    assert!(
        !cluster.event_details(from, "dead").iter().any(own),
        "healthy hosts declared each other dead:\n{}",
        cluster.format_history()
    );
}

#[test]
fn host_that_cannot_send_is_declared_dead_and_recovers() {
    lose("mute", &Lost::Outbound, "cut 3 1-6 --one-way", "mend");
}

#[test]
fn host_that_cannot_receive_is_declared_dead_and_its_peers_stay_alive() {
    lose("deaf", &Lost::Inbound, "cut 1-6 3 --one-way", "mend");
}

#[test]
fn unplugged_host_is_declared_dead_and_recovers() {
    lose("cable", &Lost::All, "unplug 3", "plug 3");
}

#[test]
fn peers_learn_the_new_address_of_a_host() {
    let Some(mut cluster) = allowed().then(|| Cluster::form_anywhere("move", 5)) else { return };
    let from = cluster.position();
    cluster.netns("move 3");
    // Allow for three address checks by the node, plus the time for the update to spread.
    cluster.wait("all know host 3 by its new address", secs(20), |cluster| {
        let updates =
            [cluster.event_details(from, "updated"), cluster.event_details(from, "joined")].concat();
        let knows = |host| updates.contains(&(host, &*name(3), "10.77.0.103:7946"));
        cluster.others(3).all(knows) && cluster.agree()
    });
    let from = cluster.watch(STABLE_PERIOD);
    assert_eq!(cluster.event_details(from, "dead"), [], "{}", cluster.format_history());
}

#[test]
fn hosts_without_udp_to_some_or_all_others_are_not_suspected() {
    let Some(mut cluster) = allowed().then(|| Cluster::form("udp", 6)) else { return };
    cluster.netns("cut 3 1-6 --udp");
    cluster.netns("cut 1 2 --udp");
    let from = cluster.watch(secs(30));
    for kind in ["suspected", "dead"] {
        assert_eq!(cluster.event_details(from, kind), [], "{kind}:\n{}", cluster.format_history());
    }
    // Verify that datagrams were actually dropped.
    assert!(cluster.lost_udp(&[3], &[1, 2, 4, 5, 6]), "{}", cluster.format_history());
    assert!(cluster.lost_udp(&[1, 2, 4, 5, 6], &[3]), "{}", cluster.format_history());
}

/// Timeout for a host to log why it is unreachable.
const TIMEOUT: Duration = secs(60);

/// Makes all three hosts broadcast a burst of lines, and checks that each line reaches both peers.
fn talk(cluster: &mut Cluster) {
    let from = cluster.position();
    let lines = 100;
    cluster.broadcast_burst(&[1, 2, 3], lines);
    cluster.wait("all hosts have received each line", secs(30), |cluster| {
        (1..=3).all(|who| cluster.others(who).all(|whom| cluster.lines_received(from, who, whom) == lines))
    });
}

#[test]
fn host_with_a_mistyped_advertise_address_logs_the_cause() {
    let mistyped = |host| if host == 3 { "--advertise 10.77.0.13:7946" } else { "" };
    let Some(mut cluster) = allowed().then(|| Cluster::start("mistyped", 3, mistyped)) else { return };
    cluster.wait("host 3 has logged why it is unreachable", TIMEOUT, |cluster| {
        cluster.logged(3, &["peers try to reach it at 10.77.0.13:7946, which is not an address of this host"])
    });
}

#[test]
fn host_with_blocked_udp_logs_the_cause_and_no_broadcast_is_lost() {
    let Some(mut cluster) = allowed().then(|| Cluster::form("blocked", 3)) else { return };
    cluster.netns("cut 3 1-2 --udp");
    cluster.wait("host 3 has logged that UDP is blocked", TIMEOUT, |cluster| cluster.lost_udp(&[3], &[1, 2]));
    talk(&mut cluster);
}

#[test]
fn host_behind_an_mtu_of_1280_bytes_misses_no_broadcast() {
    let Some(mut cluster) = allowed().then(|| Cluster::form("narrow", 3)) else { return };
    cluster.netns("narrow 3 1280");
    talk(&mut cluster);
}
