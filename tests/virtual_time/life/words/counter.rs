use std::collections::BTreeMap;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist::{BeforeLeave, Ring, SendError};
use futures_util::{StreamExt, future, stream};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

pub const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const CONCURRENT_WORDS: usize = 100;

/// Counts a word. The result is its new total, or `None` if the second copy is still missing.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<u64>")]
#[peer_message(json)]
pub struct CountWord {
    pub word: String,
}

/// How often each process has counted a word. Copies can merge in any order, and more than once.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub struct WordTally {
    word: String,
    counts: BTreeMap<u64, u64>,
}

pub struct Counter {
    process: u64,
    ring: Ring,
    tallies: BTreeMap<String, WordTally>,
    copying: SpawnHandle,
}

impl Counter {
    pub fn new(node: &Cluster, ring: Ring) -> Self {
        let process = node.view().local().id.run();
        Self { process, ring, tallies: BTreeMap::new(), copying: SpawnHandle::default() }
    }

    fn tally(&mut self, word: String) -> &mut WordTally {
        self.tallies.entry(word.clone()).or_insert(WordTally { word, counts: BTreeMap::new() })
    }

    fn for_each_tally<F: Future<Output = ()> + 'static>(
        &self,
        send: fn(Ring, WordTally) -> F,
    ) -> ResponseFuture<()> {
        let ring = self.ring.clone();
        let tallies = stream::iter(self.tallies.clone().into_values());
        Box::pin(tallies.for_each_concurrent(CONCURRENT_WORDS, move |tally| send(ring.clone(), tally)))
    }
}

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Handler<CountWord> for Counter {
    type Result = ResponseFuture<Option<u64>>;

    fn handle(&mut self, count: CountWord, _: &mut Context<Self>) -> Self::Result {
        let process = self.process;
        let ring = self.ring.clone();
        let tally = self.tally(count.word);
        *tally.counts.entry(process).or_default() += 1;

        let total = tally.counts.values().sum();
        let copied = timeout(TIMEOUT, copy_to_owners(ring, tally.clone()));
        Box::pin(async move { copied.await.is_ok().then_some(total) })
    }
}

impl Handler<WordTally> for Counter {
    type Result = ();

    fn handle(&mut self, copy: WordTally, _: &mut Context<Self>) {
        let tally = self.tally(copy.word);
        for (process, count) in copy.counts {
            let own = tally.counts.entry(process).or_default();
            *own = count.max(*own);
        }
    }
}

impl Handler<MemberEvent> for Counter {
    type Result = ();

    fn handle(&mut self, _: MemberEvent, ctx: &mut Context<Self>) {
        ctx.cancel_future(self.copying);
        self.copying = ctx.spawn(self.for_each_tally(copy_to_owners).into_actor(self));
    }
}

impl Handler<BeforeLeave> for Counter {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: BeforeLeave, _: &mut Context<Self>) -> Self::Result {
        self.for_each_tally(hand_off)
    }
}

async fn copy_to_owners(ring: Ring, tally: WordTally) {
    loop {
        let owners = ring.owners(&tally.word, 2);
        if future::try_join_all(owners.iter().map(|owner| owner.ask(&tally, TIMEOUT))).await.is_ok() {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn hand_off(ring: Ring, tally: WordTally) {
    while let Err(error) = ring.ask(&tally.word, &tally, TIMEOUT).await {
        if error == AskError::Send(SendError::NoOwner) {
            return eprintln!("{} ends with the last replica", tally.word);
        }
        sleep(RETRY_DELAY).await;
    }
}
