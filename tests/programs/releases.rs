//! Two releases of a service, each for axum and for actix-web. The second release adds a field to a message, to its
//! result and to a kept state. Usage: `releases axum|actix-web 1|2`.

use std::error::Error;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, MessageResponse};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_web::error::ErrorServiceUnavailable;
use actix_web::{App, web};
use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

mod first {
    use super::*;

    /// Adds the item, if there is one.
    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "Receipt")]
    #[peer_message(json, kind = "releases.Visit/1")]
    pub struct Visit {
        pub item: Option<u32>,
    }

    #[derive(MessageResponse, Serialize, Deserialize)]
    pub struct Receipt {
        host_release: u8,
        items: Vec<u32>,
    }

    #[derive(Default, Serialize, Deserialize)]
    pub struct Cart {
        items: Vec<u32>,
    }

    impl Actor for Cart {
        type Context = Context<Self>;
    }

    impl Handler<Visit> for Cart {
        type Result = Receipt;

        fn handle(&mut self, visit: Visit, _: &mut Context<Self>) -> Receipt {
            self.items.extend(visit.item);
            Receipt { host_release: 1, items: self.items.clone() }
        }
    }
}

mod second {
    use super::*;

    #[derive(Message, PeerMessage, Serialize, Deserialize)]
    #[rtype(result = "Receipt")]
    #[peer_message(json, kind = "releases.Visit/1")]
    pub struct Visit {
        #[serde(default)]
        pub points: u32,
        pub item: Option<u32>,
    }

    #[derive(MessageResponse, Serialize, Deserialize)]
    pub struct Receipt {
        #[serde(default)]
        points: u32,
        host_release: u8,
        items: Vec<u32>,
    }

    #[derive(Default, Serialize, Deserialize)]
    pub struct Cart {
        #[serde(default)]
        points: u32,
        items: Vec<u32>,
    }

    impl Actor for Cart {
        type Context = Context<Self>;
    }

    impl Handler<Visit> for Cart {
        type Result = Receipt;

        fn handle(&mut self, visit: Visit, _: &mut Context<Self>) -> Receipt {
            self.items.extend(visit.item);
            self.points += visit.points;
            Receipt { points: self.points, host_release: 2, items: self.items.clone() }
        }
    }
}

#[derive(Clone)]
struct Shop {
    release: u8,
    carts: Keyed,
}

impl Shop {
    async fn start(node: &Cluster, release: u8) -> Result<Self, Box<dyn Error>> {
        let services = Services::start(node).await?;
        let carts = match release {
            1 => host::<first::Cart, first::Visit>(&services)?,
            _ => host::<second::Cart, second::Visit>(&services)?,
        };
        node.add_readiness_check(&carts);
        Ok(Self { release, carts })
    }

    /// Adds the item whose number is in `body`. In the second release, each item earns one point.
    async fn visit(&self, user: &str, body: &str) -> Result<String, KeyedError> {
        let cart = self.carts.at(user);
        let item = body.parse().ok();
        let points = item.is_some().into();

        let mut receipt = match self.release {
            1 => json!(cart.ask(&first::Visit { item }, REQUEST_TIMEOUT).await?),
            _ => json!(cart.ask(&second::Visit { item, points }, REQUEST_TIMEOUT).await?),
        };
        receipt["caller_release"] = self.release.into();
        Ok(receipt.to_string())
    }
}

fn host<A, M: PeerMessage>(services: &Services) -> Result<Keyed, ServicesError>
where
    A: Actor<Context = Context<A>> + Handler<M> + Default + Serialize + DeserializeOwned,
{
    services.keyed_on_threads(1, |services| {
        let carts = services.keyed("cart", async |_| Ok(A::default())).handles::<M>();
        carts.keep_state().keep_for(Duration::from_secs(3600))
    })
}

async fn start(release: u8) -> Result<(GracefulShutdown, Shop), Box<dyn Error>> {
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let shop = shutdown.startup(Shop::start(&node, release)).await?;
    Ok((shutdown, shop))
}

#[tokio::main(worker_threads = 2)]
async fn serve_axum(addr: &str, release: u8) -> Result<(), Box<dyn Error>> {
    let (shutdown, shop) = start(release).await?;
    let visit = async |shop: State<Shop>, user: Path<String>, body: String| {
        shop.visit(&user, &body).await.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error.to_string()))
    };

    let router = Router::new().route("/carts/{user}", axum::routing::post(visit)).with_state(shop);
    shutdown.serve_axum(addr, router).await?;
    Ok(())
}

#[actix_web::main]
async fn serve_actix(addr: &str, release: u8) -> Result<(), Box<dyn Error>> {
    let (shutdown, shop) = start(release).await?;
    let visit = async |shop: web::Data<Shop>, user: web::Path<String>, body: String| {
        shop.visit(&user, &body).await.map_err(ErrorServiceUnavailable)
    };

    let shop = web::Data::new(shop);
    let app = move || App::new().app_data(shop.clone()).route("/carts/{user}", web::post().to(visit));
    shutdown.serve_actix(addr, app).await?;
    Ok(())
}

pub fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let addr = std::env::var("HTTP_ADDR")?;
    let arguments: Vec<_> = std::env::args().collect();

    match &arguments[2..] {
        [framework, release] if framework == "axum" => serve_axum(&addr, release.parse()?),
        [framework, release] if framework == "actix-web" => serve_actix(&addr, release.parse()?),
        _ => Err("usage: releases axum|actix-web 1|2".into()),
    }
}
