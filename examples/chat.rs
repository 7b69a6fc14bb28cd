//! A terminal chat that broadcasts typed messages and sends them to individual members.
//!
//! ```text
//! cargo run --example chat -- --name ann --bind 127.0.0.1:7001
//! cargo run --example chat -- --name bob --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! ```
//!
//! Each input line is broadcast to all members. `/who` lists the members, `/tell NAME text` sends a line to
//! one member, and `/quit` or end of input leaves the cluster. To keep outsiders from reading or joining,
//! pass the same `--key` to every node (generate a key with `openssl rand -hex 32`).
//!
//! Broadcasts use gossip: delivery is at most once and usually fast, but not guaranteed. A direct message
//! uses a connection, and the sender learns whether it was delivered.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::Request;
use actix_memberlist::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use common::options::Options;
use common::signals::StopSignals;
use common::terminal::{printable, read_lines, text};

type Error = Box<dyn std::error::Error>;

/// Timeout for the last broadcast to spread, and then for the leave message.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

// These messages keep the binary encoding, so that earlier builds of this example can read them. Give a
// new type `#[peer_message(json)]`, which lets a later release add fields.

/// A line broadcast to all members.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "chat.say/1")]
struct Say {
    text: String,
}

/// A line sent to one member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "chat.tell/1")]
struct Tell {
    text: String,
}

/// Prints received lines and membership changes.
struct Screen {
    local_name: String,
}

impl Actor for Screen {
    type Context = Context<Self>;
}

impl Handler<Request<Say>> for Screen {
    type Result = ();
    fn handle(&mut self, say: Request<Say>, _: &mut Context<Self>) {
        println!("{}: {}", say.from.name(), printable(&say.msg.text));
    }
}

impl Handler<Request<Tell>> for Screen {
    type Result = ();
    fn handle(&mut self, tell: Request<Tell>, _: &mut Context<Self>) {
        println!("{} tells you: {}", tell.from.name(), printable(&tell.msg.text));
    }
}

impl Handler<MemberEvent> for Screen {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        if event.member().is_some_and(|member| member.name() == self.local_name) {
            return;
        }
        match event {
            MemberEvent::Joined { .. }
            | MemberEvent::Left { .. }
            | MemberEvent::Dead { .. }
            | MemberEvent::Conflict { .. } => println!("* {event}"),
            // Other events do not matter for a chat.
            _ => {}
        }
    }
}

/// A direct message whose delivery is pending.
#[derive(Message)]
#[rtype(result = "()")]
struct PendingDelivery {
    to: String,
    delivery: Sent,
}

impl Handler<PendingDelivery> for Screen {
    type Result = ();
    fn handle(&mut self, PendingDelivery { to, delivery }: PendingDelivery, ctx: &mut Context<Self>) {
        // The actor keeps handling messages while the delivery is pending.
        let report = delivery.into_actor(self).map(move |result, _, _| match result {
            Ok(()) => println!("* {to} has it"),
            Err(error) => println!("* to {to}: {error}"),
        });
        ctx.spawn(report);
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let options = Options::read("chat");
    common::exit_code(chat(options).await)
}

async fn chat(options: Options) -> Result<(), Error> {
    let node = options.builder().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);

    let screen = Screen { local_name: options.name.clone() }.start();
    let _subscriptions = (
        node.subscribe(screen.clone().recipient(), Replay::None)?,
        // Unlike `serve`, this passes the sender, whose name the screen prints.
        node.serve_requests::<Say>(screen.clone().recipient())?,
        node.serve_requests::<Tell>(screen.clone().recipient())?,
    );
    options.join(&node).await?;

    let mut signals = StopSignals::listen()?;
    let mut lines = read_lines(text)?;
    let mut last_broadcast = None;
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            () = signals.next() => None,
        };
        let Some(line) = line else { break };
        match line.split_whitespace().next() {
            None => {}
            Some("/quit") => break,
            Some("/who") => list_members(&node),
            Some("/tell") => tell(&node, &screen, &line),
            Some(word) if word.starts_with('/') => println!("* /who, /tell NAME text, /quit"),
            Some(_) => match node.broadcast(&Say { text: line }) {
                Ok(broadcast) => last_broadcast = Some(broadcast),
                Err(error) => println!("* not sent: {error}"),
            },
        }
    }

    // Gossip retransmits each line several times to tolerate packet loss, so wait until the last line has
    // spread before leaving.
    if let Some(broadcast) = last_broadcast {
        let _ = timeout(LEAVE_TIMEOUT, broadcast).await;
    }
    node.leave(LEAVE_TIMEOUT).await?;
    node.shutdown().await;
    Ok(())
}

fn tell(node: &Cluster, screen: &Addr<Screen>, line: &str) {
    let words: Vec<_> = line.trim_start().splitn(3, char::is_whitespace).collect();
    let [_command, name, text] = words[..] else {
        println!("* /tell NAME text");
        return;
    };

    let view = node.view();
    let Some(peer) = view.get(name).and_then(|member| node.peer(&member.id)) else {
        println!("* {name:?} is not here");
        return;
    };

    match peer.send(&Tell { text: text.trim().into() }) {
        Ok(delivery) => screen.do_send(PendingDelivery { to: name.into(), delivery }),
        Err(error) => println!("* to {name}: {error}"),
    }
}

fn list_members(node: &Cluster) {
    let view = node.view();
    let mut members: Vec<_> = view.alive().collect();
    members.sort_by_key(|member| member.name());

    for member in members {
        let name = member.name();
        let addr = member.addr;
        // The round-trip time is known once a direct message has opened a link to the member.
        let rtt = node.peer(&member.id).and_then(|peer| peer.status().rtt);
        match (rtt, member.state) {
            _ if member.id == view.local().id => println!("* {name} {addr}: you"),
            (_, MemberState::Suspect) => println!("* {name} {addr}: not responding"),
            (Some(rtt), _) => println!("* {name} {addr}: {rtt:.1?} away"),
            (None, _) => println!("* {name} {addr}"),
        }
    }
}
