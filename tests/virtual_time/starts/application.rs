//! The state of a replica: keyed actors and a shared map.

use actix::prelude::*;
use actix_memberlist::{Cluster, MapOptions, PeerMessage, SharedMap};
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Services};
use serde::{Deserialize, Serialize};

pub struct Application {
    pub carts: Keyed,
    pub flags: SharedMap<String, u64>,
}

impl Application {
    pub async fn start(node: Cluster, keeps_state: bool, leases: Option<MemoryLeaseStore>) -> Self {
        let services = Services::start(&node).await.unwrap();
        let mut carts = match leases {
            Some(leases) => services.fenced(leases).keyed("cart", async |_, _| Ok(Cart::default())),
            None => services.keyed("cart", async |_| Ok(Cart::default())),
        };
        carts = carts.handles::<AddItem>();
        if keeps_state {
            carts = carts.keep_state();
        }
        let carts = carts.start().unwrap();
        let flags = node.shared_map_with("flags", MapOptions::new()).await.unwrap();
        Self { carts, flags }
    }

    pub fn open_slots(&self) -> usize {
        self.carts.stats().unwrap().open_slots
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Cart {
    items: usize,
}

impl Actor for Cart {
    type Context = Context<Self>;
}

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "usize")]
pub struct AddItem;

impl PeerMessage for AddItem {
    const KIND: &'static str = "add-item";
}

impl Handler<AddItem> for Cart {
    type Result = usize;

    fn handle(&mut self, _: AddItem, _: &mut Context<Self>) -> usize {
        self.items += 1;
        self.items
    }
}
