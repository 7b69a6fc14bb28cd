//! A chat with presence notifications, in which each room is a topic.
//!
//! ```text
//! cargo run --example rooms --features services -- --name ann --bind 127.0.0.1:7001
//! cargo run --example rooms --features services -- --name bob --bind 127.0.0.1:7002 --join 127.0.0.1:7001
//! ```
//!
//! Every user starts in the room `lobby`. Each input line is published to the current room. `/join ROOM`
//! switches rooms, `/who` lists the users in the room, and `/quit` or end of input leaves the cluster.
//! Messages arrive in order and without duplicates, and the number of missed messages is printed. Users who
//! join later receive the recent messages of the users who are still present.

use std::process::ExitCode;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};

use common::options::Options;
use common::terminal::{printable, read_lines, text};

type Error = Box<dyn std::error::Error>;

// This message keeps the binary encoding, so that earlier builds of this example can read it. Give a
// new type `#[peer_message(json)]`, which lets a later release add fields.

/// A line published to a room.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "rooms.say/1")]
struct Say {
    by: String,
    text: String,
}

/// Prints a room's messages and presence changes.
struct Screen;

impl Actor for Screen {
    type Context = Context<Self>;
}

impl Handler<TopicEvent<Say>> for Screen {
    type Result = ();
    fn handle(&mut self, event: TopicEvent<Say>, _: &mut Context<Self>) {
        match event {
            TopicEvent::Message(say) => {
                let earlier = if say.is_kept() { "earlier, " } else { "" };
                println!("{earlier}{}: {}", printable(&say.by), printable(&say.text));
            }
            // Zero means that the number is unknown.
            TopicEvent::Missed(0) => println!("* messages may have been lost"),
            TopicEvent::Missed(count) => println!("* missed messages: {count}"),
        }
    }
}

impl Handler<ServiceEvent> for Screen {
    type Result = ();
    fn handle(&mut self, event: ServiceEvent, _: &mut Context<Self>) {
        match event {
            ServiceEvent::Snapshot(entries) => {
                for entry in entries.iter() {
                    println!("* {} is here", printable(entry.label()));
                }
            }
            ServiceEvent::Up(entry) => println!("* {} is here", printable(entry.label())),
            ServiceEvent::Down(entry, why) => println!("* {} is gone: {why:?}", printable(entry.label())),
            ServiceEvent::Unreachable(entry) => println!("* {} is unreachable", printable(entry.label())),
            ServiceEvent::Reachable(entry) => println!("* {} is back", printable(entry.label())),
            _ => {}
        }
    }
}

/// The user's presence in a room. Dropping it leaves the room.
struct Room {
    topic: Topic<Say>,
    _presence: Registration,
    _watch: Watch,
}

impl Room {
    fn enter(services: &Services, name: &str, user: &str, screen: &Addr<Screen>) -> Result<Self, Error> {
        let name = format!("room/{name}");
        let topic = services.topic(&name).keep_last(20);
        let presence = topic.subscribe_as(user, screen.clone())?;
        let watch = services.watch(&name, screen.clone())?;
        Ok(Self { topic, _presence: presence, _watch: watch })
    }
}

#[actix::main]
async fn main() -> ExitCode {
    common::logs("error");
    let options = Options::read("rooms");
    common::exit_code(chat(options).await)
}

async fn chat(options: Options) -> Result<(), Error> {
    let node = options.builder().start().await?;
    println!("{} listens on {}", options.name, node.view().local().addr);
    options.join(&node).await?;

    let services = Services::start(&node).await?;
    let screen = Screen.start();
    let mut room = Room::enter(&services, "lobby", &options.name, &screen)?;

    let mut lines = read_lines(text)?;
    while let Some(line) = lines.recv().await {
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("", _) => {}
            ("/quit", _) => break,
            ("/who", _) => {
                for entry in room.topic.presence() {
                    let state = if entry.is_unreachable() { ", unreachable" } else { "" };
                    println!("* {} on {}{state}", printable(entry.label()), entry.node().name());
                }
            }
            ("/join", name) => match Room::enter(&services, name.trim(), &options.name, &screen) {
                Ok(other) => room = other,
                Err(error) => println!("* {error}"),
            },
            _ => {
                let say = Say { by: options.name.clone(), text: line };
                let reach = room.topic.publish(&say)?.await;
                for (node, why) in reach.missed {
                    println!("* not delivered to {}: {why}", node.name());
                }
            }
        }
    }

    drop(room);
    node.leave(Duration::from_secs(5)).await?;
    node.shutdown().await;
    Ok(())
}
