//! A message that tells its handler what to do, for the tests of handlers under load.

use std::time::Duration;

use actix::{Actor, Context, Handler, Message, ResponseFuture};
use actix_memberlist::{Config, PeerMessage};
use bytes::Bytes;
use memberlist_tests::log::Log;
use memberlist_tests::{World, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub const TIMEOUT: Duration = secs(60);
pub const FOREVER: Duration = secs(1_000_000);

#[derive(Default, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Bytes")]
#[peer_message(kind = "work.Work/1")]
pub struct Work {
    pub duration: Duration,
    pub response_size: usize,
    pub payload: Bytes,
}

impl Work {
    pub fn taking(duration: Duration) -> Self {
        Self { duration, ..Self::default() }
    }

    pub fn returning(response_size: usize) -> Self {
        Self { response_size, ..Self::default() }
    }

    pub async fn run(self) -> Bytes {
        sleep(self.duration).await;
        vec![0; self.response_size].into()
    }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
pub struct Item(pub usize);

/// Works on any number of messages concurrently.
pub struct Worker;

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Work> for Worker {
    type Result = ResponseFuture<Bytes>;

    fn handle(&mut self, work: Work, _: &mut Context<Self>) -> Self::Result {
        Box::pin(work.run())
    }
}

impl Handler<Item> for Worker {
    type Result = ();

    fn handle(&mut self, _: Item, _: &mut Context<Self>) {}
}

/// Runs a test with three nodes, each of which serves a [`Worker`].
pub fn with_workers(test: impl AsyncFnOnce(&World, Log)) {
    Log::of(async |log| {
        let mut world = World::new(1, Config { compress_streams: false, ..Config::lan() }).unrecorded();
        world.start(3).await;
        world.meet().await;
        for node in &world.nodes {
            let worker = Worker.start();
            node.serve::<Work>(worker.clone().recipient()).unwrap().detach();
            node.serve::<Item>(worker.recipient()).unwrap().detach();
        }
        test(&world, log).await;
    });
}

pub async fn after<T>(delay: Duration, future: impl Future<Output = T>) -> T {
    sleep(delay).await;
    future.await
}
