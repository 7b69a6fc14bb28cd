//! The owners of keys, and requests to them or to listed members.

use std::collections::BTreeMap;

use actix::Message;
use actix_memberlist::testing::{Deploy, TestCluster};
use actix_memberlist::{
    AskError, BeforeLeave, Cause, Cluster, GracefulShutdown, NodeId, NotSent, PeerMessage, Ring, Select,
    SendError, handler_fn,
};
use futures_util::{FutureExt, StreamExt};
use memberlist_tests::campaign::spawn;
use memberlist_tests::{cluster_test, ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

/// The result is the name of the node that has handled the request.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
struct WhoOwns;

async fn owner(node: Cluster) -> Ring {
    let name = name(&node);
    node.serve(handler_fn(async move |WhoOwns| name.clone())).unwrap().detach();
    node.set_tag("role", "owner").await.unwrap();
    node.ring("role", "owner")
}

async fn client(node: Cluster) -> Ring {
    node.set_tag("role", "client").await.unwrap();
    node.ring("role", "owner")
}

fn name(node: &Cluster) -> String {
    node.view().local().name().to_owned()
}

fn owner_names(ring: &Ring, key: &str, count: usize) -> Vec<String> {
    ring.owners(key, count).iter().map(|owner| owner.name().to_owned()).collect()
}

fn key_of(ring: &Ring, node: &Cluster) -> String {
    (0..).map(|number: u32| number.to_string()).find(|key| owner_names(ring, key, 1) == [name(node)]).unwrap()
}

#[cluster_test]
async fn keys_spread_within_a_tenth_of_even_and_a_join_moves_only_the_new_share(cluster: TestCluster) {
    const KEYS: usize = 40_000;
    let mut previous: Vec<String> = Vec::new();
    for members in 1..=20 {
        cluster.start(1, owner).await;
        sleep(secs(2)).await;
        let ring: Ring = cluster.app(0);
        let owners: Vec<_> =
            (0..KEYS).flat_map(|key| owner_names(&ring, &format!("user-{key}"), 1)).collect();

        let mut shares = BTreeMap::<&str, usize>::new();
        for owner in &owners {
            *shares.entry(owner).or_default() += 1;
        }
        assert_eq!(shares.len(), members);
        assert!(shares.values().all(|share| (share * members).abs_diff(KEYS) <= KEYS / 10), "{shares:?}");

        let new_member = name(&cluster.node(members - 1));
        assert!(previous.iter().zip(&owners).all(|(old, new)| new == old || *new == new_member));
        previous = owners;
    }

    // All replicas agree on the whole ranking, of which each count is a prefix.
    let ranking = owner_names(&cluster.app(0), "key", usize::MAX);
    assert_eq!(ranking.len(), 20);
    for count in 0..20 {
        assert_eq!(owner_names(&cluster.app(count), "key", count), ranking[..count]);
    }
}

#[cluster_test]
async fn ring_has_the_serving_members_of_its_role_and_drained_ones_only_if_it_has_no_others(
    cluster: TestCluster,
) {
    cluster.start(2, owner).await;
    cluster.start(1, client).await;
    let never_starts = cluster.start(1, async |node| {
        let _shutdown = GracefulShutdown::on_signal(&node).unwrap();
        owner(node).await;
        sleep(secs(500)).await;
    });
    let _ = timeout(secs(2), never_starts).await;
    let members = async |replica| {
        sleep(secs(1)).await;
        let responses = cluster.app::<Ring>(replica).ask_all(&WhoOwns, secs(1));
        let mut names: Vec<_> = responses.map(|(_, name)| name.unwrap()).collect().await;
        names.sort();
        names
    };

    assert_eq!(members(0).await, ["replica-1", "replica-2"]);
    cluster.drain(0).await;
    assert_eq!(members(2).await, ["replica-2"]);
    cluster.drain(1).await;
    assert_eq!(members(1).await, ["replica-1", "replica-2"]);
}

#[cluster_test(seeds = 3)]
async fn ask_repeats_a_request_that_a_leaving_or_dead_owner_has_not_executed(cluster: TestCluster) {
    cluster.start(1, client).await;
    cluster.start(3, owner).await;
    sleep(secs(2)).await;
    let ring: Ring = cluster.app(0);

    let leaver = cluster.node(1);
    let key = key_of(&ring, &leaver);
    let heir = owner_names(&ring, &key, 2).remove(1);
    leaver.before_leave(handler_fn(async |_: BeforeLeave| sleep(secs(5)).await));
    spawn(async move { leaver.leave(secs(20)).await });
    assert_eq!(ring.ask(&key, &WhoOwns, secs(1)).await, Ok(heir));

    sleep(secs(10)).await;
    // The client has no connection to this owner, so the request never leaves.
    let silent =
        (2..4).find(|replica| owner_names(&ring, &key, 1) != [name(&cluster.node(*replica))]).unwrap();
    let key = key_of(&ring, &cluster.node(silent));
    let heir = owner_names(&ring, &key, 2).remove(1);
    cluster.network().unplug(cluster.replica(silent).addr());
    assert_eq!(ring.ask(&key, &WhoOwns, secs(25)).await, Ok(heir));
}

#[cluster_test]
async fn ask_neither_repeats_an_unknown_outcome_nor_turns_a_refusal_into_one(cluster: TestCluster) {
    cluster.start(2, owner).await;
    sleep(secs(1)).await;
    let ring: Ring = cluster.app(0);
    let key = key_of(&ring, &cluster.node(1));

    let handler = cluster.node(1).serve(handler_fn(async |WhoOwns| panic!("planned panic"))).unwrap();
    let began = Instant::now();
    assert_eq!(ring.ask(&key, &WhoOwns, secs(5)).await, Err(AskError::HandlerGone));
    assert!(began.elapsed() < ms(50));

    drop(handler);
    for timeout in (100..2000).step_by(37) {
        let result = ring.ask(&key, &WhoOwns, ms(timeout)).await;
        assert_eq!(result, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))), "{timeout}");
    }
}

