//! Every call with a timeout accepts `Duration::MAX`. Key rotation, rate limits and Raft test this themselves.

use std::io;
use std::time::Duration;

use actix::Actor;
use actix_memberlist::internal::refresh;
use actix_memberlist::{Cluster, GracefulShutdown, MapOptions, Select, Until};
use actix_memberlist_services::Services;
use futures_util::StreamExt;
use futures_util::future::join_all;

use super::work::{Item, Worker, with_workers};

const ENDLESS: Duration = Duration::MAX;

#[test]
fn calls_of_a_node_accept_an_endless_timeout() {
    with_workers(async |world, _| {
        let node = &world.nodes[0];
        assert!(node.ready(Until::Members(3), ENDLESS).await.unwrap().is_met());
        assert_eq!(world.peer(0, 1).ask(&Item(0), ENDLESS).await, Ok(()));
        assert_eq!(node.loopback().ask_wait(&Item(0), ENDLESS).await.unwrap().await, Ok(()));
        assert!(
            node.ask_all(Select::Others, &Item(0), ENDLESS).all(async |(_, result)| result.is_ok()).await
        );

        let open =
            async |node: &Cluster| node.shared_map_with::<u32, u32>("map", MapOptions::new()).await.unwrap();
        let maps = join_all(world.nodes.iter().map(open)).await;
        maps[0].insert(1, 2).unwrap();
        assert!(maps[0].flush(ENDLESS).await.is_complete());
        assert!(refresh(&maps[1], ENDLESS).await.is_complete());
        assert!(maps[2].close(ENDLESS).await.is_complete());

        assert!(node.leave(ENDLESS).await.unwrap().announced);
    });
}

#[test]
fn shutdown_accepts_an_endless_deadline() {
    with_workers(async |world, _| {
        let shutdown = GracefulShutdown::manual(&world.nodes[0]).deadline(ENDLESS);
        let server = async {
            shutdown.stop_serving().await;
            io::Result::Ok(())
        };

        shutdown.begin();
        let report = shutdown.run(server).await.unwrap();
        assert!(report.announced && !report.requests_abandoned, "{report:?}");
    });
}

#[test]
fn calls_of_the_services_accept_an_endless_timeout() {
    with_workers(async |world, log| {
        let services =
            join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
        let registration = services[0].register::<Item>("worker", Worker.start()).unwrap();
        assert_eq!(registration.known(ENDLESS).await, Ok(()));
        assert_eq!(services[1].find("worker").unwrap().ask(&Item(0), ENDLESS).await, Ok(()));
        assert_eq!(services[1].recipient("worker", ENDLESS).unwrap().send(Item(0)).await, Ok(()));

        let host = |services: &Services| {
            services
                .keyed("keys", async |_| Ok(Worker))
                .handles::<Item>()
                .stop_within(ENDLESS)
                .start()
                .unwrap()
        };
        let hosts: Vec<_> = services.iter().map(host).collect();
        assert_eq!(hosts[0].at("key").ask(&Item(0), ENDLESS).await, Ok(()));
        assert!(world.nodes[0].leave(ENDLESS).await.unwrap().announced);
        assert!(log.with("panic").is_empty());
    });
}
