//! Seeds given by name, with a DNS server on loopback or a custom resolver in virtual time.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};

use actix_memberlist::discover::{FromDns, JoinError, Resolver};
use actix_memberlist::{ClusterBuilder, Config, DnsResolver, SystemResolver, Until};
use hickory_proto::rr::RecordType;
use memberlist_tests::dns::DnsServer;
use memberlist_tests::loopback::{WAIT_LIMIT, dead_port, local, patient, port, real, started, wait_until};
use memberlist_tests::{ms, secs};
use tokio::time::Instant;

const V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

fn using(dns: &DnsServer, name: &str) -> ClusterBuilder {
    local(name).resolver(DnsResolver::with_servers(&[dns.addr()]))
}

/// Returns settings whose lookups time out after 3 s, before the resolver gives up on a server.
fn short_lookups() -> Config {
    Config { join_timeout: secs(4), ..patient() }
}

#[test]
fn a_name_that_resolves_only_later_is_joined_once_it_does() {
    real(async {
        let dns = DnsServer::start();
        let a = started(local("a")).await;
        let b = started(using(&dns, "b").seeds(FromDns::new(format!("late.example.:{}", port(&a))))).await;
        let asked = || dns.asked().iter().filter(|asked| asked.name == "late.example.").count();
        // Expect two queries per address family, because the node retries after NXDOMAIN.
        wait_until("it asks again", || asked() >= 4).await;
        assert_eq!(b.view().alive_count(), 1);
        dns.host("late.example.", &[V4]);
        assert!(b.ready(Until::Members(2), WAIT_LIMIT).await.unwrap().is_met());
        assert_eq!(b.metrics().discoveries_failed, 0);
    });
}

#[test]
fn changed_dns_name_is_resolved_again_regardless_of_its_ttl() {
    real(async {
        let dns = DnsServer::start();
        let resolver = DnsResolver::with_servers(&[dns.addr()]);
        for ip in [[127, 0, 0, 1], [127, 0, 0, 2], [127, 0, 0, 1]].map(IpAddr::from) {
            dns.host("moves.example.", &[ip]);
            let found = resolver.resolve("moves.example.", 7).await.expect("the name should be known");
            assert_eq!(found, [SocketAddr::new(ip, 7)]);
        }
    });
}

#[test]
fn truncated_udp_response_is_retried_over_tcp() {
    real(async {
        let dns = DnsServer::start();
        let a = started(local("a")).await;
        // Nothing listens on the other addresses.
        let addrs: Vec<IpAddr> = (0..60).map(|i| [127, 0, 1, i].into()).chain([V4]).collect();
        dns.host("many.example.", &addrs);
        let found = DnsResolver::with_servers(&[dns.addr()]).resolve("many.example.", 1).await;
        assert_eq!(found.expect("the name should be known").len(), 61);
        let tcp: Vec<bool> =
            dns.asked().into_iter().filter(|a| a.kind == RecordType::A).map(|a| a.tcp).collect();
        assert_eq!(tcp, [false, true]);
        let b = started(using(&dns, "b")).await;
        let joined =
            b.join(&[&format!("many.example.:{}", port(&a))]).await.expect("one address should respond");
        assert_eq!(joined.reached, [a.view().local().id.clone()]);
    });
}

#[test]
fn srv_records_provide_hosts_and_ports() {
    real(async {
        let dns = DnsServer::start();
        let (a, b) = (started(local("a")).await, started(local("b")).await);
        let (pa, pb) = (port(&a), port(&b));
        dns.service("_gossip._tcp.example.", &[("a.example.", pa), ("b.example.", pb), ("no.example.", 9)]);
        dns.host("a.example.", &[V4]);
        dns.host("b.example.", &[V4]);
        let c = started(using(&dns, "c")).await;
        let joined = c.join(&["_gossip._tcp.example"]).await.expect("a and b answer");
        let [a, b] = [a, b].map(|node| node.view().local().id.clone());
        assert_eq!(joined.reached, [a, b]);
        let none = c.join(&["_nothing._tcp.example"]).await.expect_err("there is no such service");
        assert!(none.to_string().contains("_nothing._tcp.example: name not found"), "{none}");
    });
}

#[test]
fn name_with_both_address_families_is_joined_through_either() {
    real(async {
        let dns = DnsServer::start();
        let a = started(local("a")).await;
        dns.host("both.example.", &[V4, V6]);
        let b = started(using(&dns, "b")).await;
        let joined = b.join(&[&format!("both.example:{}", port(&a))]).await.expect("IPv4 answers");
        assert_eq!(joined.reached.len(), 1);
        let both = DnsResolver::with_servers(&[dns.addr()]).resolve("both.example", 1).await;
        assert_eq!(both.expect("the name should be known").len(), 2);

        // Test the opposite case if IPv6 is available.
        if TcpListener::bind((V6, 0)).is_ok() {
            let six = |name| using(&dns, name).bind_addr((V6, 0));
            let (c, d) = (started(six("c")).await, started(six("d")).await);
            d.join(&[&format!("both.example:{}", port(&c))]).await.expect("IPv6 answers");
        }
    });
}

