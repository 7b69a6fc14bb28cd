//! Different types under one KIND.

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::internal::{at_handler, serve_named};
use actix_memberlist::{AskError, Cause, NotSent, PeerMessage, handler_fn};
use actix_memberlist_services::Services;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::work::{Item, TIMEOUT, Worker, with_workers};

macro_rules! with_delete {
    ($($module:ident)*) => {$(
        mod $module {
            #[derive(actix::Message, actix_memberlist::PeerMessage, serde::Serialize, serde::Deserialize)]
            #[rtype(result = "()")]
            #[peer_message(json, kind = "delete/1")]
            pub struct Delete(pub u32);
        }
    )*};
}

with_delete!(files users);

const WARNING: &str = "two JSON types share a KIND";

#[test]
fn json_message_for_the_handler_of_another_type_causes_one_warning() {
    with_workers(async |world, log| {
        world.nodes[0].serve(handler_fn(async |_: users::Delete| ())).unwrap().detach();
        assert_eq!(world.peer(1, 0).ask(&users::Delete(1), TIMEOUT).await, Ok(()));
        assert!(log.with(WARNING).is_empty());

        for from in [1, 2] {
            assert_eq!(world.peer(from, 0).ask(&files::Delete(1), TIMEOUT).await, Ok(()));
        }
        let [warning] = &log.with(WARNING)[..] else { panic!("{:?}", log.with(WARNING)) };
        assert!(warning.fields.contains("files::Delete") && warning.fields.contains("users::Delete"));
    });
}

#[test]
fn json_message_for_the_keyed_actor_of_another_type_causes_a_warning() {
    with_workers(async |world, log| {
        let services =
            join_all(world.nodes.iter().map(async |node| Services::start(node).await.unwrap())).await;
        let _host =
            services[0].keyed("user", async |_| Ok(Worker)).handles::<users::Delete>().start().unwrap();

        let user = services[1].keys("user").at("key");
        assert_eq!((user.ask(&users::Delete(1), TIMEOUT).await, log.with(WARNING).len()), (Ok(()), 0));
        assert_eq!((user.ask(&files::Delete(1), TIMEOUT).await, log.with(WARNING).len()), (Ok(()), 1));
    });
}

impl Handler<users::Delete> for Worker {
    type Result = ();

    fn handle(&mut self, _: users::Delete, _: &mut Context<Self>) {}
}

/// Declares what `#[derive(PeerMessage)]` does for two types with one name, in a package's library and in its binary.
macro_rules! twins {
    ($($name:ident in $target:literal)*) => {$(
        #[derive(Message, Serialize, Deserialize)]
        #[rtype(result = "()")]
        struct $name;

        impl PeerMessage for $name {
            const KIND: &'static str = "app.Twin/1";
            const DERIVED_IN: Option<&'static str> = Some($target);
        }
    )*};
}

twins!(LibraryTwin in "app/" BinaryTwin in "app/app");

#[test]
fn type_with_the_derived_kind_of_a_type_in_another_crate_is_neither_sent_nor_served() {
    with_workers(async |world, log| {
        world.nodes[0].serve(handler_fn(async |LibraryTwin| ())).unwrap().detach();
        assert_eq!(world.peer(1, 0).ask(&LibraryTwin, TIMEOUT).await, Ok(()));

        for _ in 0..2 {
            let error = world.peer(1, 0).ask(&BinaryTwin, TIMEOUT).await.unwrap_err().to_string();
            assert!(error.contains("BinaryTwin and ") && error.contains("the same derived KIND"), "{error}");
        }
        world.nodes[2].serve(handler_fn(async |BinaryTwin| ())).unwrap().detach();
        let unserved = world.peer(1, 2).ask(&LibraryTwin, TIMEOUT).await;
        assert_eq!(unserved, Err(AskError::NotSent(NotSent::Never(Cause::NoHandler))));
        assert_eq!(log.with("handler not registered").len(), 1);
    });
}

/// Without a type check, a handler of [`Item`] would read this as another number.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct SignedItem(i64);

impl PeerMessage for SignedItem {
    const KIND: &'static str = Item::KIND;
}

#[test]
fn types_are_checked_for_any_number_of_handlers() {
    with_workers(async |world, _| {
        let worker = Worker.start();
        let peer = world.peer(1, 0);
        for number in 1..=5000 {
            serve_named::<Item>(&world.nodes[0], number, "numbered".into(), worker.clone().recipient())
                .unwrap()
                .detach();
            assert_eq!(at_handler(&peer, number).ask(&Item(1), TIMEOUT).await, Ok(()));
        }

        for handler in [1, 3072, 3073, 5000].map(|number| at_handler(&peer, number)) {
            let refused = handler.ask(&SignedItem(1), TIMEOUT).await;
            assert_eq!(refused, Err(AskError::NotSent(NotSent::Never(Cause::Undecodable))));
            assert_eq!(handler.ask(&Item(1), TIMEOUT).await, Ok(()));
        }
    });
}
