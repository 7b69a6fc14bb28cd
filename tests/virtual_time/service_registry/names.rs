//! Named actors: lookups, watches, claims, and the removal of stopped actors.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Config, PeerMessage};
use actix_memberlist_services::{Choice, Ended, Entry, NotFound, ServiceEvent, Services, ServicesError};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, secs};
use tokio::time::sleep;

use super::actors::{Desk, PROPAGATION_DELAY, Price, Quote, Stop, with_cluster};

const ASK_TIMEOUT: Duration = secs(2);

/// Sends a request to the desk with this name, and returns the desk's number.
async fn ask(services: &Services, name: &str) -> Option<u32> {
    let found = services.find::<Quote>(name).ok()?;
    found.ask(&Quote(7), ASK_TIMEOUT).await.ok().map(|(desk, asked)| {
        assert_eq!(asked, 7);
        desk
    })
}

/// Changes reach peers after a short delay, in which `find` can miss a new actor or return an actor that has stopped.
#[test]
fn registered_actor_is_found_on_every_node_until_it_stops() {
    with_cluster(1, 3, async |_world, nodes| {
        let desk = Desk(1).start();
        nodes[0].register::<Quote>("desk/eur", desk.clone()).unwrap().detach();
        let other = nodes[0].register::<Quote>("desk/usd", Desk(2).start()).unwrap();
        sleep(PROPAGATION_DELAY).await;
        for services in &nodes {
            assert_eq!(ask(services, "desk/eur").await, Some(1));
            assert_eq!(ask(services, "desk/usd").await, Some(2), "each name should reach its own actor");
            assert_eq!(services.find::<Quote>("desk").unwrap_err(), NotFound::Name("desk".into()));
            let error = services.find::<Price>("desk/eur").unwrap_err();
            assert_eq!(error.to_string(), r#""desk/eur" handles "quote/1", not "price/1""#);
        }
        drop(other);
        desk.send(Stop).await.unwrap();
        sleep(PROPAGATION_DELAY).await;
        for services in &nodes {
            assert_eq!((services.list("desk/*").unwrap(), services.size().0), (Vec::new(), 0));
        }
    });
}

#[test]
fn registry_of_a_new_node_has_all_entries_once_it_has_started() {
    with_cluster(2, 3, async |mut world, nodes| {
        let mut kept = Vec::new();
        for i in 0..3000 {
            kept.push(nodes[i % 3].register::<Quote>(&format!("desk/{i}"), Desk(i as u32).start()).unwrap());
        }
        sleep(PROPAGATION_DELAY).await;
        // One node joins before its registry starts, and the other joins afterwards.
        for first in [true, false] {
            world.start(1).await;
            let node = world.nodes.last().unwrap().clone();
            if first {
                node.join(&["10.0.0.1:7946"]).await.unwrap();
            }
            let services = Services::start(&node).await.unwrap();
            kept.push(services.register::<Quote>("new", Desk(9).start()).unwrap());
            if first {
                assert_eq!(services.list("desk/*").unwrap().len(), 3000);
            } else {
                node.join(&["10.0.0.1:7946"]).await.unwrap();
            }
            sleep(PROPAGATION_DELAY).await;
            assert_eq!(services.list("desk/*").unwrap().len(), 3000);
            assert_eq!(ask(&services, "desk/2999").await, Some(2999));
        }
        sleep(secs(3)).await;
        assert_eq!(nodes[1].all::<Quote>("new").len(), 2);
        assert_eq!(nodes[1].size().0, 3002);
    });
}

/// Formats the events as strings.
fn describe(events: &[ServiceEvent]) -> Vec<String> {
    let of = |entry: &Entry| format!("{} on {}", entry.name(), entry.node().name());
    let text = |event: &ServiceEvent| match event {
        ServiceEvent::Snapshot(all) => {
            format!("snapshot {:?}", all.iter().map(|e| of(e)).collect::<Vec<_>>())
        }
        ServiceEvent::Up(entry) => format!("up {}", of(entry)),
        ServiceEvent::Down(entry, why) => format!("down {}: {why:?}", of(entry)),
        ServiceEvent::Unreachable(entry) => format!("unreachable {}", of(entry)),
        ServiceEvent::Reachable(entry) => format!("reachable {}", of(entry)),
        _ => "?".into(),
    };
    events.iter().map(text).collect()
}

#[test]
fn watch_reports_each_end_once_with_its_reason() {
    with_cluster(3, 5, async |world, nodes| {
        let mut kept = Vec::new();
        for (i, services) in nodes.iter().enumerate().skip(1) {
            kept.push(services.register::<Quote>("desk/eur", Desk(i as u32).start()).unwrap());
        }
        sleep(PROPAGATION_DELAY).await;
        let (heard, recorder) = record::<ServiceEvent>();
        let _watch = nodes[0].watch("desk/*", recorder).unwrap();
        let ends: Vec<_> = nodes[0].all::<Quote>("desk/eur").iter().map(|found| found.ended()).collect();
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(
            describe(&heard.take()),
            [r#"snapshot ["desk/eur on n001", "desk/eur on n002", "desk/eur on n003", "desk/eur on n004"]"#]
        );

        // One registration is dropped, one node leaves, and one crashes.
        drop(kept.remove(0));
        world.nodes[2].leave(secs(1)).await.unwrap();
        world.kill(3).await;
        sleep(secs(20)).await;
        let mut all = describe(&heard.take());
        all.sort();
        assert_eq!(
            all,
            [
                "down desk/eur on n001: Stopped",
                "down desk/eur on n002: NodeLeft",
                "down desk/eur on n003: NodeDead"
            ]
        );

        // During a partition, the watcher's node declares the other node dead. After the partition heals, the
        // watch reports that node's actor as new.
        world.network.partition(&[addr(0), addr(1)], &[addr(4)]);
        sleep(secs(60)).await;
        world.network.heal();
        sleep(secs(60)).await;
        assert_eq!(
            describe(&heard.take()),
            ["unreachable desk/eur on n004", "down desk/eur on n004: NodeDead", "up desk/eur on n004"]
        );

        let ended = futures_util::future::join_all(ends).await;
        assert_eq!(ended, [Ended::Stopped, Ended::NodeLeft, Ended::NodeDead, Ended::NodeDead]);
        assert_eq!(ask(&nodes[0], "desk/eur").await, Some(4));
    });
}

#[test]
fn lookup_returns_one_of_several_actors_by_choice() {
    with_cluster(4, 3, async |_world, nodes| {
        let _kept: Vec<_> =
            (0..3).map(|i| nodes[i].register::<Quote>("desk", Desk(i as u32).start()).unwrap()).collect();
        sleep(PROPAGATION_DELAY).await;
        let mut given = Vec::new();
        for _ in 0..6 {
            given.push(ask(&nodes[1], "desk").await.unwrap());
        }
        given.sort_unstable();
        assert_eq!(given, [0, 0, 1, 1, 2, 2], "lookups should be round-robin");
        let nearest = nodes[1].find_by::<Quote>("desk", Choice::Nearest).unwrap();
        assert_eq!(nearest.entry().node().name(), "n001");
        // Two desks have a request in flight, so the third has the least load.
        let busy: Vec<_> = nodes[1].all::<Quote>("desk").into_iter().take(2).collect();
        let mut asking: Vec<_> =
            busy.iter().map(|service| Box::pin(service.ask(&Quote(1), ASK_TIMEOUT))).collect();
        for ask in &mut asking {
            assert!(futures_util::FutureExt::now_or_never(ask.as_mut()).is_none());
        }
        let idle = nodes[1].find_by::<Quote>("desk", Choice::LeastLoaded).unwrap();
        assert_eq!(idle.entry().node().name(), "n002");
    });
}

#[test]
fn lookup_prefers_reachable_nodes_and_watches_report_reachability() {
    with_cluster(13, 5, async |world, nodes| {
        let _kept = [(3, "desk"), (4, "desk"), (4, "only")]
            .map(|(i, name)| nodes[i].register::<Quote>(name, Desk(i as u32).start()).unwrap());
        sleep(PROPAGATION_DELAY).await;
        let (heard, recorder) = record::<ServiceEvent>();
        let _watch = nodes[0].watch("desk", recorder).unwrap();
        let is_unreachable = |world: &World| world.nodes[0].view().is_unreachable("n004");

        world.network.unplug(addr(4));
        world.wait_until(secs(5), is_unreachable).await.expect("the node should become unreachable");
        sleep(ms(10)).await;
        for choice in [Choice::Any, Choice::Any, Choice::Nearest, Choice::LeastLoaded, Choice::LeastLoaded] {
            let found = nodes[0].find_by::<Quote>("desk", choice).unwrap();
            assert_eq!(found.entry().node().name(), "n003", "{choice:?}");
        }
        let only = nodes[0].find::<Quote>("only").unwrap();
        assert!(only.entry().is_unreachable(), "the only actor should be returned even if it is unreachable");

        world.network.plug_in(addr(4));
        world
            .wait_until(secs(2), |world| !is_unreachable(world))
            .await
            .expect("the node should become reachable");
        sleep(ms(10)).await;
        assert_eq!(describe(&heard.take())[1..], ["unreachable desk on n004", "reachable desk on n004"]);
        let mut found: Vec<_> = (0..2)
            .map(|_| nodes[0].find::<Quote>("desk").unwrap().entry().node().name().to_owned())
            .collect();
        found.sort_unstable();
        assert_eq!(found, ["n003", "n004"], "lookups should be round-robin");
        assert_eq!(only.ask(&Quote(1), ASK_TIMEOUT).await.unwrap(), (4, 1), "the handle should remain valid");
    });
}

#[test]
fn conflicting_claims_have_one_winner_and_the_loser_is_notified() {
    with_cluster(5, 3, async |world, nodes| {
        world.network.partition(&[addr(0), addr(1)], &[addr(2)]);
        sleep(secs(60)).await;
        let one = nodes[0].claim::<Quote>("leader", Desk(0).start()).unwrap();
        let other = nodes[2].claim::<Quote>("leader", Desk(2).start()).unwrap();
        sleep(PROPAGATION_DELAY).await;
        assert!(matches!(nodes[1].claim::<Quote>("leader", Desk(1).start()), Err(ServicesError::Taken(_))));
        world.network.heal();
        sleep(secs(60)).await;
        let winners: Vec<_> = nodes.iter().map(|services| services.list("leader").unwrap()).collect();
        assert!(winners.iter().all(|all| all.len() == 1 && *all == winners[0]), "{winners:?}");
        let loser = if winners[0][0] == one.entry() { &other } else { &one };
        assert_eq!(loser.ended().await, Ended::Replaced);
    });
}

#[test]
fn recipients_reach_actors_of_other_nodes() {
    with_cluster(6, 2, async |_world, nodes| {
        let to = nodes[0].recipient::<Quote>("desk", ASK_TIMEOUT).unwrap();
        assert!(to.send(Quote(1)).await.is_err(), "no actor is registered yet");
        let desk = nodes[1].register::<Quote>("desk", Desk(5).start()).unwrap();
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(to.send(Quote(1)).await, Ok((5, 1)));
        drop(desk);
        sleep(PROPAGATION_DELAY).await;
        assert!(to.send(Quote(1)).await.is_err());
    });
}

#[test]
fn refused_registration_reports_the_reason() {
    with_cluster(7, 1, async |_world, nodes| {
        let register = |name: &str| {
            nodes[0].register::<Quote>(name, Desk(1).start()).map(drop).map_err(|e| e.to_string())
        };
        assert_eq!(register("").unwrap_err(), r#"invalid name, pattern or label "": it is empty"#);
        assert_eq!(
            register("a*").unwrap_err(),
            r#"invalid name, pattern or label "a*": a name cannot contain the wildcard *"#
        );
        assert!(nodes[0].list("a*b").unwrap_err().to_string().ends_with("only at the end of a pattern"));
        assert!(register(&"a".repeat(256)).unwrap_err().ends_with("it is longer than 255 bytes"));
        let stopped = Desk(1).start();
        stopped.send(Stop).await.unwrap();
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(nodes[0].register::<Quote>("a", stopped).unwrap_err(), ServicesError::ActorStopped);
        let small = World::cluster(8, Config::lan(), 1).await;
        let services = Services::start_with(&small.nodes[0], 600).await.unwrap();
        let kept: Vec<_> =
            (0..2).map(|i| services.register::<Quote>(&i.to_string(), Desk(1).start()).unwrap()).collect();
        let error = services.register::<Quote>("one too many", Desk(1).start()).unwrap_err();
        assert_eq!(error.to_string(), "the registry is full: its 2 entries use 528 of 600 bytes");
        drop(kept);
        assert!(services.register::<Quote>("again", Desk(1).start()).is_ok());
    });
}

#[test]
fn registration_spreads_immediately_after_heavy_churn() {
    with_cluster(9, 2, async |_world, nodes| {
        for _ in 0..1000 {
            drop(nodes[0].register::<Quote>("short", Desk(1).start()).unwrap());
        }
        sleep(PROPAGATION_DELAY).await;
        let _next = nodes[0].register::<Quote>("next", Desk(2).start()).unwrap();
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(ask(&nodes[1], "next").await, Some(2));
    });
}

#[test]
fn registry_keeps_its_actors_after_a_leave_and_reports_a_stop() {
    with_cluster(10, 2, async |world, nodes| {
        let again = Services::start(&world.nodes[1]).await.unwrap();
        let before = again.register::<Quote>("before", Desk(1).start()).unwrap();
        world.nodes[1].leave(secs(1)).await.unwrap();
        sleep(PROPAGATION_DELAY).await;
        let _later = nodes[1].register::<Quote>("later", Desk(2).start()).unwrap();
        let held = |services: &Services| services.list("*").unwrap().len();
        assert_eq!((held(&nodes[0]), held(&nodes[1])), (0, 2));
        assert_eq!(ask(&nodes[1], "later").await, Some(2), "local actors should remain reachable");
        let found = nodes[1].find::<Quote>("later").unwrap();
        world.join([1]).await;
        sleep(secs(5)).await;
        assert_eq!((held(&nodes[0]), ask(&nodes[0], "later").await), (2, Some(2)));
        assert_eq!(
            found.ask(&Quote(1), ASK_TIMEOUT).await.unwrap(),
            (2, 1),
            "the handle should remain valid"
        );
        world.nodes[1].shutdown().await;
        sleep(PROPAGATION_DELAY).await;
        assert_eq!(before.ended().await, Ended::Unknown);
        let error = nodes[1].register::<Quote>("late", Desk(3).start()).unwrap_err();
        assert!(matches!(error, ServicesError::Stopped(_)), "{error}");
        assert!(Services::start(&world.nodes[1]).await.is_err());
    });
}

#[test]
fn remote_recipient_loses_no_message_under_load() {
    with_cluster(11, 2, async |_world, nodes| {
        let _desk = nodes[1].register::<Quote>("desk", Desk(5).start()).unwrap();
        sleep(PROPAGATION_DELAY).await;
        let to = nodes[0].recipient::<Quote>("desk", secs(60)).unwrap();
        (0..10_000).for_each(|n| to.do_send(Quote(n)));
        let asks: Vec<_> = (0..10_000).map(|n| to.send(Quote(n))).collect();
        let answers = futures_util::future::join_all(asks).await;
        let wrong = answers.into_iter().enumerate().filter(|(n, answer)| *answer != Ok((5, *n as u32)));
        let wrong: Vec<_> = wrong.collect();
        assert!(wrong.is_empty(), "{} wrong replies, the first is {:?}", wrong.len(), wrong[0]);
    });
}

#[test]
fn claim_is_released_immediately_when_its_actor_stops() {
    with_cluster(12, 1, async |_world, nodes| {
        let desk = Desk(1).start();
        nodes[0].claim::<Quote>("leader", desk.clone()).unwrap().detach();
        desk.send(Stop).await.unwrap();
        tokio::task::yield_now().await;
        assert!(nodes[0].claim::<Quote>("leader", Desk(2).start()).is_ok());
    });
}

/// A copy of [`Quote`] whose author forgot to change the `KIND`.
#[derive(Message, PeerMessage, serde::Serialize, serde::Deserialize)]
#[rtype(result = "(u32, u32)")]
#[peer_message(kind = "quote/1")]
struct Offer {
    seller: String,
    price: u32,
}

impl Handler<Offer> for Desk {
    type Result = MessageResult<Offer>;
    fn handle(&mut self, m: Offer, _: &mut Context<Self>) -> Self::Result {
        MessageResult((self.0, m.price + m.seller.len() as u32))
    }
}

#[test]
fn registry_refuses_two_types_with_one_kind_on_one_node() {
    with_cluster(12, 1, async |_world, nodes| {
        nodes[0].register::<Quote>("desk/eur", Desk(1).start()).unwrap().detach();
        let error = nodes[0].register::<Offer>("desk/offers", Desk(2).start()).unwrap_err();
        assert!(matches!(error, ServicesError::SameKind { kind: "quote/1", .. }), "{error:?}");
        let text = error.to_string();
        assert!(text.contains("::Quote and ") && text.contains("::Offer both have the KIND"), "{text}");
        nodes[0].register::<Quote>("desk/usd", Desk(3).start()).unwrap().detach();
    });
}