#[test]
fn an_unanswered_query_for_one_address_family_does_not_hold_up_the_other() {
    real(async {
        let dns = DnsServer::start();
        let a = started(local("a")).await;
        dns.host("half.example.", &[V4]);
        dns.mute("half.example.", RecordType::AAAA);
        // A join that waited for the second address family would hit the lookup timeout.
        let b = started(using(&dns, "b").config(short_lookups())).await;
        let joined = b.join(&[&format!("half.example.:{}", port(&a))]).await;
        assert_eq!(joined.map(|joined| joined.reached.len()), Ok(1));
    });
}

#[test]
fn unresponsive_dns_server_fails_only_its_own_seed() {
    real(async {
        let dns = DnsServer::start();
        for kind in [RecordType::A, RecordType::AAAA] {
            dns.mute("hangs.example.", kind);
        }
        let (a, b) = (started(local("a")).await, started(using(&dns, "b").config(short_lookups())).await);
        let error = b.join(&["hangs.example:1"]).await.expect_err("the DNS server does not respond");
        assert!(matches!(&error, JoinError::Resolve(text) if text.contains("hangs.example")), "{error}");
        assert!(error.to_string().contains("timed out after 3s"), "{error}");
        let own = format!("127.0.0.1:{}", port(&a));
        let joined = b.join(&["hangs.example:1", &own]).await.expect("node a should respond");
        assert!(matches!(&joined.failed[..], [(seed, JoinError::Resolve(_))] if seed == "hangs.example:1"));

        // Without a DNS server, a join fails immediately.
        drop(dns);
        let none = started(local("c").resolver(DnsResolver::with_servers(&[]))).await;
        let error =
            none.join(&["x.example:1", "y.example:1"]).await.expect_err("no DNS server is configured");
        let text = error.to_string();
        assert!(text.contains("x.example:1: cannot") && text.contains("y.example:1: cannot"), "{text}");
    });
}

/// Starts three servers: one resolves the name, one returns NXDOMAIN, and one never responds.
fn three_servers(name: &str) -> [DnsServer; 3] {
    let [knows, denies, silent] = [(); 3].map(|()| DnsServer::start());
    knows.host(name, &[V4]);
    for kind in [RecordType::A, RecordType::AAAA] {
        silent.mute(name, kind);
    }
    [knows, denies, silent]
}

#[test]
fn first_of_several_dns_servers_decides() {
    real(async {
        let [knows, denies, _] = three_servers("db.example.");
        let found = DnsResolver::with_servers(&[knows.addr(), denies.addr()]);
        let none = DnsResolver::with_servers(&[denies.addr(), knows.addr()]);
        for _ in 0..20 {
            assert_eq!(
                found.resolve("db.example.", 7).await.expect("the first server should resolve the name"),
                [(V4, 7).into()]
            );
            let error = none.resolve("db.example.", 7).await.expect_err("the first server returns NXDOMAIN");
            assert_eq!(error.kind(), io::ErrorKind::NotFound);
        }
    });
}

#[test]
fn unresponsive_dns_server_leaves_time_for_the_next_server() {
    real(async {
        let [knows, denies, silent] = three_servers("db.example.");
        let gone = SocketAddr::new(V4, dead_port());
        let a = started(local("a")).await;
        let seed = format!("db.example.:{}", port(&a));
        // The lookup timeout is 1.5 s.
        for (i, servers) in [
            vec![silent.addr(), knows.addr()],
            vec![silent.addr(), silent.addr(), knows.addr()],
            vec![gone, gone, knows.addr(), denies.addr()],
        ]
        .into_iter()
        .enumerate()
        {
            let b = started(local(&format!("b{i}")).resolver(DnsResolver::with_servers(&servers))).await;
            let joined = b.join(&[&seed]).await;
            assert_eq!(joined.map(|joined| joined.reached.len()), Ok(1), "{servers:?}");
        }
        // The second server's NXDOMAIN is used, although the first server does not respond.
        let start = Instant::now();
        let none = DnsResolver::with_servers(&[silent.addr(), denies.addr()]).resolve("db.example.", 7).await;
        assert_eq!(none.expect_err("the name does not exist").kind(), io::ErrorKind::NotFound);
        assert!(start.elapsed() >= ms(900), "the first server timed out after {:?}", start.elapsed());
    });
}

#[test]
fn the_systems_resolver_knows_localhost() {
    real(async {
        let (a, b) = (started(local("a")).await, started(local("b")).await);
        b.join(&[&format!("a/localhost:{}", port(&a))]).await.expect("localhost is this host");
    });
}

#[test]
fn system_resolver_finds_hosts_and_names_the_feature_for_services() {
    real(async {
        let (a, b) = (started(local("a")).await, started(local("b").resolver(SystemResolver)).await);
        b.join(&[&format!("localhost:{}", port(&a))]).await.expect("localhost is this host");
        let error = b.join(&["_gossip._tcp.example"]).await.expect_err("SRV lookups are unsupported");
        assert!(error.to_string().contains("feature `dns`"), "{error}");
    });
}
