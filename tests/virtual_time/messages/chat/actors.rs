use std::collections::HashMap;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist::{Address, Exposed};
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};

/// With one enum, a session needs only one registration.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
enum ToRoom {
    Join(Address<ChatLine>),
    Post(String),
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
struct ChatLine(String);

struct Room {
    node: Cluster,
    sessions: HashMap<Address<ChatLine>, Recipient<ChatLine>>,
}

impl Actor for Room {
    type Context = Context<Self>;
}

impl Handler<ToRoom> for Room {
    type Result = ();

    fn handle(&mut self, message: ToRoom, ctx: &mut Context<Self>) {
        match message {
            ToRoom::Join(address) if self.sessions.contains_key(&address) => {}
            ToRoom::Join(address) => {
                let session = self.node.resolve(&address);
                let Ok(recipient) = session.recipient() else { return };
                self.sessions.insert(address.clone(), recipient);

                let ended = session.ended().into_actor(self);
                ctx.spawn(ended.map(move |(), room, _| drop(room.sessions.remove(&address))));
            }
            ToRoom::Post(text) => {
                for session in self.sessions.values() {
                    session.do_send(ChatLine(text.clone()));
                }
            }
        }
    }
}

struct Session {
    node: Cluster,
    services: Services,
    room: Recipient<ToRoom>,
    exposed: Option<Exposed<ChatLine>>,
}

impl Session {
    fn join(&self) {
        if let Some(exposed) = &self.exposed {
            self.room.do_send(ToRoom::Join(exposed.address()));
        }
    }
}

impl Actor for Session {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // The guard keeps the actor running, so call `ctx.stop()` when its client disconnects.
        self.exposed = self.node.expose(ctx.address().recipient()).ok();
        if let Ok(subscription) = self.node.subscribe_node(ctx.address().recipient()) {
            subscription.detach();
        }
        if let Ok(watch) = self.services.watch("room", ctx.address()) {
            watch.detach();
        }
        ctx.run_interval(Duration::from_secs(5), |session, _| session.room.do_send(ToRoom::Post("hi".into())));
    }
}

impl Handler<ServiceEvent> for Session {
    type Result = ();

    fn handle(&mut self, event: ServiceEvent, _: &mut Context<Self>) {
        match event {
            ServiceEvent::Snapshot(rooms) if !rooms.is_empty() => self.join(),
            ServiceEvent::Up(_) => self.join(),
            _ => {}
        }
    }
}

impl Handler<NodeEvent> for Session {
    type Result = ();

    fn handle(&mut self, event: NodeEvent, _: &mut Context<Self>) {
        if matches!(event, NodeEvent::DeclaredDead) {
            self.join();
        }
    }
}

impl Handler<ChatLine> for Session {
    type Result = ();

    fn handle(&mut self, ChatLine(text): ChatLine, _: &mut Context<Self>) {
        println!("{text}");
    }
}
