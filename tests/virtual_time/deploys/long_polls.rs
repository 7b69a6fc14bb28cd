//! Chat rooms that move while they have long polls and other slow requests.

use std::cell::Cell;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, GracefulShutdown, PeerMessage};
use actix_memberlist_services::{
    Keyed, KeyedActor, KeyedBuilder, KeyedError, MemoryLeaseStore, NotHandled, Services,
};
use futures_util::future::join_all;
use memberlist_tests::campaign::{by_tier, seeds, spawn};
use memberlist_tests::faults::set_round_trip;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::shop::counted_losses;
use super::worker::both_modes;

/// Ends the polls, and returns the number of posts.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
#[peer_message(kind = "long_polls.Post/1")]
struct Post;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
enum Wait {
    /// Waits for the next post, but at most for this time.
    Poll(Duration),
    Work(Duration),
}

#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Room {
    posts: u32,
    #[serde(skip)]
    polls: Vec<oneshot::Sender<()>>,
}

impl Actor for Room {
    type Context = Context<Self>;
}

impl Handler<Post> for Room {
    type Result = u32;

    fn handle(&mut self, _: Post, _: &mut Context<Self>) -> u32 {
        self.polls.clear();
        self.posts += 1;
        self.posts
    }
}

impl Handler<Wait> for Room {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, wait: Wait, _: &mut Context<Self>) -> Self::Result {
        match wait {
            Wait::Work(time) => Box::pin(sleep(time)),
            Wait::Poll(time) => {
                let (poll, posted) = oneshot::channel();
                self.polls.push(poll);
                Box::pin(async move { _ = timeout(time, posted).await })
            }
        }
    }
}

type Options = fn(KeyedBuilder<Room>) -> KeyedBuilder<Room>;

const KEPT: Options = |rooms| rooms.keep_state().keep_for(secs(3600));
const PERIODIC: Options = |rooms| KEPT(rooms).back_up_every(secs(60));

fn host(lease_store: Option<MemoryLeaseStore>, options: Options) -> impl AsyncFn(Cluster) -> Keyed {
    host_with_deadline(lease_store, options, secs(25))
}

fn host_with_deadline(
    lease_store: Option<MemoryLeaseStore>,
    options: Options,
    deadline: Duration,
) -> impl AsyncFn(Cluster) -> Keyed {
    async move |node| {
        let shutdown = GracefulShutdown::on_signal(&node).unwrap().deadline(deadline);
        let services = Services::start(&node).await.unwrap();
        let rooms = match lease_store.clone() {
            None => services.keyed("room", async |_| Ok(Room::default())),
            Some(store) => {
                services.fenced(store).lease(secs(30)).keyed("room", async |_, _| Ok(Room::default()))
            }
        };
        let rooms =
            options(rooms).handles::<Post>().handles::<Wait>().with_readiness_check().start().unwrap();

        spawn(async move {
            let server = async {
                shutdown.stop_serving().await;
                Ok(())
            };
            let _ = shutdown.run(server).await;
        });
        rooms
    }
}

/// Starts replica 0, which only sends requests.
async fn start_client(cluster: &TestCluster) -> Keyed {
    cluster.start(1, async |node| Services::start(&node).await.unwrap().keys("room")).await;
    cluster.app(0)
}

/// Uses a room until `is_over`, and checks every response.
async fn chat(room: KeyedActor, number: u64, is_over: &Cell<bool>) {
    let repeat = async |delay, wait, within| {
        sleep(delay).await;
        while !is_over.get() {
            room.ask(&wait, within).await.unwrap();
        }
    };
    let polls = (0..3).map(|poller| repeat(ms(700 * poller), Wait::Poll(secs(25)), secs(30)));
    let work = (0..number % 3 * 2).map(|worker| repeat(ms(1100 * worker), Wait::Work(secs(4)), secs(10)));
    let posts = async {
        for count in (1..).take_while(|_| !is_over.get()) {
            sleep(ms(400 + 370 * number)).await;
            assert_eq!(room.ask(&Post, secs(5)).await, Ok(count), "{room:?}");
        }
    };
    tokio::join!(join_all(polls), join_all(work), posts);
}

#[test]
fn deploy_with_long_polls_and_slow_requests_fails_no_request() {
    seeds(0..by_tier(6, 6, 120)).run(|seed| {
        let lease_store = both_modes()[seed as usize % 2].clone();
        let options = [KEPT, PERIODIC, KeyedBuilder::keep_state][seed as usize % 3];
        TestCluster::run(seed, async |cluster| {
            let rooms = start_client(&cluster).await;
            cluster.start(3, host(lease_store.clone(), options)).await;

            let is_over = Cell::new(false);
            let chats = (0..18).map(|number| chat(rooms.at(&number.to_string()), number, &is_over));
            let deploy = async {
                sleep(secs(5)).await;
                for _ in 0..3 {
                    cluster.start(1, host(lease_store.clone(), options)).await;
                    cluster.terminate(1, secs(30)).await;
                }
                is_over.set(true);
            };
            tokio::join!(join_all(chats), deploy);
            assert_eq!(counted_losses(&cluster), 0);
        });
    });
}

