//! A keyed actor that counts its requests and can misbehave, and helpers for the tests of single faults.

use std::cell::Cell;
use std::panic::resume_unwind;
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::testing::TestCluster;
use actix_memberlist::{Cluster, PeerMessage};
use actix_memberlist_services::{Keyed, KeyedBuilder, KeyedError, MemoryLeaseStore, Services};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::shop::block_thread;

/// A request to a worker. The worker increments its count, performs the task, and replies with the count.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
pub enum Task {
    Count,
    Wait(Duration),
    Block(Duration),
    Hang(Bytes),
    Store(Bytes),
    PanicLater,
}

#[derive(Default)]
pub struct Worker(pub Rc<Cell<u32>>);

impl Actor for Worker {
    type Context = Context<Self>;
}

impl Handler<Task> for Worker {
    type Result = ResponseFuture<u32>;

    fn handle(&mut self, task: Task, _: &mut Context<Self>) -> Self::Result {
        let count = self.0.clone();
        count.update(|count| count + 1);
        if let Task::Block(time) = task {
            block_thread(time);
        }
        Box::pin(async move {
            match task {
                Task::Wait(time) => sleep(time).await,
                Task::Hang(_) => std::future::pending().await,
                Task::PanicLater => {
                    sleep(ms(1)).await;
                    resume_unwind(Box::new("halfway"));
                }
                Task::Count | Task::Block(_) | Task::Store(_) => {}
            }
            count.get()
        })
    }
}

/// Returns the lease stores for both placement modes: `None` for best-effort, and a lease store for fenced.
pub fn both_modes() -> [Option<MemoryLeaseStore>; 2] {
    [None, Some(MemoryLeaseStore::default())]
}

/// Returns a builder for workers without a kept state.
pub async fn workers(node: &Cluster, lease_store: Option<MemoryLeaseStore>) -> KeyedBuilder<Worker> {
    let services = Services::start(node).await.unwrap();
    let builder = match lease_store {
        None => services.keyed("worker", async |_| Ok(Worker::default())),
        Some(lease_store) => services.fenced(lease_store).keyed("worker", async |_, _| Ok(Worker::default())),
    };
    builder.handles::<Task>()
}

pub fn keeping_counts(workers: KeyedBuilder<Worker>) -> KeyedBuilder<Worker> {
    workers.keep_state_with(|worker| worker.0.get(), |worker, count| worker.0.set(count))
}

/// Returns an application whose workers keep their counts.
pub fn app(lease_store: &Option<MemoryLeaseStore>) -> impl AsyncFn(Cluster) -> Keyed + use<> {
    let lease_store = lease_store.clone();
    async move |node| keeping_counts(workers(&node, lease_store.clone()).await).start().unwrap()
}

/// Sends the same task to the keys 0 to `keys - 1`.
pub async fn ask_all(workers: &Keyed, keys: usize, task: &Task) -> Vec<Result<u32, KeyedError>> {
    join_all((0..keys).map(|key| workers.at(&key.to_string()).ask(task, secs(30)))).await
}

/// Returns the number of states that a node has lost, by reason.
pub fn losses(node: &Cluster) -> Vec<(&'static str, u64)> {
    node.metrics().keyed["worker"].lost_states.clone().into_iter().filter(|(_, count)| *count > 0).collect()
}

/// Runs a test with a cluster and its log.
pub fn with_log(test: impl AsyncFnOnce(TestCluster, Log)) {
    Log::during(|log| TestCluster::run(1, async |cluster| test(cluster, log).await));
}
