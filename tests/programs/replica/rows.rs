//! Bursts of numbered messages, which one actor checks for their order.

use std::time::Duration;

use actix::{Actor, AsyncContext, Context, Handler, Message, WrapFuture};
use actix_memberlist::{Cluster, PeerMessage};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{Result, TIMEOUT};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
struct Row(u64, String);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Gap(u64);

/// Counts the messages up to the first one that is out of order.
struct Table {
    count: u64,
}

impl Actor for Table {
    type Context = Context<Self>;
}

impl Handler<Row> for Table {
    type Result = u64;

    fn handle(&mut self, Row(number, _): Row, ctx: &mut Context<Self>) -> u64 {
        self.count += u64::from(number == self.count);
        if number.is_multiple_of(10) {
            ctx.wait(sleep(Duration::from_millis(1)).into_actor(self));
        }
        self.count
    }
}

impl Handler<Gap> for Table {
    type Result = ();

    fn handle(&mut self, Gap(number): Gap, _: &mut Context<Self>) {
        self.count += u64::from(number == self.count);
    }
}

pub fn serve(node: &Cluster) -> Result<()> {
    let table = Table { count: 0 }.start();
    node.serve::<Row>(table.clone().recipient())?.detach();
    node.serve::<Gap>(table.recipient())?.detach();
    Ok(())
}

/// Sends 10,000 messages to the only peer, and returns how many it has handled in order.
///
/// 0.1.7 keeps the order across types only below a pause, and the order across sizes only within a type.
pub async fn send(node: &Cluster) -> Result<u64> {
    let peer = node.peers().pop().ok_or("no peer")?;
    for number in (0..900).step_by(2) {
        peer.send(&Row(number, String::new()))?;
        peer.send(&Gap(number + 1))?;
    }
    peer.ask(&Row(900, String::new()), TIMEOUT).await?;

    for number in 901..9999 {
        let size = if number % 3000 < 3 { 70_000 } else { 0 };
        peer.send_wait(&Row(number, "x".repeat(size))).await?;
    }
    Ok(peer.ask_wait(&Row(9999, String::new()), TIMEOUT).await?.await?)
}
