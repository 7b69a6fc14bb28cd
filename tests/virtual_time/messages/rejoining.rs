//! If a leave and a join overlap, the later call wins.

use std::time::Duration;

use actix_memberlist::discover::JoinError;
use actix_memberlist::{MemberState, SendError};
use memberlist_tests::{World, ms, secs, seed};
use tokio::time::sleep;

use super::work::{Item, TIMEOUT, Work, after, with_workers};

async fn join(world: &World) -> Result<(), JoinError> {
    world.nodes[0].join(&[&seed(1)]).await.map(drop)
}

async fn leave(world: &World) {
    world.nodes[0].leave(secs(5)).await.unwrap();
}

async fn assert_has_left(world: &World) {
    sleep(secs(10)).await;
    assert_eq!(world.state(1, 0), Some(MemberState::Left));
    assert_eq!(world.peer(0, 1).send(&Item(0)).err(), Some(SendError::Leaving));
}

#[test]
fn join_during_a_leave_gives_a_working_member() {
    for work in [Duration::ZERO, secs(1)] {
        with_workers(async |world, _| {
            world.peer(1, 0).send(&Work::taking(work)).unwrap().await.unwrap();
            assert_eq!(tokio::join!(biased; leave(world), join(world)).1, Ok(()));

            sleep(secs(10)).await;
            assert!(world.nodes[0].readiness().is_ready());
            for peer in [world.peer(0, 1), world.peer(1, 0)] {
                assert_eq!(peer.ask(&Item(0), TIMEOUT).await, Ok(()));
            }
        });
    }
}

#[test]
fn leave_during_a_join_wins() {
    with_workers(async |world, _| {
        let _ = tokio::join!(biased; join(world), leave(world));
        assert_has_left(world).await;
    });
}

#[test]
fn second_leave_cancels_a_join_that_waits_for_the_first() {
    with_workers(async |world, _| {
        world.peer(1, 0).send(&Work::taking(secs(1))).unwrap().await.unwrap();
        let results = tokio::join!(leave(world), after(ms(100), join(world)), after(ms(200), leave(world)));
        assert_eq!(results.1, Err(JoinError::Left));
        assert_has_left(world).await;
    });
}

#[test]
fn join_with_a_malformed_seed_changes_nothing() {
    with_workers(async |world, _| {
        leave(world).await;
        world.nodes[0].join(&["a:::b"]).await.unwrap_err();
        assert_has_left(world).await;
    });
}
