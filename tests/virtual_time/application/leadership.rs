//! Leader election by age. The oldest member leads, and a paused leader steps down before another member
//! takes over.

use std::time::Duration;

use actix_memberlist::{Cluster, Config, NodeEvent};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use tokio::time::sleep;

const TIMEOUT: Duration = secs(10);

fn oldest(node: &Cluster) -> Option<String> {
    node.view().oldest().map(|member| member.name().to_owned())
}

/// Returns the nodes that consider themselves the leader and see a majority of all nodes.
fn leaders(world: &World) -> Vec<usize> {
    let leads = |node: &Cluster| {
        let view = node.view();
        let is_oldest = view.oldest().is_some_and(|oldest| oldest.id == view.local().id);
        let has_majority = 2 * view.alive_count() > world.nodes.len();
        is_oldest && has_majority && node.join_state().is_ready() && node.is_in_touch()
    };
    (0..world.nodes.len()).filter(|i| leads(&world.nodes[*i])).collect()
}

#[test]
fn oldest_member_is_the_first_started_and_a_rejoin_resets_its_age() {
    paused(async {
        let mut world = World::new(6, Config::lan());
        let (events, event) = record::<NodeEvent>();
        // The names sort in the reverse of the start order.
        for (i, name) in ["zoe", "max", "abe"].into_iter().enumerate() {
            let mut builder = world.renamed(i, name).seeds(seed(0));
            if i == 2 {
                builder = builder.subscribe_node(event.clone().recipient());
            }
            world.nodes.push(builder.start().await.expect("the node failed to start"));
            sleep(secs(3)).await;
        }
        assert!(world.nodes.iter().all(|node| oldest(node).as_deref() == Some("zoe")));
        assert_eq!(leaders(&world), [0]);
        let view = world.nodes[2].view();
        let started = |name: &str| {
            view.get(name).and_then(|member| member.started()).expect("the start time should be known")
        };
        assert_eq!(started("max").duration_since(started("zoe")).expect("later"), secs(3));

        world.nodes[0].leave(TIMEOUT).await.expect("leave failed");
        world
            .wait_until(TIMEOUT, |world| leaders(world) == [1])
            .await
            .expect("the next oldest member should lead");
        world.nodes[0].join(&[&seed(1)]).await.expect("rejoin failed");
        sleep(TIMEOUT).await;
        assert!(world.nodes.iter().all(|node| oldest(node).as_deref() == Some("max")));
        assert_eq!(leaders(&world), [1]);
        let told: Vec<_> = events
            .borrow()
            .iter()
            .filter_map(|event| match event {
                NodeEvent::Oldest { member } => member.as_ref().map(|member| member.name().to_owned()),
                _ => None,
            })
            .collect();
        assert_eq!(told, ["zoe", "max"]);
    });
}

#[test]
fn paused_leader_steps_down_before_a_successor_leads() {
    paused(async {
        for members in [3, 12] {
            let mut world = World::cluster(7, Config::lan(), members).await;
            sleep(secs(30)).await;
            let [first] = leaders(&world)[..] else { panic!("expected exactly one leader") };
            world.network.pause(addr(first));
            let mut seen = Vec::new();
            for _ in 0..3000 {
                let now = leaders(&world);
                assert!(now.len() <= 1, "concurrent leaders: {now:?}");
                if seen.last() != Some(&now) {
                    seen.push(now);
                }
                sleep(ms(10)).await;
            }
            let fits = matches!(&seen[..], [a, b, c] if *a == [first] && b.is_empty() && c.len() == 1);
            assert!(fits, "{seen:?}");
            // After the pause, the node learns that it was declared dead. It leads again once all peers see
            // it as a member.
            world.network.resume(addr(first));
            assert_ne!(leaders(&world), [first]);
            world
                .wait_until(secs(120), |world| leaders(world) == [first])
                .await
                .expect("the oldest member should lead again");
            world.nodes.clear();
        }
    });
}
