//! The loads. Each function returns the CPU time of its measured part, but stalls count during the setup too.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Cluster, MapOptions, PeerMessage, SharedMap};
use actix_memberlist_services::{Services, TopicEvent};
use futures_util::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::yield_now;

use super::{Bench, cost_of, until};
use crate::{Error, Options};

const BURST_MESSAGES: usize = 1000;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "chat/1")]
struct Chat(usize);

/// A subscriber that increments `done` when it has got the last of its messages.
struct Socket {
    expected: usize,
    done: Arc<AtomicUsize>,
}

impl Actor for Socket {
    type Context = Context<Self>;
}

impl Handler<TopicEvent<Chat>> for Socket {
    type Result = ();

    fn handle(&mut self, event: TopicEvent<Chat>, _: &mut Context<Self>) {
        if let TopicEvent::Message(_) = event {
            self.expected -= 1;
            if self.expected == 0 {
                self.done.fetch_add(1, Relaxed);
            }
        }
    }
}

async fn services(bench: &Bench) -> Result<Vec<Services>, Error> {
    Ok(try_join_all(bench.nodes.iter().map(Services::start)).await?)
}

async fn until_entries(registries: &[Services], entries: usize) -> Result<(), Error> {
    until("the registries", || registries.iter().all(|services| services.size().0 == entries)).await
}

/// Publishes a burst to subscribers on two threads of another node. Every subscriber must get every message.
pub(super) async fn burst(bench: &Bench, subscribers: usize) -> Result<Duration, Error> {
    let (all, done, workers) =
        (services(bench).await?, Arc::<AtomicUsize>::default(), [Arbiter::new(), Arbiter::new()]);
    for worker in &workers {
        let (topic, done, (sender, subscribed)) =
            (all[1].topic::<Chat>("match"), done.clone(), oneshot::channel());
        worker.spawn_fn(move || {
            let _ = sender.send((0..subscribers / 2).try_for_each(|_| {
                let socket = Socket { expected: BURST_MESSAGES, done: done.clone() };
                topic.subscribe(socket.start()).map(|subscription| subscription.detach())
            }));
        });
        subscribed.await??;
    }
    until_entries(&all, subscribers + 1).await?;
    let topic = all[0].topic::<Chat>("match");
    let cost = cost_of(async || {
        (0..BURST_MESSAGES).try_for_each(|number| topic.publish(&Chat(number)).map(drop))?;
        until("all messages", || done.load(Relaxed) == subscribers).await
    })
    .await;
    for worker in workers {
        worker.stop();
        worker.join().map_err(|_| "a subscriber has panicked")?;
    }
    cost
}

/// Stops a node with many subscribers, which does not leave first.
pub(super) async fn crash(bench: &Bench, subscribers: usize) -> Result<Duration, Error> {
    let (all, socket) = (services(bench).await?, Socket { expected: 0, done: Arc::default() }.start());
    let topic = all[0].topic::<Chat>("all");
    for _ in 0..subscribers {
        topic.subscribe(socket.clone())?.detach();
    }
    until_entries(&all, subscribers + 1).await?;
    cost_of(async || {
        bench.nodes[0].shutdown().await;
        let presence = all[1..].iter().map(|services| services.topic::<Chat>("all"));
        let presence: Vec<_> = presence.collect();
        until_entries(&all[1..], 0).await?;
        until("the last subscriber", || presence.iter().all(|topic| topic.presence().is_empty())).await
    })
    .await
}

/// Opens rooms on one node, publishes to each from another node, and closes them.
pub(super) async fn rooms(bench: &Bench, count: usize) -> Result<Duration, Error> {
    let (all, done) = (services(bench).await?, Arc::<AtomicUsize>::default());
    let socket = Socket { expected: count, done: done.clone() }.start();
    let room = |node: usize, number: usize| all[node].topic::<Chat>(&format!("room/{number}"));
    cost_of(async || {
        let members = (0..count).map(|number| room(1, number).subscribe(socket.clone()));
        let members = members.collect::<Result<Vec<_>, _>>()?;
        until_entries(&all, 2 * count).await?;
        for first in (0..count).step_by(500) {
            let published =
                (first..count.min(first + 500)).map(|number| room(0, number).publish(&Chat(number)));
            let reaches = join_all(published.collect::<Result<Vec<_>, _>>()?).await;
            if let Some(reach) = reaches.iter().find(|reach| reach.reached.is_empty()) {
                return Err(format!("a message has not reached its room: {reach:?}").into());
            }
        }
        until("a message in each room", || done.load(Relaxed) == 1).await?;
        drop(members);
        until_entries(&all, 0).await?;
        until("the last room", || {
            all.iter().all(|services| services.list("room/9*").is_ok_and(|rooms| rooms.is_empty()))
        })
        .await
    })
    .await
}

type Map = SharedMap<String, String>;

async fn open(node: &Cluster, options: MapOptions) -> Result<Map, Error> {
    Ok(node.shared_map_with("entries", options.max_bytes(1 << 30)).await?)
}

async fn fill(map: &Map, entries: usize) -> Result<(), Error> {
    for number in 0..entries {
        map.insert(format!("session-{:08}", number * 7919 % entries), "v".repeat(32))?;
        if number % 1000 == 0 {
            yield_now().await;
        }
    }
    Ok(())
}

/// Starts a node that fetches a large map.
pub(super) async fn map_join(
    bench: &mut Bench,
    options: &Options,
    entries: usize,
) -> Result<Duration, Error> {
    let source = open(&bench.nodes[0], MapOptions::new()).await?;
    fill(&source, entries).await?;
    let mut copy = None;
    cost_of(async || {
        let copy = copy.insert(open(&bench.add_node(options).await?, MapOptions::new()).await?);
        until("all entries", || copy.len() == entries).await
    })
    .await
}

/// Lets the entries of a map expire as fast as they were written, without a reader that would remove them.
pub(super) async fn map_expiry(bench: &Bench, entries: usize) -> Result<Duration, Error> {
    let node = &bench.nodes[0];
    let map = open(node, MapOptions::new().ttl(Duration::from_secs(5))).await?;
    fill(&map, entries).await?;
    let count = || node.metrics().maps.values().map(|map| map.entries).sum::<u64>();
    until("the first expiry", || count() < entries as u64).await?;
    cost_of(async || until("the last expiry", || count() == 0).await).await
}
