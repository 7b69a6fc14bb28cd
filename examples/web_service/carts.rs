//! One keyed actor for each user's cart. A cart survives deploys, and the crash of any one replica.

use std::time::Duration;

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_web::error::ErrorPayloadTooLarge;
use actix_web::web::{self, Data, Path};
use actix_web::{Result, get, post};
use serde::{Deserialize, Serialize};

use crate::shop::{ASK_TIMEOUT, http_error};

/// A cart is dropped after this time without a request.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// A saved cart takes a tenth of the memory of a running one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The total length of a cart's items. The whole cart is sent to its backup after each change.
const MAX_BYTES: usize = 256 << 10;

/// Anyone can create carts, so these limits keep each replica's carts and backups well below 512 MiB.
const MAX_CARTS: usize = 200_000;
const MAX_TOTAL_BYTES: usize = 64 << 20;

// These messages keep the binary encoding, so that earlier builds of this example can read them. Give a
// new type `#[peer_message(json)]`, which lets a later release add fields.

/// Adds an item. The result is all items, or `None` if the cart is full.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Option<Vec<String>>")]
#[peer_message(kind = "shop.AddItem/1")]
struct AddItem(String);

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
#[peer_message(kind = "shop.ListItems/1")]
struct ListItems;

/// The actor of one user. It is saved as JSON, so a later release can add fields.
#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: Vec<String>,
}

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<AddItem> for Cart {
    type Result = Option<Vec<String>>;

    fn handle(&mut self, AddItem(item): AddItem, _: &mut Context<Self>) -> Self::Result {
        let size: usize = self.items.iter().map(String::len).sum();
        if size + item.len() > MAX_BYTES {
            return None;
        }
        self.items.push(item);
        Some(self.items.clone())
    }
}

impl Handler<ListItems> for Cart {
    type Result = MessageResult<ListItems>;

    fn handle(&mut self, _: ListItems, _: &mut Context<Self>) -> Self::Result {
        MessageResult(self.items.clone())
    }
}

pub(crate) struct Carts(Keyed);

impl Carts {
    pub(crate) fn start(services: &Services) -> Result<Self, ServicesError> {
        let carts = services
            .keyed("cart", async |_user| Ok(Cart::default()))
            .handles::<AddItem>()
            .handles::<ListItems>()
            .keep_state()
            .keep_for(LIFETIME)
            .idle(IDLE_TIMEOUT)
            // Earlier builds of this example have saved their carts under this KIND.
            .state_kind("shop.Cart/1")
            .max_keys(MAX_CARTS)
            .max_state_bytes(MAX_TOTAL_BYTES)
            .start()?;
        Ok(Self(carts))
    }
}

#[post("/carts/{user}/{item}")]
pub(crate) async fn add(carts: Data<Carts>, path: Path<(String, String)>) -> Result<web::Json<Vec<String>>> {
    let (user, item) = path.into_inner();
    let items = carts.0.at(&user).ask(&AddItem(item), ASK_TIMEOUT).await.map_err(http_error)?;
    items.map(web::Json).ok_or_else(|| ErrorPayloadTooLarge("the cart is full"))
}

#[get("/carts/{user}")]
pub(crate) async fn list(carts: Data<Carts>, user: Path<String>) -> Result<web::Json<Vec<String>>> {
    let items = carts.0.at(&user).ask(&ListItems, ASK_TIMEOUT).await.map_err(http_error)?;
    Ok(web::Json(items))
}
