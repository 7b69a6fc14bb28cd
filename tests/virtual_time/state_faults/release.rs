//! The releases of the application, which differ in their state types and lifetimes.

use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::{Cluster, GracefulShutdown};
use actix_memberlist_services::{ActorKey, Keyed, KeyedBuilder, Services, StateOrigin};
use memberlist_tests::campaign::{narrate, spawn};
use memberlist_tests::ms;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::campaign::{Campaign, id};
use super::cart::{AddAfter, Cart, Contents, Perform, Share, StartFailure};

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Release {
    pub state_type: StateType,
    pub lifetime: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StateType {
    Original,
    /// Adds a field with a default.
    Extended,
    /// Has another name for the items, and therefore sees every cart as empty.
    Renamed,
    /// Adds a field without a default.
    Unreadable,
}

#[derive(Serialize, Deserialize)]
struct Extended {
    #[serde(default)]
    coupon: u8,
    #[serde(flatten)]
    contents: Contents,
}

#[derive(Serialize, Deserialize)]
struct Renamed {
    #[serde(default)]
    lines: Vec<usize>,
    /// Lets the other releases read the carts that this release creates.
    #[serde(flatten)]
    unused: Contents,
}

#[derive(Serialize, Deserialize)]
struct Unreadable {
    currency: u8,
    #[serde(flatten)]
    contents: Contents,
}

impl Release {
    /// Runs the startup of one replica.
    pub async fn start(self, campaign: Rc<Campaign>, node: Cluster) -> Keyed {
        let plan = &campaign.plan;
        let shutdown = plan.has_graceful_shutdown.then(|| GracefulShutdown::on_signal(&node).unwrap());

        let mut carts = self.keep_state(builder(&campaign, &node).await);
        if plan.has_keep_for {
            carts = carts.keep_for(self.lifetime);
        } else if !plan.has_default_lifetime {
            carts = carts.idle(self.lifetime);
        }
        if plan.has_strict_check {
            carts = carts.with_readiness_check();
        }
        if let Some(idle) = plan.idle {
            carts = carts.idle(idle);
        }
        if let Some(interval) = plan.backup_interval {
            carts = carts.back_up_every(interval);
        }
        if plan.resumes_after_move {
            carts = carts.resume_after_move();
        }
        let carts = carts.handles::<Perform>().handles::<AddAfter>().handles::<Share>().start().unwrap();

        if let Some(shutdown) = shutdown {
            spawn(serve(shutdown.deadline(plan.grace * 5 / 6)));
        }
        carts
    }

    fn keep_state(self, carts: KeyedBuilder<Cart>) -> KeyedBuilder<Cart> {
        match self.state_type {
            StateType::Original => carts.keep_state_with(Cart::save, Cart::restore),
            StateType::Extended => carts.keep_state_with(
                |cart| Extended { coupon: 0, contents: cart.save() },
                |cart, saved| cart.restore(saved.contents),
            ),
            StateType::Renamed => carts.keep_state_with(
                |cart| Renamed { lines: cart.save().items, unused: Contents::default() },
                |cart, saved| cart.restore_items(saved.lines),
            ),
            StateType::Unreadable => carts.keep_state_with(
                |cart| Unreadable { currency: 0, contents: cart.save() },
                |cart, saved| cart.restore(saved.contents),
            ),
        }
    }
}

async fn builder(campaign: &Rc<Campaign>, node: &Cluster) -> KeyedBuilder<Cart> {
    let host = id(node);
    let shared = campaign.clone();
    let new_cart = move |actor_key: ActorKey| {
        if shared.start_failure.get() == Some(StartFailure::Error) {
            return Err("the database is down".into());
        }

        let key = actor_key.parse().unwrap();
        let origin = actor_key.state_origin();
        narrate(|| format!("key {key}: starts on {host} as {origin:?}"));
        if origin == StateOrigin::MaybeLost {
            shared.ledger.borrow_mut().episode.maybe_lost.insert(key);
        }
        Ok(Cart::new(shared.clone(), host.clone(), key))
    };

    let services = Services::start(node).await.unwrap();
    match campaign.plan.lease {
        None => services.keyed("cart", async move |key| new_cart(key)),
        Some(lease) => {
            let fenced = services.fenced(campaign.lease_store.clone()).lease(lease);
            fenced.keyed("cart", async move |key, _| new_cart(key))
        }
    }
}

async fn serve(shutdown: GracefulShutdown) {
    let server = async {
        shutdown.stop_serving().await;
        sleep(ms(20)).await;
        Ok(())
    };
    let _ = shutdown.run(server).await;
}
