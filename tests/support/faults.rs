//! The faults that campaigns share, beyond the single calls of `TestCluster`, which is released API.

use std::net::SocketAddr;
use std::time::Duration;

use actix_memberlist::network::memory::{Link, MemoryNetwork};
use actix_memberlist::testing::{Replica, TestCluster};
use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::campaign::spawn;

/// Returns the current number of a running replica. The number changes whenever an older replica stops.
pub fn number_of(cluster: &TestCluster, replica: &Replica) -> usize {
    let number = cluster.replicas().iter().position(|other| other.addr() == replica.addr());
    number.expect("the replica should be running")
}

/// Kills replicas. Their hosts reset the open connections, and refuse new connections.
pub async fn crash(cluster: &TestCluster, victims: &[Replica]) {
    for victim in victims {
        cluster.kill(number_of(cluster, victim)).await;
    }
}

/// Kills replicas together with their hosts, so that their peers receive nothing at all.
pub async fn lose_hosts(cluster: &TestCluster, victims: &[Replica]) {
    for victim in victims {
        cluster.network().unplug(victim.addr());
    }
    crash(cluster, victims).await;
}

/// Pauses replicas concurrently, and returns when they resume.
pub async fn pause(cluster: &TestCluster, victims: &[Replica], duration: Duration) {
    join_all(victims.iter().map(|victim| cluster.pause(number_of(cluster, victim), duration))).await;
}

/// Partitions replicas from all other replicas, until `TestCluster::heal`.
pub fn isolate(cluster: &TestCluster, victims: &[Replica]) {
    let isolated: Vec<_> = victims.iter().map(|victim| number_of(cluster, victim)).collect();
    let others: Vec<_> = (0..cluster.replicas().len()).filter(|number| !isolated.contains(number)).collect();
    cluster.partition(&isolated, &others);
}

/// Sets the round trip between a host and all its peers. `None` restores the usual round trip.
pub fn set_round_trip(network: &MemoryNetwork, host: SocketAddr, round_trip: Option<Duration>) {
    let link = round_trip.map(|time| Link { latency: time / 2..time / 2, ..Link::default() });
    network.set_outward(host, link.clone());
    network.set_inward(host, link);
}

/// Blocks traffic from `from` to `to`, or in both directions, and restores it after `time`.
pub fn cut_for(network: MemoryNetwork, from: SocketAddr, to: SocketAddr, both_ways: bool, time: Duration) {
    network.cut(from, to);
    if both_ways {
        network.cut(to, from);
    }
    spawn(async move {
        sleep(time).await;
        network.heal_link(from, to);
        network.heal_link(to, from);
    });
}

/// Stalls the connections from `from` to `to` for `time`. Datagrams still pass.
pub fn stall_for(network: MemoryNetwork, from: SocketAddr, to: SocketAddr, time: Duration) {
    network.set_link(from, to, Link { mute: true, ..Link::default() });
    spawn(sleep(time).map(move |()| network.set_link(from, to, Link::default())));
}

/// Holds back all traffic of a host for `time`.
pub fn pause_for(network: MemoryNetwork, host: SocketAddr, time: Duration) {
    network.pause(host);
    spawn(sleep(time).map(move |()| network.resume(host)));
}
