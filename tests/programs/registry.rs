//! `registry --name NAME --bind ADDR --config FILE`: a node with a registry. The node prints events as JSON
//! lines and reads commands from standard input:
//!
//! ```text
//! claim          claims the name `leader`
//! ask            asks each `desk` actor for its node's name
//! news TEXT      publishes TEXT to the topic
//! key HEX        adds a key to the keyring
//! leave          leaves the cluster and exits
//! ```

use std::fmt::Debug;
use std::io::{BufRead, Write};
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Cluster, Key, PeerMessage};
use actix_memberlist_services::{Registration, Services, TopicEvent};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::{option, settings};

/// The interval at which the node polls for added or removed entries.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "String")]
struct WhoAreYou;

impl PeerMessage for WhoAreYou {
    const KIND: &'static str = "who/1";
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct News(String);

impl PeerMessage for News {
    const KIND: &'static str = "news/1";
}

/// Prints a JSON object. For plain strings and lists of strings, Rust's `Debug` output is valid JSON.
fn say(event: &str, fields: &[(&str, &dyn Debug)]) {
    let fields: String = fields.iter().map(|(name, value)| format!(", {name:?}: {value:?}")).collect();
    // An error means that the parent process has exited.
    let _ = writeln!(std::io::stdout().lock(), "{{\"event\": {event:?}{fields}}}");
}

/// An actor that every node registers.
struct Desk(String);

impl Actor for Desk {
    type Context = Context<Self>;
}

impl Handler<WhoAreYou> for Desk {
    type Result = String;
    fn handle(&mut self, _: WhoAreYou, _: &mut Context<Self>) -> String {
        self.0.clone()
    }
}

impl Handler<TopicEvent<News>> for Desk {
    type Result = ();
    fn handle(&mut self, event: TopicEvent<News>, _: &mut Context<Self>) {
        match event {
            TopicEvent::Message(news) => say("news", &[("from", &news.from.name()), ("text", &news.msg.0)]),
            TopicEvent::Missed(count) => say("missed", &[("count", &count)]),
        }
    }
}

/// Returns the registry's entries, each formatted as `name@node`.
fn entries(services: &Services) -> Vec<String> {
    let entries = services.list("*").unwrap_or_default();
    let mut texts: Vec<_> =
        entries.iter().map(|entry| format!("{}@{}", entry.name(), entry.node().name())).collect();
    texts.sort();
    texts
}

async fn ask(services: &Services) {
    let mut answers = Vec::new();
    for desk in services.all::<WhoAreYou>("desk") {
        match desk.ask(&WhoAreYou, Duration::from_secs(10)).await {
            Ok(answer) => answers.push(answer),
            Err(error) => answers.push(error.to_string()),
        }
    }
    answers.sort();
    say("answers", &[("answers", &answers)]);
}

#[actix::main]
pub async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let name = option("--name").ok_or("--name is missing")?;
    let bind = option("--bind").ok_or("--bind is missing")?;

    let mut builder = Cluster::builder(&name).config(settings()?).bind_addr(&*bind);
    if let Some(key) = option("--key") {
        builder = builder.key(key.parse()?);
    }
    if let Some(file) = option("--keyring-file") {
        builder = builder.keyring_file(file);
    }
    if let Some(file) = option("--rejoin-file") {
        builder = builder.rejoin_file(file);
    }
    if let Some(seed) = option("--join") {
        builder = builder.seeds(seed);
    }
    let node = builder.start().await?;
    let keys = || {
        let keys = node.keyring().map(|ring| ring.list()).unwrap_or_default();
        keys.iter().map(|key| key.id().to_string()).collect::<Vec<_>>()
    };
    say("started", &[("addr", &node.view().local().addr.to_string()), ("keys", &keys())]);

    let services = Services::start(&node).await?;
    let desk = Desk(name).start();
    let _registered = services.register::<WhoAreYou>("desk", desk.clone())?;
    let topic = services.topic::<News>("news");
    let _subscribed = topic.subscribe(desk.clone())?;
    let mut claim: Option<Registration> = None;
    let mut known = Vec::new();

    let (sender, mut lines) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });

    loop {
        let now = entries(&services);
        if now != known {
            say("entries", &[("entries", &now)]);
            known = now;
        }
        let line = match timeout(POLL_INTERVAL, lines.recv()).await {
            Ok(Some(line)) => line,
            Ok(None) => break,
            Err(_) => continue,
        };
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("claim", _) => {
                let held = claim.as_ref().is_some_and(|claim| {
                    services.list("leader").is_ok_and(|all| all.contains(&claim.entry()))
                });
                if !held {
                    claim = services.claim::<WhoAreYou>("leader", desk.clone()).ok();
                }
            }
            ("ask", _) => ask(&services).await,
            ("news", text) => drop(topic.publish(&News(text.to_owned()))?),
            ("key", key) => {
                node.keyring().ok_or("there is no keyring")?.install(key.parse::<Key>()?)?;
                say("keys", &[("keys", &keys())]);
            }
            ("leave", _) => break,
            _ => return Err(format!("unknown command {line:?}").into()),
        }
    }
    node.leave(Duration::from_secs(5)).await?;
    node.shutdown().await;
    Ok(())
}
