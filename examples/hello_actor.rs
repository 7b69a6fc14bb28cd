//! An actor that follows the members and exchanges messages with a peer: `cargo run --example hello_actor`.

use std::error::Error;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

const TIMEOUT: Duration = Duration::from_secs(30);

/// An actix message that can also be sent to another node.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(json)]
struct Greet(String);

type Responses = mpsc::UnboundedSender<Result<String, AskError>>;

/// Greets each new peer, and passes the response to `main`.
struct Greeter {
    node: Cluster,
    responses: Responses,
}

impl Actor for Greeter {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Greeter {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, ctx: &mut Context<Self>) {
        let name = self.node.view().local().name().to_owned();
        println!("{name}: {event}");

        // `peer` returns `None` for the local node.
        let MemberEvent::Joined { member, .. } = event else { return };
        let Some(peer) = self.node.peer(&member.id) else { return };
        let responses = self.responses.clone();
        let greet = async move {
            let response = peer.ask(&Greet(name), TIMEOUT).await;
            let _ = responses.send(response);
        };
        ctx.spawn(greet.into_actor(self));
    }
}

impl Handler<Greet> for Greeter {
    type Result = String;

    fn handle(&mut self, Greet(name): Greet, _: &mut Context<Self>) -> String {
        format!("hello, {name}")
    }
}

async fn start_node(name: &str, responses: Responses) -> Result<Cluster, Box<dyn Error>> {
    let node = Cluster::builder(name).bind_addr("127.0.0.1:0").start().await?;
    let greeter = Greeter { node: node.clone(), responses }.start();

    // Without `detach`, dropping the result would cancel the registration.
    node.serve::<Greet>(greeter.clone().recipient())?.detach();
    node.subscribe(greeter.recipient(), Replay::Events)?.detach();
    Ok(node)
}

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (sender, mut responses) = mpsc::unbounded_channel();
    let ann = start_node("ann", sender.clone()).await?;
    let bob = start_node("bob", sender).await?;

    // Unlike `seeds`, `join` lets both nodes register their handlers before they meet.
    bob.join(&[&ann.view().local().addr.to_string()]).await?;

    // Each of the two actors gets one response.
    for _ in 0..2 {
        let response = responses.recv().await.ok_or("the actors have stopped")??;
        println!("response: {response}");
    }

    for node in [bob, ann] {
        node.leave(TIMEOUT).await?;
        node.shutdown().await;
    }
    Ok(())
}
