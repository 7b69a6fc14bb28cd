//! A leaving node finishes the messages that it has accepted, and refuses new messages as not executed.

use std::collections::BTreeSet;
use std::time::Duration;

use actix::{Message, Recipient};
use actix_memberlist::network::memory::Link;
use actix_memberlist::peer_messages::Upload;
use actix_memberlist::testing::Strikes;
use actix_memberlist::{
    AskError, BeforeLeave, Cause, Config, GracefulShutdown, MemberState, NotSent, PeerMessage,
    concurrent_handler_fn, handler_fn,
};
use actix_memberlist_services::{Choice, Services};
use futures_util::future::join_all;
use futures_util::stream;
use memberlist_tests::members::with_cluster;
use memberlist_tests::recorder::record_slowly;
use memberlist_tests::{World, addr, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = secs(20);

const REFUSED: Result<(), AskError> = Err(AskError::NotSent(NotSent::Never(Cause::Busy)));

/// A request whose handler takes the given time.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Work(Duration);

/// A request that returns the number of its successful nested requests.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "usize")]
struct Nested;

fn worker() -> Recipient<Work> {
    concurrent_handler_fn(64, async |Work(duration)| sleep(duration).await)
}

/// Runs a test with two nodes that serve [`Work`]. The tests let node 1 leave.
fn with_workers(test: impl AsyncFnOnce(World)) {
    with_cluster(1, Config::lan(), 2, async |world| {
        for node in &world.nodes {
            node.serve(worker()).unwrap().detach();
        }
        test(world).await;
    });
}

async fn ask(world: &World, duration: Duration) -> Result<(), AskError> {
    world.peer(0, 1).ask(&Work(duration), TIMEOUT).await
}

async fn after<T>(delay: Duration, future: impl Future<Output = T>) -> T {
    sleep(delay).await;
    future.await
}

async fn leave_and_stop(world: &World) {
    assert!(world.nodes[1].leave(TIMEOUT).await.unwrap().announced);
    world.nodes[1].shutdown().await;
}

#[test]
fn no_request_has_an_unknown_outcome_even_if_it_crosses_the_leave_message() {
    with_workers(async |world| {
        world.network.set_default(Link { latency: ms(30)..ms(31), ..Link::default() });
        let peer = world.peer(0, 1);
        let work = Work(ms(200));
        let requests = (0..300).map(|number| after(ms(10) * number, peer.ask(&work, TIMEOUT)));
        let (results, ()) = tokio::join!(join_all(requests), after(secs(1), leave_and_stop(&world)));

        let errors: Vec<_> = results.iter().filter_map(|result| result.as_ref().err()).collect();
        assert!(!errors.iter().any(|error| error.is_outcome_unknown()), "{errors:?}");
        assert_eq!(results[..90], vec![Ok(()); 90]);
        let refused = results.iter().filter(|result| **result == REFUSED).count();
        assert!(refused > 20, "{results:?}");
        assert_eq!(world.nodes[1].metrics().dropped["handler_leaving"], refused as u64);
    });
}

#[test]
fn response_arrives_before_the_leave_message_although_its_connection_broke() {
    with_workers(async |world| {
        let reset = after(ms(1000), async { world.network.reset_streams(addr(0), addr(1)) });
        let (result, ..) = tokio::join!(ask(&world, secs(1)), reset, after(ms(100), leave_and_stop(&world)));
        assert_eq!(result, Ok(()));
    });
}

#[test]
fn leave_waits_for_acknowledged_messages_and_counts_those_that_remain() {
    // The handler finishes ten messages a second, and gets all but 4 s of the timeout, or half of a short timeout.
    let cases = [(20, 16, 155, true), (20, 16, 165, false), (6, 3, 25, true), (6, 3, 35, false)];
    for (within, for_handler, count, is_complete) in cases {
        with_cluster(2, Config::lan(), 2, async |world| {
            let (handled, handler) = record_slowly::<Work>(ms(100));
            world.nodes[1].serve::<Work>(handler.recipient()).unwrap().detach();
            let sent = (0..count).map(|_| world.peer(0, 1).send(&Work(ms(0))).unwrap());
            assert_eq!(join_all(sent).await, vec![Ok(()); count]);

            let start = Instant::now();
            let report = world.nodes[1].leave(secs(within)).await.unwrap();
            let remaining = count - handled.borrow().len();
            assert_eq!(remaining == 0, is_complete);
            assert_eq!(report.unhandled, remaining as u64);
            assert_eq!(start.elapsed() < secs(for_handler), is_complete);
            assert!(report.announced);
        });
    }
}

#[test]
fn accepted_work_can_ask_a_peer_and_its_own_node() {
    with_workers(async |world| {
        let peers = [world.peer(1, 0), world.nodes[1].loopback()];
        let handler = handler_fn(async move |Nested| {
            sleep(secs(1)).await;
            let mut answered = 0;
            for peer in &peers {
                answered += usize::from(peer.ask(&Work(ms(10)), TIMEOUT).await.is_ok());
            }
            answered
        });
        world.nodes[1].serve(handler).unwrap().detach();

        let peer = world.peer(0, 1);
        let (answered, ()) = tokio::join!(peer.ask(&Nested, TIMEOUT), after(ms(100), leave_and_stop(&world)));
        assert_eq!(answered, Ok(2));
    });
}

#[test]
fn leave_does_not_wait_for_expired_requests() {
    with_workers(async |world| {
        let peer = world.peer(0, 1);
        let work = Work(ms(200));
        let results = join_all((0..64).map(|_| peer.ask(&work, ms(100)))).await;
        assert_eq!(results, vec![Err(AskError::Timeout); 64]);

        let report = timeout(secs(1), world.nodes[1].leave(TIMEOUT)).await.unwrap().unwrap();
        assert_eq!(report.unhandled, 0);
    });
}

#[test]
fn steady_local_caller_does_not_prolong_the_leave() {
    with_workers(async |world| {
        let own = world.nodes[1].loopback();
        let work = Work(ms(200));
        let requests = join_all((0..300).map(|number| after(ms(10) * number, own.ask(&work, TIMEOUT))));
        let leave = after(secs(1), async { timeout(secs(1), world.nodes[1].leave(TIMEOUT)).await });

        let (mut results, report) = tokio::join!(requests, leave);
        assert_eq!(report.unwrap().unwrap().unhandled, 0);
        results.dedup();
        assert_eq!(results, [Ok(()), REFUSED, Ok(())], "a node that has left can ask itself again");
    });
}

#[test]
fn refusal_lasts_during_before_leave_and_ends_with_a_join() {
    with_workers(async |world| {
        world.nodes[1].before_leave(handler_fn(async |_: BeforeLeave| sleep(secs(1)).await));
        let (result, _) = tokio::join!(after(ms(100), ask(&world, secs(1))), world.nodes[1].leave(TIMEOUT));
        assert_eq!(result, REFUSED);

        world.join_to(1, 0).await;
        sleep(secs(1)).await;
        assert_eq!(ask(&world, ms(1)).await, Ok(()));
    });
}

#[test]
fn cancelled_leave_ends_the_refusal() {
    with_workers(async |world| {
        world.peer(0, 1).send(&Work(secs(5))).unwrap().await.unwrap();
        assert!(timeout(secs(1), world.nodes[1].leave(TIMEOUT)).await.is_err());
        assert_eq!(ask(&world, ms(1)).await, Ok(()));
    });
}

#[test]
fn leave_finishes_accepted_uploads_and_refuses_new_uploads() {
    with_workers(async |world| {
        let handler = handler_fn(async |upload: Upload<Work>| sleep(upload.head.0).await);
        world.nodes[1].serve_upload(handler).unwrap().detach();
        let peer = world.peer(0, 1);
        let upload = async || peer.upload(&Work(secs(1)), stream::empty()).await;

        let (early, (), late) =
            tokio::join!(upload(), after(ms(100), leave_and_stop(&world)), after(ms(200), upload()));
        assert_eq!([early, late], [Ok(()), REFUSED]);
    });
}

#[test]
fn handlers_of_the_library_work_while_the_application_refuses() {
    with_workers(async |world| {
        let staying = Services::start(&world.nodes[0]).await.unwrap();
        let leaving = Services::start(&world.nodes[1]).await.unwrap();
        world.peer(0, 1).send(&Work(secs(5))).unwrap().await.unwrap();

        let register = after(secs(1), async {
            assert_eq!(ask(&world, ms(1)).await, REFUSED);
            let _registration = staying.register("worker", worker()).unwrap();
            sleep(ms(500)).await;
            assert!(leaving.find::<Work>("worker").is_ok());
        });
        tokio::join!(leave_and_stop(&world), register);
        assert_eq!(world.nodes[1].metrics().dropped["handler_leaving"], 1);
    });
}

/// Returns the names of the nodes that any strategy of `find_by` chooses.
fn chosen(services: &Services) -> Vec<String> {
    let choices = [Choice::Any, Choice::Any, Choice::Nearest, Choice::LeastLoaded, Choice::LeastLoaded];
    let found = choices.map(|choice| services.find_by::<Work>("worker", choice).unwrap());
    let names: BTreeSet<_> = found.iter().map(|worker| worker.entry().node().name().to_owned()).collect();
    names.into_iter().collect()
}

#[test]
fn find_avoids_a_stopping_replica_unless_it_has_no_alternative() {
    with_workers(async |world| {
        let staying = Services::start(&world.nodes[0]).await.unwrap();
        let leaving = Services::start(&world.nodes[1]).await.unwrap();
        let alternative = staying.register("worker", worker()).unwrap();
        leaving.register("worker", worker()).unwrap().detach();
        sleep(secs(1)).await;

        world.peer(0, 1).send(&Work(secs(1))).unwrap().await.unwrap();
        let (_, during_leave) =
            tokio::join!(world.nodes[1].leave(TIMEOUT), after(ms(20), async { chosen(&staying) }));
        assert_eq!(during_leave, ["n000"]);

        world.join_to(1, 0).await;
        sleep(secs(3)).await;
        assert_eq!(chosen(&staying), ["n000", "n001"]);

        GracefulShutdown::manual(&world.nodes[1]).begin();
        sleep(ms(20)).await;
        assert_eq!([chosen(&staying), chosen(&leaving)], [["n000"], ["n000"]]);

        drop(alternative);
        assert_eq!(chosen(&staying), ["n001"]);
    });
}

#[test]
fn leave_is_announced_although_an_actor_panics() {
    let fail_points: Vec<_> = Strikes::pairs()
        .into_iter()
        .filter(|(_, kind)| ["leave", "farewell", "work"].contains(kind))
        .collect();
    assert_eq!(fail_points.len(), 3, "{fail_points:?}");
    for fail_point in fail_points {
        with_cluster(3, Config::lan(), 1, async |mut world| {
            let strikes = Strikes::default();
            world.add(world.builder(1).strikes(strikes.clone())).await;
            world.join_to(1, 0).await;
            sleep(secs(1)).await;

            strikes.arm(fail_point);
            leave_and_stop(&world).await;
            sleep(ms(100)).await;
            assert_eq!(strikes.hits()[&fail_point], 1);
            assert_eq!(world.state(0, 1), Some(MemberState::Left), "{fail_point:?}");
        });
    }
}
