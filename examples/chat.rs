//! A chat between terminals: messages of the program's own types, to all and to one.
//!
//! ```text
//! cargo run --example chat -- --name ann --bind 127.0.0.1:7001
//! cargo run --example chat -- --name bob --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! ```
//!
//! A line goes to all. `/who` lists the members, `/tell NAME text` sends a line to one member,
//! `/quit` or the end of the input leaves. With `--key`, the same for all (`openssl rand -hex 32`
//! makes one), nobody else can read or join.
//!
//! Lines for all go by gossip: each member gets them at most once, nearly always soon, and not for
//! sure. A line for one member goes over a connection, and its sender learns whether it was
//! delivered.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Cluster, FromPeer, MemberEvent, MemberState, PeerMessage, Replay, Sent, Spread};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use common::options::Options;
use common::signals::StopSignals;
use common::terminal::{printable, read_lines, text};

type Error = Box<dyn std::error::Error>;

/// The time limit for the last broadcast, and for the leave message after it.
const LEAVE: Duration = Duration::from_secs(5);

/// A line for all members.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "chat.say/1")]
struct Say {
    text: String,
}

/// A line for one member.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "chat.tell/1")]
struct Tell {
    text: String,
}

/// Prints the lines that this node gets, and who joins and leaves.
struct Screen {
    own: String,
}

impl Actor for Screen {
    type Context = Context<Self>;
}

impl Handler<FromPeer<Say>> for Screen {
    type Result = ();
    fn handle(&mut self, m: FromPeer<Say>, _: &mut Context<Self>) {
        println!("{}: {}", m.from.name(), printable(&m.msg.text));
    }
}

impl Handler<FromPeer<Tell>> for Screen {
    type Result = ();
    fn handle(&mut self, m: FromPeer<Tell>, _: &mut Context<Self>) {
        println!("{} tells you: {}", m.from.name(), printable(&m.msg.text));
    }
}

impl Handler<MemberEvent> for Screen {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        let own = event.member().is_some_and(|member| member.name() == self.own);
        match event {
            _ if own => {}
            MemberEvent::Joined { .. }
            | MemberEvent::Left { .. }
            | MemberEvent::Dead { .. }
            | MemberEvent::Conflict { .. } => println!("* {event}"),
            // Other events do not matter for a chat.
            _ => {}
        }
    }
}

/// A line to one member that is on its way.
#[derive(Message)]
#[rtype(result = "()")]
struct Telling {
    to: String,
    fate: Sent,
}

impl Handler<Telling> for Screen {
    type Result = ();
    fn handle(&mut self, m: Telling, ctx: &mut Context<Self>) {
        // The actor goes on while the delivery is not known yet.
        let told = m.fate.into_actor(self).map(move |fate, _, _| match fate {
            Ok(()) => println!("* {} has it", m.to),
            Err(error) => println!("* to {}: {error}", m.to),
        });
        ctx.spawn(told);
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    common::exit_code(chat(Options::read("chat", |_, _| Ok(false))).await)
}

async fn chat(options: Options) -> Result<(), Error> {
    let node = options.builder().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);
    let screen = Screen { own: options.name.clone() }.start();
    let _subscriptions = (
        node.subscribe(screen.clone().recipient(), Replay::None)?,
        node.serve_from::<Say>(screen.clone().recipient())?,
        node.serve_from::<Tell>(screen.clone().recipient())?,
    );
    options.join(&node).await?;

    let mut signals = StopSignals::listen()?;
    let mut lines = read_lines(text)?;
    let mut spread = None;
    loop {
        let line = tokio::select! {
            line = lines.recv() => line,
            () = signals.next() => None,
        };
        let Some(line) = line else { break };
        match line.split_whitespace().next() {
            None => {}
            Some("/quit") => break,
            Some("/who") => who(&node),
            Some("/tell") => tell(&node, &screen, &line),
            Some(word) if word.starts_with('/') => println!("* /who, /tell NAME text, /quit"),
            Some(_) => spread = say(&node, line).or(spread),
        }
    }
    // Gossip sends each line several times, since packets get lost. So the node stays until the
    // last one has spread.
    if let Some(spread) = spread {
        let _ = timeout(LEAVE, spread).await;
    }
    node.leave(LEAVE).await?;
    node.shutdown().await;
    Ok(())
}

fn say(node: &Cluster, text: String) -> Option<Spread> {
    let said = node.broadcast(&Say { text });
    said.inspect_err(|error| println!("* not said: {error}")).ok()
}

fn tell(node: &Cluster, screen: &Addr<Screen>, line: &str) {
    let mut words = line.trim_start().splitn(3, char::is_whitespace).skip(1);
    let (Some(name), Some(text)) = (words.next(), words.next()) else {
        println!("* /tell NAME text");
        return;
    };
    let view = node.view();
    let Some(peer) = view.get(name).and_then(|member| node.peer(&member.id)) else {
        println!("* {name:?} is not here");
        return;
    };
    match peer.send(&Tell { text: text.trim().into() }) {
        Ok(fate) => screen.do_send(Telling { to: name.into(), fate }),
        Err(error) => println!("* to {name}: {error}"),
    }
}

fn who(node: &Cluster) {
    let view = node.view();
    let mut members: Vec<_> = view.alive().collect();
    members.sort_by_key(|member| member.name());
    for member in members {
        let (name, addr) = (member.name(), member.addr);
        // There is a link once a line was sent to that member.
        let rtt = node.peer(&member.id).and_then(|peer| peer.status().rtt);
        match (rtt, member.state) {
            _ if member.id == view.local().id => println!("* {name} {addr}: you"),
            (_, MemberState::Suspect) => println!("* {name} {addr}: does not answer"),
            (Some(rtt), _) => println!("* {name} {addr}: {rtt:.1?} away"),
            (None, _) => println!("* {name} {addr}"),
        }
    }
}
