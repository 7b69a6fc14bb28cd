//! Cluster admission: allowed networks, version compatibility, other wire versions, and the advertised
//! address of a node that binds to all interfaces.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context as Cx, Poll};

use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::member_info::VersionRange;
use actix_memberlist::network::{Connection, Dialing, Endpoint, Host, Interface, Network, SystemNetwork};
use actix_memberlist::testing::memory::Link;
use actix_memberlist::{Cluster, Config, MemberState, StartError, Until, Wire};
use memberlist_tests::altered_network::{Alteration, Altered};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::started;
use memberlist_tests::moving_host::{Machine, anywhere};
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::names;

fn allowing(nets: &[&str]) -> Config {
    let nets = nets.iter().map(|net| net.parse().expect("a network")).collect();
    Config { cidrs_allowed: Some(nets), ..Config::lan() }
}

/// Starts a node with the given name, address and configuration.
async fn node(world: &World, name: &str, at: &str, config: Config) -> Cluster {
    let node = world.renamed(0, name).config(config).bind_addr(at);
    node.rng_seed(name.bytes().map(u64::from).sum()).start().await.expect("a node starts")
}

fn only_failure(error: JoinError) -> JoinError {
    match error {
        JoinError::NoneReached(mut failed) if failed.len() == 1 => failed.remove(0).1,
        other => other,
    }
}

async fn join(node: &Cluster, seed: &str) -> Result<(), JoinError> {
    node.join(&[seed]).await.map(drop).map_err(only_failure)
}

fn dropped(node: &Cluster, reason: &str) -> u64 {
    node.metrics().dropped[reason]
}

#[test]
fn nodes_in_different_allowed_networks_can_join() {
    paused(async {
        let world = World::new(14, Config::lan());
        let a = node(&world, "a", "10.1.0.1:7946", allowing(&["10.0.0.0/8"])).await;
        let b = node(&world, "b", "10.2.0.1:7946", allowing(&["10.0.0.0/8"])).await;
        join(&b, "10.1.0.1").await.expect("b is allowed");
        for node in [&a, &b] {
            assert!(node.ready(Until::Members(2), secs(5)).await.unwrap().is_met());
        }
    });
}

#[test]
fn packets_and_members_outside_the_allowed_networks_are_dropped() {
    paused(async {
        let world = World::new(14, Config::lan());
        let list = ["10.1.0.0/24", "10.2.0.0/24"];
        let a = node(&world, "a", "10.1.0.1:7946", allowing(&list)).await;
        let b = node(&world, "b", "10.2.0.1:7946", allowing(&list)).await;
        join(&b, "10.1.0.1").await.expect("b is allowed");

        // The rogue node allows all networks, but no member allows the rogue's network.
        let rogue = node(&world, "rogue", "10.3.0.1:7946", Config::lan()).await;
        let refused = join(&rogue, "10.1.0.1").await;
        assert!(matches!(refused, Err(JoinError::NoAnswer(_))), "{refused:?}");
        assert_eq!(names(&rogue), ["rogue"], "the rogue must not learn of any member");
        assert_eq!(dropped(&a, "not_allowed_stream"), 1);
        assert_eq!(a.metrics().streams_accepted, 1, "only the stream from b is accepted");

        // Members do not dial addresses outside the allowed networks.
        let outside = "10.3.0.1:7946".parse().expect("an address");
        assert_eq!(join(&a, "10.3.0.1").await, Err(JoinError::NotAllowed(outside)));

        // A member without an allow list accepts the rogue, but does not spread it to other members.
        let open = node(&world, "open", "10.2.0.2:7946", Config::lan()).await;
        join(&open, "10.1.0.1").await.expect("the address is allowed");
        join(&rogue, "10.2.0.2").await.expect("the seed allows all networks");
        tokio::time::sleep(secs(60)).await;
        assert_eq!(names(&open), ["a", "b", "open", "rogue"]);
        for node in [&a, &b] {
            assert_eq!(names(node), ["a", "b", "open"]);
            assert!(dropped(node, "not_allowed_member") > 0 && dropped(node, "not_allowed_packet") > 0);
        }
    });
}

#[test]
fn member_with_a_disallowed_address_is_refused_over_an_allowed_stream() {
    paused(async {
        let world = World::new(14, Config::lan());
        let a = node(&world, "a", "10.1.0.1:7946", allowing(&["10.1.0.0/24"])).await;
        let liar = world.renamed(0, "liar").bind_addr("10.1.0.9:7946");
        let liar = liar.advertise_addr("10.9.9.9:7946");
        let liar = liar.start().await.expect("a node starts");
        assert_eq!(join(&liar, "10.1.0.1").await, Err(JoinError::Refused(Refusal::Address)));
        assert_eq!(join(&a, "10.1.0.9").await, Err(JoinError::Refused(Refusal::Address)));
        assert!(Refusal::Address.to_string().contains("cidrs_allowed"));
        assert_eq!(names(&a), ["a"]);
        assert_eq!(dropped(&a, "refused_address"), 2);
    });
}