#[test]
fn moving_rooms_stay_open_a_minute_after_a_partition_has_healed() {
    for lease_store in both_modes() {
        TestCluster::run(1, async |cluster| {
            let rooms = start_client(&cluster).await;
            cluster.start(3, host(lease_store.clone(), KEPT)).await;
            sleep(secs(3)).await;
            cluster.partition(&[0, 1, 2], &[3]);
            sleep(secs(90)).await;
            cluster.heal();
            sleep(secs(60)).await;

            let is_over = Cell::new(false);
            let chats = (0..18).map(|number| chat(rooms.at(&number.to_string()), number, &is_over));
            let leave = async {
                sleep(secs(5)).await;
                cluster.terminate(1, secs(30)).await;
                is_over.set(true);
            };
            tokio::join!(join_all(chats), leave);
        });
    }
}

/// Runs `test` on a room that began to move a second ago. The room works for 8 s more, and may take 18 s more.
fn with_moving_room(test: impl AsyncFnOnce(&TestCluster, KeyedActor)) {
    TestCluster::run(1, async |cluster| {
        let room = start_client(&cluster).await.at("lobby");
        cluster.start(3, host(None, KEPT)).await;
        sleep(secs(3)).await;

        let work = spawn(room.ask(&Wait::Work(secs(10)), secs(20)));
        sleep(secs(1)).await;
        tokio::join!(cluster.drain(owner(&cluster, &room)), sleep(secs(1)));

        test(&cluster, room).await;
        assert_eq!(work.await.unwrap(), Ok(()));
    });
}

fn owner(cluster: &TestCluster, room: &KeyedActor) -> usize {
    let id = room.node().unwrap();
    cluster.replicas().iter().position(|replica| replica.node().view().local().id == id).unwrap()
}

#[test]
fn moving_actor_begins_only_requests_that_end_before_its_time_limit() {
    for (within, waits) in [(ms(17_900), 0), (ms(18_100), 8)] {
        with_moving_room(async |_, room| {
            let began = Instant::now();
            assert_eq!(room.ask(&Post, within).await, Ok(1));
            assert_eq!(began.elapsed().as_secs(), waits);
        });
    }
}

#[test]
fn moving_actor_begins_no_request_that_its_shutdown_would_interrupt() {
    TestCluster::run(1, async |cluster| {
        let room = start_client(&cluster).await.at("lobby");
        cluster.start(3, host_with_deadline(None, KEPT, secs(8))).await;
        sleep(secs(3)).await;

        // The first timeout extends the time limit, until the leave shortens it after the drain delay.
        let first = spawn(room.ask(&Wait::Work(secs(4)), secs(30)));
        sleep(ms(100)).await;
        let requests = async {
            sleep(ms(2800)).await;
            assert_eq!(room.ask(&Post, secs(1)).await, Ok(1));
            assert_eq!(room.ask(&Wait::Work(secs(4)), secs(10)).await, Ok(()));
        };
        tokio::join!(cluster.terminate(owner(&cluster, &room), secs(10)), requests);

        assert_eq!(first.await.unwrap(), Ok(()));
        assert_eq!(room.ask(&Post, secs(1)).await, Ok(2));
    });
}

#[test]
fn poll_that_began_during_the_move_gets_its_post() {
    with_moving_room(async |_, room| {
        let poll = spawn(room.ask(&Wait::Poll(secs(15)), secs(16)));
        sleep(secs(9)).await;
        assert_eq!(room.ask(&Post, secs(2)).await, Ok(1));
        assert_eq!(timeout(ms(100), poll).await.unwrap().unwrap(), Ok(()));
    });
}

#[test]
fn steady_requests_do_not_prolong_a_move() {
    with_moving_room(async |cluster, room| {
        let requests = (0..50).map(async |number| {
            sleep(ms(200) * number).await;
            room.ask(&Wait::Work(ms(500)), secs(2)).await.unwrap();
        });
        join_all(requests).await;
        assert_eq!(cluster.app::<Keyed>(owner(cluster, &room)).stats().unwrap().started, 1);
    });
}

#[test]
fn posts_to_a_moving_room_are_answered_although_they_outpace_their_backups() {
    with_moving_room(async |cluster, room| {
        // The old owner leaves, so the slow third host gets the backup.
        let new = owner(cluster, &room);
        let old = (1..4).find(|host| cluster.app::<Keyed>(*host).stats().unwrap().started > 0).unwrap();
        let third = (1..4).find(|host| ![old, new].contains(host)).unwrap();
        set_round_trip(cluster.network(), cluster.replica(third).addr(), Some(ms(100)));

        let posts = (0..300).map(async |number| {
            sleep(ms(10) * number).await;
            room.ask(&Post, secs(1)).await.unwrap();
        });
        let terminate = cluster.terminate(old, secs(30));
        tokio::join!(join_all(posts), terminate);
        assert_eq!(room.ask(&Post, secs(1)).await, Ok(301));
    });
}

#[test]
fn deletion_waits_for_the_next_owner() {
    with_moving_room(async |_, room| {
        assert_eq!(room.ask(&Post, secs(1)).await, Ok(1));
        assert_eq!(room.delete_state(secs(1)).await, Err(KeyedError::Never(NotHandled::Moving)));
        assert_eq!(room.delete_state(secs(10)).await, Ok(true));
    });
}
