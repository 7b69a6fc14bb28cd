//! `Registration::known`, which waits until all members have a registration.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::network::memory::Link;
use actix_memberlist::{Config, MemberState, Stopped};
use actix_memberlist_services::{NotKnown, Registration, Services};
use memberlist_tests::campaign::seeds;
use memberlist_tests::{World, addr, ms, paused, secs};
use tokio::time::{Instant, sleep};

use super::actors::{Desk, Price, Quote, cluster, subscriber, with_cluster};

fn desk(services: &Services, name: &str) -> Registration {
    services.register::<Quote>(name, Desk(1).start()).unwrap()
}

#[test]
fn registration_that_is_known_is_found_and_reached_by_each_member() {
    paused(async {
        for seed in seeds(0..20) {
            let (world, nodes) = cluster(seed, 4).await;
            // Half of the datagrams are lost, including registry broadcasts.
            for other in 1..4 {
                world.network.set_link(addr(0), addr(other), Link { loss: 0.5, ..Link::default() });
            }
            for i in 0..5 {
                let name = format!("desk/{i}");
                let registered = desk(&nodes[0], &name);
                registered.known(secs(20)).await.unwrap();
                assert!(nodes.iter().all(|node| node.find::<Quote>(&name).is_ok()), "seed {seed}");
                drop(registered);
            }
            let (recorder, _heard) = subscriber();
            let subscribed = nodes[0].topic::<Price>("prices").subscribe(recorder).unwrap();
            subscribed.known(secs(20)).await.unwrap();
            for node in &nodes {
                let reach = node.topic::<Price>("prices").publish(&Price(1)).unwrap().await;
                assert_eq!(reach.reached, [world.id(0)], "seed {seed}");
            }
        }
    });
}

#[test]
fn registration_reports_unresponsive_members_and_ignores_dead_members() {
    with_cluster(1, 3, async |world, nodes| {
        world.network.partition(&[addr(0)], &[addr(2)]);
        let registered = desk(&nodes[0], "desk");
        let began = Instant::now();
        assert_eq!(registered.known(ms(500)).await, Err(NotKnown::Silent(vec![world.id(2)])));
        assert_eq!(began.elapsed().as_millis(), 500);
        world.network.partition(&[addr(1)], &[addr(2)]);
        registered.known(secs(120)).await.unwrap();
        assert!(!world.all_hold(0..1, 2, MemberState::Alive));
    });
}

#[test]
fn registration_does_not_wait_for_members_without_a_registry() {
    paused(async {
        let world = World::cluster(2, Config::lan(), 2).await;
        let services = Services::start(&world.nodes[0]).await.unwrap();
        let registered = desk(&services, "desk");
        registered.known(secs(1)).await.unwrap();
        world.network.cut(addr(0), addr(1));
        let known = registered.known(Duration::MAX / 4);
        sleep(ms(10)).await;
        world.nodes[0].shutdown().await;
        assert_eq!(known.await, Err(NotKnown::Stopped(Stopped)));
    });
}
