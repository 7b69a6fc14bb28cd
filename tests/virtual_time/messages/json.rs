//! `Json<T>` between two releases of an application: as a message, a result and a value of a shared map.

mod errors;
mod paths;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::{AskError, Cause, Config, Json, MapOptions, NotSent, PeerMessage};
use memberlist_tests::log::Log;
use memberlist_tests::members::with_cluster;
use memberlist_tests::{World, secs};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

#[derive(Debug, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Json<OldCart>")]
#[peer_message(kind = "cart/1")]
struct OldCart {
    owner: String,
    items: u32,
}

#[derive(Debug, PartialEq, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Json<Cart>")]
#[peer_message(kind = "cart/1")]
struct Cart {
    #[serde(default)]
    discount: u32,
    items: u32,
    owner: String,
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Json<Cart>")]
#[peer_message(kind = "cart/1")]
struct IncompleteCart {
    owner: String,
}

struct OldShop;

impl Actor for OldShop {
    type Context = Context<Self>;
}

impl Handler<Json<OldCart>> for OldShop {
    type Result = Json<OldCart>;

    fn handle(&mut self, mut cart: Json<OldCart>, _: &mut Context<Self>) -> Json<OldCart> {
        cart.items += 1;
        cart
    }
}

fn cart(discount: u32, items: u32) -> Json<Cart> {
    Json(Cart { discount, items, owner: "ann".into() })
}

#[test]
fn added_and_reordered_fields_are_accepted_and_a_missing_one_is_logged_by_name() {
    Log::of(|log| async move {
        let world = World::cluster(1, Config::lan(), 2).await;
        world.nodes[1].serve::<Json<OldCart>>(OldShop.start().recipient()).unwrap().detach();
        let peer = world.peer(0, 1);
        // The old release does not know the discount, so its answer lacks it.
        assert_eq!(peer.ask(&cart(10, 2), secs(1)).await, Ok(cart(0, 3)));
        assert!(log.with("cart/1").is_empty());

        let refused = peer.ask(&Json(IncompleteCart { owner: "hunter2".into() }), secs(1)).await;
        assert_eq!(refused, Err(AskError::NotSent(NotSent::Never(Cause::Undecodable))));
        assert_eq!(log.with("missing field `items`").len(), 1);
        assert!(log.with("hunter2").is_empty());
    });
}

#[test]
fn two_releases_share_one_map() {
    with_cluster(2, Config::lan(), 2, async |world| {
        let old =
            world.nodes[0].shared_map_with::<u8, Json<OldCart>>("carts", MapOptions::new()).await.unwrap();
        old.insert(1, Json(OldCart { owner: "ann".into(), items: 1 })).unwrap();
        let new = world.nodes[1].shared_map_with::<u8, Json<Cart>>("carts", MapOptions::new()).await.unwrap();
        new.insert(2, cart(10, 2)).unwrap();
        sleep(secs(1)).await;
        assert_eq!((new.get(&1), new.get(&2)), (Some(cart(0, 1)), Some(cart(10, 2))));
        assert_eq!(old.get(&2).map(|cart| cart.items), Some(2));
    });
}
