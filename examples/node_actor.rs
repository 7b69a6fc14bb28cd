//! An actor that subscribes, serves, sends and broadcasts through the node's `Addr`: `cargo run --example node_actor`.

use std::error::Error;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::node_actor::{BroadcastMessage, Node, SendTo, Serve, Subscribe};
use actix_memberlist::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
struct Note(String);

/// Greets each new peer, and passes the notes that it receives to `main`.
struct Greeter {
    name: &'static str,
    node: Addr<Node>,
    output: mpsc::UnboundedSender<String>,
}

impl Actor for Greeter {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.node.do_send(Serve::<Note> { to: ctx.address().recipient() });
        self.node.do_send(Subscribe { to: ctx.address().recipient(), replay: Replay::Events });
    }
}

impl Handler<MemberEvent> for Greeter {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        let MemberEvent::Joined { member, .. } = event else { return };
        if member.name() == self.name {
            // The mailbox keeps its order, so this first event shows that `Serve` has been handled too.
            let _ = self.output.send(format!("{} is listening", self.name));
        } else {
            let message = Note(format!("hello from {}", self.name));
            self.node.do_send(SendTo { to: member.id.clone(), message });
        }
    }
}

impl Handler<Note> for Greeter {
    type Result = ();

    fn handle(&mut self, Note(text): Note, _: &mut Context<Self>) {
        let _ = self.output.send(format!("{} got: {text}", self.name));
    }
}

async fn start_node(
    name: &'static str,
    output: mpsc::UnboundedSender<String>,
) -> Result<Cluster, Box<dyn Error>> {
    let node = Cluster::builder(name).bind_addr("127.0.0.1:0").start().await?;
    Greeter { name, node: node.addr(), output }.start();
    Ok(node)
}

async fn print_lines(
    output: &mut mpsc::UnboundedReceiver<String>,
    count: usize,
) -> Result<(), Box<dyn Error>> {
    for _ in 0..count {
        println!("{}", output.recv().await.ok_or("the actors have stopped")?);
    }
    Ok(())
}

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Keep each `Cluster`, because an `Addr<Node>` does not keep its node running.
    let (sender, mut output) = mpsc::unbounded_channel();
    let ann = start_node("ann", sender.clone()).await?;
    let bob = start_node("bob", sender).await?;
    print_lines(&mut output, 2).await?;

    bob.join(&[&ann.view().local().addr.to_string()]).await?;
    print_lines(&mut output, 2).await?;

    ann.addr().do_send(BroadcastMessage { message: Note("news from ann".into()) });
    print_lines(&mut output, 1).await?;

    for node in [bob, ann] {
        node.leave(Duration::from_secs(5)).await?;
        node.shutdown().await;
    }
    Ok(())
}
