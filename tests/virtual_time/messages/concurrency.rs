//! An actor runs as many messages concurrently as it would locally, until it is far behind.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Config, Peer, PeerMessage, channel, concurrent_handler_fn};
use futures_util::future::join_all;
use memberlist_tests::campaign::spawn;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::work::{FOREVER, Item, TIMEOUT, Work, Worker, with_workers};

const MIB: usize = 1 << 20;

/// A request that passes through this number of further shards.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
struct Get(u8);

struct Shard {
    next: Peer,
}

impl Actor for Shard {
    type Context = Context<Self>;

    /// Pauses the shard, so that requests pile up.
    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.wait(sleep(secs(1)).into_actor(self));
    }
}

impl Handler<Get> for Shard {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, Get(hops): Get, _: &mut Context<Self>) -> Self::Result {
        let next = self.next.clone();
        Box::pin(async move { hops == 0 || next.ask(&Get(hops - 1), secs(2)).await == Ok(true) })
    }
}

#[test]
fn shards_that_forward_to_each_other_answer_every_request_after_a_pause() {
    with_cluster(1, Config::lan(), 3, async |world| {
        for (index, node) in world.nodes.iter().enumerate() {
            let shard = Shard { next: world.peer(index, (index + 1) % 3) };
            node.serve(shard.start().recipient()).unwrap().detach();
        }

        let mut calls = Vec::new();
        for number in 0..1500 {
            let shard = world.peer(number % 3, (number + 1) % 3);
            calls.push(spawn(async move { shard.ask(&Get(1), secs(2)).await }));
            sleep(ms(2)).await;
        }
        let results = join_all(calls).await;
        assert_eq!(results.into_iter().flatten().find(|result| *result != Ok(true)), None);
    });
}

#[test]
fn long_responses_run_concurrently_in_an_actor_a_channel_and_a_function() {
    with_workers(async |world, _| {
        let (to_channel, mut requests) = channel::<Work>();
        spawn(async move {
            while let Some((work, responder)) = requests.recv().await {
                spawn(async move { responder.send(work.run().await) });
            }
        });

        let peer = world.peer(1, 0);
        let work = Work::taking(secs(50));
        for handler in [Worker.start().recipient(), to_channel, concurrent_handler_fn(3000, Work::run)] {
            let _serving = world.nodes[0].serve(handler).unwrap();
            let results = join_all((0..3000).map(|_| peer.ask(&work, TIMEOUT))).await;
            assert_eq!(results.into_iter().flatten().count(), 3000);
        }
    });
}

/// Counts the messages that it starts, and finishes none of them.
struct Stuck {
    started: Rc<Cell<usize>>,
}

impl Actor for Stuck {
    type Context = Context<Self>;
}

impl Handler<Work> for Stuck {
    type Result = ResponseFuture<bytes::Bytes>;

    fn handle(&mut self, _: Work, _: &mut Context<Self>) -> Self::Result {
        self.started.update(|count| count + 1);
        Box::pin(Work::taking(FOREVER).run())
    }
}

fn stuck_actor() -> (Recipient<Work>, Rc<Cell<usize>>) {
    let started = Rc::default();
    (Stuck { started: Rc::clone(&started) }.start().recipient(), started)
}

fn of_size(size: usize, duration: Duration) -> Work {
    Work { payload: vec![0; size].into(), ..Work::taking(duration) }
}

#[test]
fn senders_queue_once_an_actor_is_far_behind() {
    for (size, far_behind) in [(0, 1024), (MIB, 36)] {
        with_workers(async |world, _| {
            let (actor, started) = stuck_actor();
            let _serving = world.nodes[0].serve(actor).unwrap();

            let peer = world.peer(1, 0);
            for _ in 0..far_behind {
                peer.send(&of_size(size, FOREVER)).unwrap().await.unwrap();
            }
            peer.send(&of_size(size, FOREVER)).unwrap();
            sleep(secs(1)).await;
            assert_eq!((started.get(), peer.status().queued), (far_behind, 1));
        });
    }
}

#[test]
fn large_requests_run_concurrently_beside_a_stuck_actor() {
    with_workers(async |world, _| {
        let (actor, started) = stuck_actor();
        let exposed = world.nodes[0].expose(actor).unwrap();
        let stuck = world.nodes[2].resolve(&exposed.address());
        for _ in 0..40 {
            stuck.send_wait(&of_size(MIB, FOREVER)).await.unwrap();
        }
        sleep(secs(10)).await;
        assert_eq!(started.get(), 36);

        let peer = world.peer(1, 0);
        let photo = of_size(2_500_000, secs(10));
        let results = join_all((0..7).map(|_| peer.ask(&photo, secs(15)))).await;
        assert_eq!(results.into_iter().flatten().count(), 7);
    });
}

#[test]
fn twenty_flooding_peers_fill_neither_the_memory_nor_another_actor() {
    const TOTAL_QUEUE_BYTES: usize = 2 * MIB;
    const SIZE: usize = 20_000;

    let config = Config { total_queue_bytes: TOTAL_QUEUE_BYTES, compress_streams: false, ..Config::lan() };
    with_cluster(2, config, 21, async |world| {
        let (actor, started) = stuck_actor();
        world.nodes[0].serve(actor).unwrap().detach();
        world.nodes[0].serve::<Item>(Worker.start().recipient()).unwrap().detach();
        for index in 1..=20 {
            let peer = world.peer(index, 0);
            spawn(async move {
                for _ in 0..1000 {
                    let _ = peer.send_wait(&of_size(SIZE, FOREVER)).await;
                }
            });
        }

        for index in 1..=20 {
            sleep(secs(3)).await;
            let start = Instant::now();
            world.peer(index, 0).ask(&Item(0), TIMEOUT).await.unwrap();
            assert!(start.elapsed() < ms(100), "{:?}", start.elapsed());
        }
        let held_bytes = started.get() * SIZE;
        assert!((4 * MIB..=4 * MIB + TOTAL_QUEUE_BYTES * 9 / 2).contains(&held_bytes), "{held_bytes}");
    });
}
