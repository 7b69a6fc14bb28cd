//! A type of which 0.1.7 traces only a part, as a message, a value of a map and a Raft command.

use std::sync::{Arc, Mutex};

use actix::Message;
use actix_memberlist::{Cluster, Json, PeerMessage, handler_fn};
use serde::{Deserialize, Serialize};

use super::{Result, TIMEOUT};

/// A number, surrounded by aliases, a recursion, a date and a validated field.
#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Entry")]
pub struct Entry {
    #[serde(alias = "parent")]
    previous: Option<Box<Entry>>,
    state: State,
    note: Json<Option<String>>,
    date: Date,
    code: Code,
    pub number: u64,
}

#[derive(Clone, Serialize, Deserialize)]
enum State {
    Draft,
    #[serde(alias = "Done")]
    Final {
        code: Code,
        version: u8,
    },
}

/// Like the dates of the crate `time`, this is a tuple whose second element must not be 0.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "[u16; 9]")]
struct Date([u16; 9]);

impl TryFrom<[u16; 9]> for Date {
    type Error = &'static str;

    fn try_from(parts: [u16; 9]) -> std::result::Result<Self, Self::Error> {
        if parts[1] > 0 { Ok(Self(parts)) } else { Err("no such day") }
    }
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String")]
struct Code(String);

impl TryFrom<String> for Code {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Self, Self::Error> {
        if text.starts_with("E-") { Ok(Self(text)) } else { Err("no such code") }
    }
}

impl Entry {
    pub fn new(number: u64) -> Self {
        let code = Code("E-1".to_owned());
        let state = State::Final { code: code.clone(), version: 2 };
        Self { previous: None, state, note: Json(None), date: Date([1; 9]), code, number }
    }
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
struct Announce {
    entry: Entry,
}

/// The numbers of the entries that peers have sent.
#[derive(Clone, Default)]
pub struct Inbox(Arc<Mutex<Vec<u64>>>);

impl Inbox {
    pub fn serve(node: &Cluster) -> Result<Self> {
        let inbox = Self::default();
        let for_entries = inbox.clone();
        let for_announcements = inbox.clone();
        node.serve(handler_fn(async move |entry: Entry| for_entries.add(entry)))?.detach();
        node.serve(handler_fn(async move |Announce { entry }| drop(for_announcements.add(entry))))?.detach();
        Ok(inbox)
    }

    fn add(&self, entry: Entry) -> Entry {
        self.0.lock().unwrap().push(entry.number);
        entry
    }

    pub fn sorted(&self) -> Vec<u64> {
        let mut numbers = self.0.lock().unwrap().clone();
        numbers.sort();
        numbers
    }
}

/// Sends the numbers 1 to 4 to the only peer, each in another way. Returns the number in the response.
pub async fn send_all_ways(node: &Cluster) -> Result<u64> {
    let peer = node.peers().pop().ok_or("no peer")?;
    let response = peer.ask(&Entry::new(1), TIMEOUT).await?;
    peer.cast(&Entry::new(2))?;
    peer.send(&Announce { entry: Entry::new(3) })?.await?;
    broadcast(node, 4).await?;
    Ok(response.number)
}

pub async fn broadcast(node: &Cluster, number: u64) -> Result<()> {
    Ok(node.broadcast(&Announce { entry: Entry::new(number) })?.await?)
}
