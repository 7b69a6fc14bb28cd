//! The supervised actor of `docs/reference/from-actors.md`.

use std::collections::BTreeSet;
use std::error::Error;

use actix::prelude::*;
use actix_memberlist::Subscription;
use actix_memberlist::prelude::*;
use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "usize")]
#[peer_message(json)]
pub struct Order(pub u64);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub struct Import(pub u64);

/// Stands in for a database client that panics during an outage.
pub type SaveOrder = fn(u64);

/// The actors stop when the returned supervisor is dropped.
pub fn start(node: &Cluster, services: &Services, save: SaveOrder) -> Result<Supervisor, Box<dyn Error>> {
    let supervisor = Supervisor::start(RestartPolicy::default(), |event| eprintln!("{event:?}"));
    let node = node.clone();
    let create = move || {
        // The waiting messages are handled before the first member event.
        let members = alive(&node.view());
        Shop { node: node.clone(), save, members, member_events: None }
    };
    let shop = supervisor.supervise("shop", 16, create);

    // The mailbox survives a restart, so register it only once.
    services.register::<Order>("shop", shop.clone())?.detach();
    services.topic::<Import>("imports").subscribe(shop)?.detach();
    Ok(supervisor)
}

fn alive(view: &View) -> BTreeSet<NodeId> {
    view.alive().map(|member| member.id.clone()).collect()
}

struct Shop {
    node: Cluster,
    save: SaveOrder,
    members: BTreeSet<NodeId>,
    member_events: Option<Subscription>,
}

impl Actor for Shop {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        // Each instance needs its own snapshot. The previous subscription ends with the previous instance.
        self.member_events = self.node.subscribe(ctx.address().recipient(), Replay::Snapshot).ok();
    }
}

impl Supervised for Shop {}

impl Child for Shop {}

impl Handler<MemberEvent> for Shop {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        match event {
            MemberEvent::Snapshot(view) => self.members = alive(&view),
            MemberEvent::Joined { member, .. } => _ = self.members.insert(member.id.clone()),
            MemberEvent::Left { member, .. } | MemberEvent::Dead { member, .. } => {
                _ = self.members.remove(&member.id)
            }
            _ => {}
        }
    }
}

impl Handler<Order> for Shop {
    type Result = usize;

    fn handle(&mut self, Order(number): Order, _: &mut Context<Self>) -> usize {
        (self.save)(number);
        self.members.len()
    }
}

impl Handler<TopicEvent<Import>> for Shop {
    type Result = ();

    fn handle(&mut self, event: TopicEvent<Import>, _: &mut Context<Self>) {
        match event {
            TopicEvent::Message(import) => (self.save)(import.0),
            TopicEvent::Missed(count) => eprintln!("missed {count} imports"),
        }
    }
}
