mod counter;

use std::error::Error;

use actix::prelude::*;
use actix_memberlist::Ring;
use actix_memberlist::prelude::*;

use self::counter::{CountWord, Counter, TIMEOUT, WordTally};

/// Starts the application on a node. Both `main` and the test call this function.
pub async fn start(node: &Cluster) -> Result<Ring, Box<dyn Error>> {
    node.set_tag("role", "counter").await?;
    let ring = node.ring("role", "counter");

    let counter = Counter::new(node, ring.clone()).start();
    node.serve::<CountWord>(counter.clone().recipient())?.detach();
    node.serve::<WordTally>(counter.clone().recipient())?.detach();
    node.subscribe(counter.clone().recipient(), Replay::None)?.detach();
    node.before_leave(counter.recipient());
    Ok(ring)
}

/// Counts a word, and returns its total.
pub async fn count(ring: &Ring, word: &str) -> Result<u64, Box<dyn Error>> {
    let request = CountWord { word: word.to_owned() };
    let total = ring.ask(word, &request, TIMEOUT).await?;
    Ok(total.ok_or("the word has only one copy")?)
}
