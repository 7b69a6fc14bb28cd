//! The actors that the tests register, and those that receive events and published messages.

use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::{Config, PeerMessage};
use actix_memberlist_services::{Services, TopicEvent};
use memberlist_tests::recorder::{Recorder, Records};
use memberlist_tests::{World, ms, paused};
use serde::{Deserialize, Serialize};

/// A request for a [`Desk`], which replies with its own number and the number in the request.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "(u32, u32)")]
#[peer_message(kind = "quote/1")]
pub struct Quote(pub u32);

/// A message for topics.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "price/1")]
pub struct Price(pub u32);

/// Stops an actor.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Stop;

/// An actor that is identified by a number.
pub struct Desk(pub u32);

impl Actor for Desk {
    type Context = Context<Self>;
}

impl Handler<Quote> for Desk {
    type Result = MessageResult<Quote>;
    fn handle(&mut self, m: Quote, _: &mut Context<Self>) -> Self::Result {
        MessageResult((self.0, m.0))
    }
}

impl Handler<Stop> for Desk {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}

/// Makes an actor panic.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Panic;

impl Handler<Panic> for Desk {
    type Result = ();
    fn handle(&mut self, _: Panic, _: &mut Context<Self>) {
        panic!("injected panic");
    }
}

/// An event that a subscriber received: a publisher's name with a number, or a count of missed messages.
#[derive(Debug, PartialEq)]
pub enum Received {
    Price(String, u32),
    Missed(u64),
}

/// A message that a subscriber records as a number.
pub trait Numeric: PeerMessage + Sync {
    fn number(&self) -> u32;
}

impl Numeric for Price {
    fn number(&self) -> u32 {
        self.0
    }
}

/// Starts a subscriber that records its events.
pub fn subscriber<M: Numeric>() -> (Addr<Recorder<TopicEvent<M>>>, Records<Received>) {
    let received = Records::default();
    let list = received.clone();
    let recorder = Recorder::spawn(move |event: TopicEvent<M>| {
        list.borrow_mut().push(match event {
            TopicEvent::Message(m) => Received::Price(m.from.name().to_owned(), m.msg.number()),
            TopicEvent::Missed(n) => Received::Missed(n),
        });
    });
    (recorder, received)
}

impl Handler<Stop> for Recorder<TopicEvent<Price>> {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.stop();
    }
}

/// Starts a cluster with a registry on each node.
pub async fn cluster(seed: u64, n: usize) -> (World, Vec<Services>) {
    let world = World::cluster(seed, Config::lan(), n).await;
    let mut services = Vec::new();
    for node in &world.nodes {
        services.push(Services::start(node).await.expect("the registry failed to start"));
    }
    (world, services)
}

/// Runs a test in virtual time, with a cluster of `n` nodes and their registries.
pub fn with_cluster(seed: u64, n: usize, test: impl AsyncFnOnce(World, Vec<Services>)) {
    paused(async {
        let (world, services) = cluster(seed, n).await;
        test(world, services).await;
    });
}

/// Long enough for a broadcast, and for the periodic checks of the registries.
pub const PROPAGATION_DELAY: Duration = ms(600);
