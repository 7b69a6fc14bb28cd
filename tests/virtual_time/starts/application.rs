//! The work of a replica: keyed actors, a singleton job and a shared map.

use std::rc::Rc;

use actix::prelude::*;
use actix_memberlist::{Cluster, PeerMessage, SharedMap};
use actix_memberlist_services::{Keyed, Services};
use memberlist_tests::campaign::spawn;
use serde::{Deserialize, Serialize};

pub struct Application {
    pub carts: Keyed,
    pub flags: SharedMap<String, u64>,
    /// The job holds a second strong reference while it runs.
    job: Rc<()>,
}

impl Application {
    pub async fn start(node: Cluster, keeps_state: bool) -> Self {
        let services = Services::start(&node).await.unwrap();
        let mut carts = services.keyed("cart", async |_| Ok(Cart::default())).handles::<AddItem>();
        if keeps_state {
            carts = carts.keep_state();
        }
        let carts = carts.start().unwrap();
        let flags = node.shared_map("flags").await.unwrap();

        let job = Rc::new(());
        let weak = Rc::downgrade(&job);
        let run = async move || {
            let _running = weak.upgrade();
            std::future::pending::<()>().await;
        };
        spawn(async move { services.while_claimed("job", run).await });

        Self { carts, flags, job }
    }

    pub fn runs_job(&self) -> bool {
        Rc::strong_count(&self.job) > 1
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
#[rtype(result = "()")]
pub struct AddItem;

impl PeerMessage for AddItem {
    const KIND: &'static str = "add-item";
}

impl Handler<AddItem> for Cart {
    type Result = ();

    fn handle(&mut self, _: AddItem, _: &mut Context<Self>) {
        self.items += 1;
    }
}
