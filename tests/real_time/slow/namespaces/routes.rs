//! Agents on hosts whose default route is IPv4, but which share only an IPv6 network, as on Fly.io.

use memberlist_slow_tests::host_cluster::{Cluster, agent, name};
use memberlist_slow_tests::netns::{Network, allowed};
use memberlist_tests::programs;
use memberlist_tests::secs;

const HOSTS: usize = 3;

/// Builds hosts on which each IPv4 address is in a separate network, whose gateway does not exist.
fn ipv6_network() -> Network {
    let network = Network::build("routes", HOSTS);
    for host in 1..=HOSTS {
        for words in [
            "-4 addr flush dev eth0".to_owned(),
            format!("addr add 172.19.{host}.2/24 dev eth0"),
            format!("route add default via 172.19.{host}.1"),
            format!("addr add fd77::{host}/64 dev eth0 nodad"),
        ] {
            assert!(
                network.exec(host, "ip").args(words.split(' ')).status().unwrap().success(),
                "ip {words}"
            );
        }
    }
    network
}

#[test]
fn hosts_that_share_only_ipv6_advertise_their_ipv6_addresses() {
    let Some(network) = allowed().then(ipv6_network) else { return };
    // The first host has no seeds.
    let mut cluster = Cluster::run(network, |network, host| {
        let join = if host == 1 { "" } else { "--join [fd77::1]:7946" };
        agent(network, host, &programs::agent(), &format!("--bind [::]:7946 {join}"))
    });
    cluster.wait("the cluster has formed", secs(60), Cluster::agree);
    cluster.watch(secs(20));
    let joined = cluster.event_details(0, "joined");
    for host in 1..=HOSTS {
        let (name, addr) = (name(host), format!("[fd77::{host}]:7946"));
        let knows = |peer| joined.contains(&(peer, &*name, &*addr));
        assert!(cluster.others(host).all(knows), "{name}:\n{}", cluster.format_history());
    }
    assert_eq!(cluster.event_details(0, "dead"), [], "{}", cluster.format_history());
    assert!(cluster.agree(), "{}", cluster.format_history());
}
