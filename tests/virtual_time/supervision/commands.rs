//! If an actor panics during a command, the command takes effect or its caller gets an error.

use actix_memberlist::member_info::UpdateError;
use actix_memberlist::testing::{Pair, Strikes};
use actix_memberlist::{Broadcast, Cause, Cluster, Config, NotSent, PeerMessage, Replay, handler_fn};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(actix::Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u8")]
struct Query;

/// Runs `test` with a node that panics once at `fail_point`, and with its peer.
fn with_panic(fail_point: Pair, test: impl AsyncFnOnce(&Cluster, &Cluster)) {
    paused(async {
        let world = World::cluster(1, Config::lan(), 1).await;
        let strikes = Strikes::default();
        let node = world.builder(1).strikes(strikes.clone()).start().await.unwrap();
        node.join(&[&seed(0)]).await.unwrap();
        sleep(secs(1)).await;

        strikes.arm(fail_point);
        test(&node, &world.nodes[0]).await;
        assert_eq!(strikes.hits(), [(fail_point, 1)].into());
    });
}

async fn query(from: &Cluster) -> Option<u8> {
    sleep(secs(1)).await;
    from.peers()[0].ask(&Query, secs(1)).await.ok()
}

#[test]
fn serve_survives_a_panic() {
    with_panic(("Delegates", "serve"), async |node, peer| {
        let _handler = node.serve(handler_fn(async |Query| 1)).unwrap();
        assert_eq!(query(peer).await, Some(1));
    });
}

#[test]
fn retried_serve_stays_ahead_of_its_replacement() {
    with_panic(("Delegates", "serve"), async |node, peer| {
        let _first = node.serve(handler_fn(async |Query| 1)).unwrap();
        let _second = node.serve(handler_fn(async |Query| 2)).unwrap();
        assert_eq!(query(peer).await, Some(2));
    });
}

#[test]
fn unsubscribe_survives_a_panic() {
    with_panic(("Delegates", "unsubscribe"), async |node, peer| {
        let handler = node.serve(handler_fn(async |Query| 1)).unwrap();
        assert_eq!(query(peer).await, Some(1));

        drop(handler);
        assert_eq!(query(peer).await, None);
    });
}

#[test]
fn subscribe_survives_a_panic() {
    with_panic(("Delegates", "subscribe"), async |node, peer| {
        let (events, recorder) = record();
        let _subscription = node.subscribe(recorder.recipient(), Replay::Events).unwrap();
        sleep(secs(1)).await;
        peer.set_tag("role", "web").await.unwrap();
        sleep(secs(1)).await;

        let kinds: Vec<_> = events.borrow().iter().map(|event| event.kind()).collect();
        assert_eq!(kinds, ["joined", "joined", "updated"]);
    });
}

#[test]
fn subscribe_node_survives_a_panic_and_reports_it() {
    with_panic(("Delegates", "run"), async |node, _| {
        let mut restarted = super::Restarted::subscribe(node);
        sleep(secs(1)).await;
        assert_eq!(restarted.names().await, ["Delegates"]);
    });
}

#[test]
fn task_of_a_leave_survives_a_panic() {
    with_panic(("Delegates", "work"), async |node, _| {
        assert!(node.leave(secs(5)).await.unwrap().announced);
    });
}

#[test]
fn commands_with_a_result_report_a_panic() {
    with_panic(("NodeState", "update"), async |node, _| {
        assert_eq!(node.set_meta("new".into()).await, Err(UpdateError::Lost));
    });
    with_panic(("BroadcastQueue", "broadcast"), async |node, _| {
        let sent = node.broadcast_bytes(Broadcast::new("lost")).unwrap();
        assert_eq!(sent.await, Err(NotSent::Unknown(Cause::Lost)));
    });
}
