//! The recipe "A room with ordered history", as the manual prints it.

use std::collections::VecDeque;
use std::error::Error;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::channel;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};

const MAX_HISTORY: usize = 100;
const TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub struct Line {
    pub number: u64,
    pub text: String,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(json)]
struct Post(String);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<Line>")]
#[peer_message(json)]
struct LinesFrom(u64);

#[derive(Default, Serialize, Deserialize)]
struct Room {
    history: VecDeque<Line>,
    next: u64,
}

impl Actor for Room {
    type Context = Context<Self>;
}

impl Handler<Post> for Room {
    type Result = u64;

    fn handle(&mut self, Post(text): Post, _: &mut Context<Self>) -> u64 {
        let number = self.next;
        self.next += 1;
        self.history.push_back(Line { number, text });
        if self.history.len() > MAX_HISTORY {
            self.history.pop_front();
        }
        number
    }
}

impl Handler<LinesFrom> for Room {
    type Result = Vec<Line>;

    fn handle(&mut self, LinesFrom(first): LinesFrom, _: &mut Context<Self>) -> Vec<Line> {
        // A reader that is ahead has followed the room before its history expired.
        let first = if first > self.next { 0 } else { first };
        self.history.iter().filter(|line| line.number >= first).cloned().collect()
    }
}

#[derive(Clone)]
pub struct Rooms {
    services: Services,
    actors: Keyed,
}

impl Rooms {
    pub fn start(services: Services) -> Result<Self, ServicesError> {
        let actors = services
            .keyed("room", async |_| Ok(Room::default()))
            .handles::<Post>()
            .handles::<LinesFrom>()
            .keep_state()
            .start()?;
        Ok(Self { services, actors })
    }

    fn topic(&self, room: u64) -> Topic<Line> {
        self.services.topic(&format!("room/{room}"))
    }

    /// Publishes the line only after the actor's response, when the line has a backup.
    pub async fn post(&self, room: u64, text: String) -> Result<(), Box<dyn Error>> {
        let number = self.actors.at(&room.to_string()).ask(&Post(text.clone()), TIMEOUT).await?;
        self.topic(room).publish(&Line { number, text })?.await;
        Ok(())
    }

    /// Calls `show` with the history, and then with each new line.
    pub async fn follow(&self, room: u64, mut show: impl FnMut(&Line)) -> Result<(), Box<dyn Error>> {
        let (subscriber, mut events) = channel();
        let _subscription = self.topic(room).subscribe(subscriber)?;
        let mut next = 0;
        loop {
            let lines = match self.actors.at(&room.to_string()).ask(&LinesFrom(next), TIMEOUT).await {
                Err(error) if error.is_outcome_unknown() => continue,
                result => result?,
            };
            for line in &lines {
                show(line);
                next = line.number + 1;
            }
            // Ask the actor again after `Missed`, after a gap, or if a new history begins.
            while let Some((TopicEvent::Message(line), _)) = events.recv().await
                && (1..=next).contains(&line.number)
            {
                if line.number == next {
                    show(&line);
                    next += 1;
                }
            }
        }
    }
}