#[test]
fn empty_network_list_isolates_a_node_and_self_denial_stops_its_start() {
    paused(async {
        let world = World::new(14, Config::lan());
        let alone = node(&world, "alone", "10.1.0.1:7946", allowing(&[])).await;
        let other = node(&world, "other", "10.1.0.2:7946", Config::lan()).await;
        let refused = join(&other, "10.1.0.1").await.unwrap_err();
        assert!(refused.to_string().contains("cidrs_allowed"), "{refused}");
        assert!(matches!(join(&alone, "10.1.0.2").await, Err(JoinError::NotAllowed(_))));
        assert_eq!((names(&alone), alone.view().local().state), (vec!["alone".into()], MemberState::Alive));

        let denied = world.builder(3).config(allowing(&["192.168.0.0/16"])).start().await;
        let Err(StartError::Config(error)) = denied else { panic!("the start must fail") };
        assert_eq!(error.field, "cidrs_allowed");
        assert!(error.limit.contains("10.0.0.4"), "{error}");
    });
}

#[test]
fn warning_of_an_excluded_node_names_the_allow_list_in_its_reason_and_its_advice() {
    Log::of(|log| async move {
        let mut world = World::new(14, Config::lan());
        world.add(world.builder(0).config(allowing(&["10.0.0.1/32"]))).await;
        world.add(world.builder(1).seeds(seed(0))).await;
        tokio::time::sleep(secs(100)).await;

        let [warning] = &log.with("too few seeds could be joined")[..] else { panic!("{:?}", log.lines()) };
        let (reason, advice) = warning.fields.split_once("advice=").expect("the warning has advice");
        assert!(reason.contains("the seed's cidrs_allowed"), "{reason}");
        assert!(advice.contains("cidrs_allowed"), "{advice}");
    });
}

fn speaking(min: u8, max: u8, current: u8) -> Config {
    Config { delegate_version: VersionRange { min, max, current }, ..Config::lan() }
}

#[test]
fn incompatible_version_is_refused_on_both_sides() {
    paused(async {
        let world = World::new(5, Config::lan());
        let old = node(&world, "old", "10.0.0.1:7946", speaking(1, 1, 1)).await;
        let new = node(&world, "new", "10.0.0.2:7946", speaking(1, 2, 2)).await;
        for (dialler, at) in [(&new, "10.0.0.1"), (&old, "10.0.0.2")] {
            assert_eq!(join(dialler, at).await, Err(JoinError::Refused(Refusal::Version)));
        }
        // Each node has refused one incoming join.
        assert_eq!([&old, &new].map(|node| dropped(node, "refused_version")), [1, 1]);
        assert_eq!([&old, &new].map(names), [["old"], ["new"]]);
    });
}

#[test]
fn join_is_refused_while_any_live_member_is_incompatible() {
    for wire in [Wire::Native, Wire::HashiCorp] {
        paused(async {
            let world = World::new(5, Config::lan());
            let config = |min, max, current| Config { wire, ..speaking(min, max, current) };
            let old = node(&world, "old", "10.0.0.1:7946", config(1, 1, 1)).await;
            let both = node(&world, "both", "10.0.0.2:7946", config(1, 2, 1)).await;
            let new = node(&world, "new", "10.0.0.3:7946", config(1, 2, 2)).await;
            join(&both, "10.0.0.1").await.expect("the versions are compatible");

            for (dialler, at) in [(&new, "10.0.0.2"), (&both, "10.0.0.3")] {
                let refused = join(dialler, at).await.unwrap_err();
                assert!(refused.to_string().contains("incompatible protocol versions"), "{refused}");
            }
            tokio::time::sleep(secs(60)).await;
            assert_eq!(
                [&old, &both, &new].map(names),
                [vec!["both", "old"], vec!["both", "old"], vec!["new"]]
            );

            old.leave(secs(5)).await.expect("the node is running");
            join(&new, "10.0.0.2").await.expect("the incompatible member has left");
        });
    }
}

#[test]
fn seed_admits_only_one_of_two_incompatible_nodes_that_join_concurrently() {
    paused(async {
        let world = World::new(5, Config::lan());
        world.network.set_default(Link { latency: ms(1)..ms(1), ..Link::default() });
        let old = node(&world, "old", "10.0.0.1:7946", speaking(1, 1, 1)).await;
        let both = node(&world, "both", "10.0.0.2:7946", speaking(1, 2, 1)).await;
        let new = node(&world, "new", "10.0.0.3:7946", speaking(1, 2, 2)).await;

        let (first, second) = tokio::join!(join(&old, "10.0.0.2"), join(&new, "10.0.0.2"));
        assert_ne!(first.is_ok(), second.is_ok());
        assert_eq!(names(&both).len(), 2);
    });
}

