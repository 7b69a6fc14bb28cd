//! Values that all members share and merge: convergence, transfer to joining nodes, and size limits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::network::memory::Link;
use actix_memberlist::shared_values::Shared;
use actix_memberlist::{
    ClusterBuilder, Config, MemberState, NodeEvent, PeerMessage, SendError, ShareError, SharedValue,
    StartError, Until,
};
use memberlist_tests::loopback::{local, started, wait_until};
use memberlist_tests::recorder::record;
use memberlist_tests::{World, addr, ms, paused, secs, seed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = secs(10);

/// Versioned strings by name. The higher version wins a merge.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Notes(BTreeMap<String, (u64, String)>);

impl Notes {
    fn one(name: &str, number: u64, text: &str) -> Self {
        Self(BTreeMap::from([(name.to_owned(), (number, text.to_owned()))]))
    }
}

impl SharedValue for Notes {
    const KEY: &'static str = "notes/1";

    fn merge(&mut self, other: Self) {
        for (name, note) in other.0 {
            assert_ne!(note.1, "bomb", "injected panic in merge");
            let own = self.0.entry(name).or_default();
            *own = note.max(std::mem::take(own));
        }
    }
}

/// A change from a faulty member, which skips the checks of `Shared`.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "notes/1")]
struct Raw(Notes);

fn sharing(world: &World, i: usize, notes: &Shared<Notes>) -> ClusterBuilder {
    world.builder(i).share_value(notes).seeds(seed(0))
}

/// Starts a cluster with one node per value.
async fn cluster(seed: u64, notes: &[Shared<Notes>]) -> World {
    let mut world = World::new(seed, Config::lan());
    for (i, notes) in notes.iter().enumerate() {
        world.nodes.push(sharing(&world, i, notes).start().await.expect("the node failed to start"));
    }
    world.all_see(notes.len(), TIMEOUT).await;
    world
}

fn len(notes: &Shared<Notes>) -> usize {
    notes.read(|notes| notes.0.len())
}

fn all_have(notes: &[Shared<Notes>], n: usize) -> bool {
    notes.iter().all(|notes| len(notes) == n)
}

#[test]
fn shared_value_converges_and_is_transferred_on_join() {
    paused(async {
        let notes = <[Shared<Notes>; 4]>::default();
        notes[0].merge(Notes::one("early", 1, "before there was a node")).expect("merge failed");
        let mut world = cluster(8, &notes[..3]).await;
        world
            .wait_until(TIMEOUT, |_| all_have(&notes[..3], 1))
            .await
            .expect("the join should transfer the value");
        for i in 0..100 {
            notes[i % 3].merge(Notes::one(&format!("n{i}"), 1, "text")).expect("merge failed");
        }
        notes[1].merge(Notes::one("n0", 2, "newer")).expect("merge failed");
        notes[2].merge(Notes::one("n0", 0, "older")).expect("merge failed");
        let all = |of: &[Shared<Notes>]| {
            all_have(of, 101) && of.iter().all(|notes| notes.read(|notes| notes.0["n0"].1 == "newer"))
        };
        world.wait_until(TIMEOUT, |_| all(&notes[..3])).await.expect("the values should converge");

        world.nodes.push(sharing(&world, 3, &notes[3]).start().await.expect("the node failed to start"));
        world.wait_until(secs(2), |_| all(&notes)).await.expect("the join should transfer the value");

        // A burst of changes is sent as a batch.
        for i in 0..1000 {
            notes[0].merge(Notes::one(&format!("burst{i}"), 1, &"x".repeat(500))).expect("merge failed");
        }
        world.wait_until(secs(1), |_| all_have(&notes, 1101)).await.expect("soon");
    });
}

#[test]
fn shared_value_registered_late_is_fetched_immediately() {
    paused(async {
        let notes = <[Shared<Notes>; 3]>::default();
        let mut world = cluster(9, &notes[..2]).await;
        notes[0].merge(Notes::one("a", 1, "text")).expect("merge failed");
        world.nodes.push(world.builder(2).seeds(seed(0)).start().await.expect("the node failed to start"));
        assert!(world.nodes[2].ready(Until::Members(3), TIMEOUT).await.unwrap().is_met());
        sleep(secs(5)).await;
        let start = Instant::now();
        world.nodes[2].share_value(&notes[2]).expect("the node has stopped");
        world.wait_until(TIMEOUT, |_| len(&notes[2]) == 1).await.expect("the node should fetch the value");
        assert!(start.elapsed() < ms(500), "{:?}", start.elapsed());
        assert_eq!(world.nodes[1].share_value(&notes[2]), Err(ShareError::Taken));
    });
}

#[test]
fn shared_value_written_right_before_a_leave_is_not_lost() {
    paused(async {
        let notes = <[Shared<Notes>; 3]>::default();
        let world = cluster(10, &notes).await;
        // All datagrams of node 2 are lost, including its broadcasts.
        world.network.set_outward(addr(2), Some(Link { loss: 1.0, ..Link::default() }));
        for i in 0..500 {
            notes[2].merge(Notes::one(&format!("n{i}"), 1, "text")).expect("merge failed");
        }
        world.nodes[2].leave(secs(2)).await.expect("leave failed");
        let refused = notes[2].merge(Notes::one("late", 1, "text"));
        assert_eq!(refused, Err(ShareError::Send(SendError::Leaving)));
        world.nodes[2].shutdown().await;
        let one_has_all = |_: &World| notes[..2].iter().any(|notes| len(notes) == 500);
        world.wait_until(secs(1), one_has_all).await.expect("one peer should receive the whole value");
        world.wait_until(secs(60), |_| all_have(&notes[..2], 500)).await.expect("both peers should converge");
    });
}

#[test]
fn node_with_an_oversized_shared_value_does_not_start() {
    paused(async {
        let world = World::new(11, Config { max_shared_state: 10_000, ..Config::lan() });
        let notes = Shared::new(Notes::one("big", 1, &"x".repeat(11_000)));
        let error =
            world.builder(1).share_value(&notes).start().await.expect_err("the value should be too large");
        assert!(matches!(error, StartError::Share("notes/1", ShareError::TooLarge { .. })), "{error}");
    });
}

#[test]
fn oversized_shared_value_is_reported_to_the_application() {
    paused(async {
        let config = Config { max_shared_state: 10_000, ..Config::lan() };
        let mut world = World::new(11, config);
        let (events, event) = record::<NodeEvent>();
        let notes = Shared::new(Notes::one("big", 1, &"x".repeat(9_000)));
        let builder = world.builder(0).subscribe_node(event.recipient()).share_value(&notes);
        world.nodes.push(builder.start().await.expect("the node failed to start"));
        let refused = notes.merge(Notes::one("more", 1, &"x".repeat(2_000)));
        assert!(
            matches!(refused, Err(ShareError::TooLarge { len: 11_000..12_000, max: 9_000..10_000 })),
            "{refused:?}"
        );
        assert_eq!(len(&notes), 1, "the value should be unchanged");
        // Replacing a string with another of the same length does not increase the size.
        for i in 2..100 {
            notes.merge(Notes::one("small", i, &"x".repeat(100))).expect("the change should fit");
        }

        // The value exceeds the limit once it is merged with another node's value.
        let other = Shared::new(Notes::one("other", 1, &"x".repeat(9_000)));
        world.nodes.push(sharing(&world, 1, &other).start().await.expect("the node failed to start"));
        let told = |events: &[NodeEvent]| {
            events.iter().filter(|event| matches!(event, NodeEvent::NotShared { key: "notes/1", .. })).count()
        };
        world
            .wait_until(secs(120), |_| told(&events.borrow()) > 0)
            .await
            .expect("the application should be notified");
        sleep(secs(120)).await;
        assert_eq!(told(&events.borrow()), 1, "once");
        assert!(notes.merge(Notes::one("more", 1, "x")).is_err());
    });
}

#[test]
fn shared_value_loses_only_the_change_whose_merge_panics() {
    paused(async {
        let notes = <[Shared<Notes>; 2]>::default();
        let world = cluster(12, &notes).await;
        // A panic in a local merge propagates to the caller, and nothing is sent to peers.
        let merged = || notes[0].merge(Notes::one("b", 1, "bomb"));
        assert!(std::panic::catch_unwind(std::panic::AssertUnwindSafe(merged)).is_err());
        let sent = world.peer(0, 1).send(&Raw(Notes::one("b", 1, "bomb"))).expect("send failed");
        sent.await.expect("delivery failed");
        notes[0].merge(Notes::one("a", 1, "text")).expect("merge failed");
        world.wait_until(TIMEOUT, |_| len(&notes[1]) == 1).await.expect("the next change should arrive");
        assert_eq!(world.nodes[1].metrics().dropped["panicked"], 1);
        assert!(world.all_hold([0, 1], 0, MemberState::Alive));
    });
}

#[test]
fn shared_value_size_limit_applies_to_remote_changes() {
    paused(async {
        let mut world = World::new(13, Config { max_shared_state: 10_000, ..Config::lan() });
        let notes = Shared::<Notes>::default();
        world.nodes.push(sharing(&world, 0, &notes).start().await.expect("the node failed to start"));
        world.nodes.push(world.builder(1).seeds(seed(0)).start().await.expect("the node failed to start"));
        assert!(world.nodes[1].ready(Until::Members(2), TIMEOUT).await.unwrap().is_met());
        for i in 0..100 {
            let peer = &world.nodes[1].peers()[0];
            let sent =
                peer.send(&Raw(Notes::one(&i.to_string(), 1, &"x".repeat(1_000)))).expect("send failed");
            sent.await.expect("delivery failed");
        }
        sleep(secs(1)).await;
        assert!((10..20).contains(&len(&notes)), "{}", len(&notes));
        assert!(world.nodes[0].metrics().dropped["unshared"] > 50);
    });
}

#[test]
fn shared_value_has_a_unique_key_and_cannot_change_during_a_read() {
    paused(async {
        let mut world = World::new(15, Config::lan());
        let (notes, other) = (Shared::<Notes>::default(), Shared::<Notes>::default());
        assert_eq!(notes.read(|_| notes.merge(Notes::default())), Err(ShareError::Reading));
        let both = world.builder(0).share_value(&notes).share_value(&other).start().await;
        assert!(matches!(both, Err(StartError::Share("notes/1", ShareError::Taken))), "{both:?}");
        world.nodes.push(
            world.builder(0).share_value(&notes).start().await.expect("the value should be available again"),
        );
        assert_eq!(world.nodes[0].share_value(&other), Err(ShareError::Taken));
        assert_eq!(
            other.read(|_| notes.merge(Notes::one("a", 1, "text"))),
            Ok(()),
            "reading a different value should not block the merge"
        );
        world.nodes[0].shutdown().await;
        assert_eq!(notes.merge(Notes::default()), Err(ShareError::Send(SendError::Stopped)));
        let gate = std::thread::spawn(|| {
            struct Gate;
            impl Actor for Gate {
                type Context = Context<Self>;
            }
            impl Handler<actix_memberlist::delegate_hooks::Admit> for Gate {
                type Result = Result<(), String>;
                fn handle(
                    &mut self,
                    _: actix_memberlist::delegate_hooks::Admit,
                    _: &mut Context<Self>,
                ) -> Self::Result {
                    Ok(())
                }
            }
            actix::System::new().block_on(async { Gate.start().recipient() })
        });
        let started = world.builder(1).admit(gate.join().expect("the actor's thread panicked")).start().await;
        assert!(matches!(started, Err(StartError::ActorStopped(_))), "{started:?}");
    });
}

mod real_time {
    use super::*;

    /// The nodes run on their own threads, as in a real application.
    #[test]
    fn shared_value_needs_no_actix_system() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        runtime.expect("failed to build the runtime").block_on(async {
            let (a_notes, b_notes) = (Shared::<Notes>::default(), Shared::<Notes>::default());
            let a = started(local("a").share_value(&a_notes)).await;
            let b = started(local("b").share_value(&b_notes)).await;
            a_notes.merge(Notes::one("before", 1, "text")).expect("merge failed");
            b.join(&[&a.view().local().addr.to_string()]).await.expect("join failed");
            a_notes.merge(Notes::one("after", 1, "text")).expect("merge failed");
            wait_until("both notes arrive", || len(&b_notes) == 2).await;
            b.shutdown().await;
            a.shutdown().await;
            assert_eq!(a_notes.merge(Notes::default()), Err(ShareError::Send(SendError::Stopped)));
            // The nodes do not keep the value alive.
            drop((a, b, Arc::new(a_notes)));
        });
    }
}