#[cluster_test]
async fn ask_waits_on_an_empty_ring(cluster: TestCluster) {
    cluster.start(1, client).await;
    let ring: Ring = cluster.app(0);
    assert_eq!(ring.ask("key", &WhoOwns, secs(5)).await, Err(AskError::Send(SendError::NoOwner)));

    let late_start = sleep(secs(3)).then(|()| cluster.start(1, owner));
    let (result, ()) = tokio::join!(ring.ask("key", &WhoOwns, secs(5)), late_start);
    assert_eq!(result.unwrap(), "replica-2");
}

#[test]
fn leaving_node_waits_on_an_empty_ring_only_for_a_member_that_is_starting() {
    for (successors, expected) in
        [(0, Err(AskError::Send(SendError::NoOwner))), (1, Ok("replica-2".to_owned()))]
    {
        TestCluster::run(0, async |cluster| {
            cluster.start(1, owner).await;
            let ring: Ring = cluster.app(0);
            cluster.node(0).before_leave(handler_fn(async move |_: BeforeLeave| {
                assert_eq!(ring.ask("key", &WhoOwns, secs(60)).await, expected);
            }));

            let slow_start = cluster.start(successors, async |node| {
                let _shutdown = GracefulShutdown::on_signal(&node).unwrap();
                sleep(secs(5)).await;
                owner(node).await;
            });
            let (report, ()) =
                tokio::join!(sleep(secs(1)).then(|()| cluster.terminate(0, secs(30))), slow_start);
            assert_eq!(report.failed_handoffs, 0);
        });
    }
}

#[cluster_test]
async fn deploy_can_replace_the_replicas_of_one_role(cluster: TestCluster) {
    cluster.start(2, owner).await;
    cluster.start(1, client).await;
    let mut deploy = Deploy::default();
    deploy.only_tagged = Some(("role".into(), "owner".into()));
    cluster.deploy(&deploy, owner).await;

    let names: Vec<_> = cluster.replicas().iter().map(|replica| name(replica.node())).collect();
    assert_eq!(names, ["replica-3", "replica-4", "replica-5"]);
}

#[cluster_test]
async fn list_of_members_gives_one_result_for_each_id(cluster: TestCluster) {
    cluster.start(4, owner).await;
    let mut ids: Vec<_> = (0..4).map(|replica| cluster.node(replica).view().local().id.clone()).collect();
    ids.push(NodeId::new("unknown", 1));
    cluster.kill(3).await;
    sleep(secs(10)).await;
    let with_duplicate = Select::Only([&ids[..], &ids[1..2]].concat());

    let mut responses: Vec<_> =
        cluster.node(0).ask_all(with_duplicate.clone(), &WhoOwns, secs(1)).collect().await;
    responses.sort_by_key(|(id, _)| id.clone());
    let result = |(index, id): (usize, &NodeId)| match index {
        0..3 => (id.clone(), Ok(id.name().to_owned())),
        _ => (id.clone(), Err(AskError::Send(SendError::Gone))),
    };
    assert_eq!(responses, ids.iter().enumerate().map(result).collect::<Vec<_>>());

    let fanout = cluster.node(0).send_all(with_duplicate, &WhoOwns);
    assert_eq!(fanout.queued, 3);
    assert_eq!(fanout.refused, [(ids[3].clone(), SendError::Gone), (ids[4].clone(), SendError::Gone)]);
}