#[test]
fn last_old_member_can_restart_with_a_version_that_it_did_not_support() {
    paused(async {
        let world = World::new(5, Config::lan());
        let old = node(&world, "web", "10.0.0.1:7946", speaking(1, 1, 1)).await;
        let _both = node(&world, "both", "10.0.0.2:7946", speaking(1, 2, 1)).await;
        join(&old, "10.0.0.2").await.expect("the versions are compatible");

        old.shutdown().await;
        let new = node(&world, "web", "10.0.0.1:7946", speaking(1, 2, 2)).await;
        join(&new, "10.0.0.2").await.expect("the previous instance does not count");
    });
}

/// Such a cluster forms if an incompatible member returns after it was declared dead.
#[test]
fn member_between_two_versions_spreads_neither_to_the_other() {
    paused(async {
        let world = World::new(5, Config::lan());
        let old = node(&world, "old", "10.0.0.1:7946", speaking(1, 1, 1)).await;
        let both = node(&world, "both", "10.0.0.2:7946", speaking(1, 2, 1)).await;
        let new = node(&world, "new", "10.0.0.3:7946", speaking(1, 2, 2)).await;
        join(&both, "10.0.0.1").await.expect("the versions are compatible");
        world.network.unplug(addr(0));
        tokio::time::sleep(secs(20)).await;
        join(&new, "10.0.0.2").await.expect("the incompatible member is dead");
        world.network.plug_in(addr(0));
        tokio::time::sleep(secs(120)).await;
        let expected = [vec!["both", "old"], vec!["both", "new", "old"], vec!["both", "new"]];
        assert_eq!([&old, &both, &new].map(names), expected);
        assert!(dropped(&old, "incompatible") > 0 && dropped(&new, "incompatible") > 0);
        for node in [&old, &both, &new] {
            assert_eq!(
                dropped(node, "refused_version"),
                0,
                "a push/pull is accepted even if it lists incompatible members"
            );
            assert!(node.view().all().all(|m| m.state == MemberState::Alive), "{:?}", node.view());
        }
        assert_eq!(both.view().get("new").map(|m| m.versions.delegate.current), Some(2));
    });
}

/// A connection that rejects writes but still has a response to read.
struct HalfClosed(&'static [u8]);

impl AsyncRead for HalfClosed {
    fn poll_read(mut self: Pin<&mut Self>, _: &mut Cx<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (now, later) = self.0.split_at(buf.remaining().min(self.0.len()));
        buf.put_slice(now);
        self.0 = later;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HalfClosed {
    fn poll_write(self: Pin<&mut Self>, _: &mut Cx<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Cx<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Cx<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Makes every dial return a [`HalfClosed`] connection.
#[derive(Clone)]
struct HalfClosing(&'static [u8]);

impl Alteration for HalfClosing {
    fn dial(&self, _: &dyn Endpoint, _: SocketAddr) -> Dialing {
        let connection: Box<dyn Connection> = Box::new(HalfClosed(self.0));
        Box::pin(async { Ok(connection) })
    }
}

/// A node of a later wire version may answer and close the stream after its first byte.
#[test]
fn a_peer_that_is_refused_while_it_still_writes_reads_the_reason() {
    paused(async {
        let cases: [(&[u8], JoinError); 2] = [
            (&[0xFF, 0xFF, 0xFF, 0xFF, 0xB2, 0xB2], JoinError::Refused(Refusal::Wire)),
            (&[], JoinError::NoAnswer(addr(1))),
        ];
        for (answer, expected) in cases {
            let world = World::new(6, Config::lan());
            let network = Altered(world.network.clone(), HalfClosing(answer));
            let node = started(world.builder(0).network(network)).await;
            assert_eq!(join(&node, "10.0.0.2").await, Err(expected));
        }
    });
}

fn host(ips: &[&str]) -> Host {
    let interface = |ip: &&str| Interface { name: "eth".into(), ip: ip.parse().expect("an IP"), up: true };
    Host { routed: Vec::new(), interfaces: ips.iter().map(interface).collect() }
}

#[test]
fn node_bound_to_all_interfaces_advertises_a_host_address() {
    paused(async {
        let world = World::new(1, Config::lan());
        let start =
            |host| world.builder(0).bind_addr(anywhere()).network(Machine::new(&world, &[0], host)).start();
        let node = start(host(&["127.0.0.1", "169.254.0.1", "192.168.7.7"])).await.expect("the node starts");
        assert_eq!(node.view().local().addr, "192.168.7.7:7946".parse().expect("an address"));

        let nowhere = start(host(&["127.0.0.1", "169.254.0.1"])).await;
        let Err(StartError::Config(error)) = nowhere else { panic!("the start must fail") };
        assert!(error.field == "advertise" && error.limit.contains(".advertise_addr(..)"), "{error}");
    });
}

#[test]
fn the_system_knows_its_own_interfaces() {
    let host = SystemNetwork.host();
    let loopback: [IpAddr; 2] = [[127, 0, 0, 1].into(), std::net::Ipv6Addr::LOCALHOST.into()];
    assert!(host.interfaces.iter().any(|one| one.up && loopback.contains(&one.ip)), "{host:?}");
    for ip in &host.routed {
        assert!(host.interfaces.iter().any(|one| one.ip == *ip), "{ip} {host:?}");
    }
}
