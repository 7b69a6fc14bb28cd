//! An actix-web service whose carts run on `keyed_on_threads`.

use std::error::Error;
use std::time::Duration;

use actix::{Actor, Context, Handler, Message, MessageResult};
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_web::error::ErrorServiceUnavailable;
use actix_web::web::{self, Data, Path};
use actix_web::{App, HttpServer, Result, get, post};
use serde::{Deserialize, Serialize};

/// Adds the item, if there is one. The result is all items.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "Vec<String>")]
struct Visit(Option<String>);

#[derive(Default, Serialize, Deserialize)]
struct Cart(Vec<String>);

impl Actor for Cart {
    type Context = Context<Self>;
}

impl Handler<Visit> for Cart {
    type Result = MessageResult<Visit>;

    fn handle(&mut self, Visit(item): Visit, _: &mut Context<Self>) -> Self::Result {
        self.0.extend(item);
        MessageResult(self.0.clone())
    }
}

async fn visit(carts: &Keyed, user: &str, item: Option<String>) -> Result<web::Json<Vec<String>>> {
    let items = carts.at(user).ask(&Visit(item), Duration::from_secs(15)).await;
    items.map(web::Json).map_err(ErrorServiceUnavailable)
}

#[post("/carts/{user}/{item}")]
async fn add(carts: Data<Keyed>, path: Path<(String, String)>) -> Result<web::Json<Vec<String>>> {
    let (user, item) = path.into_inner();
    visit(&carts, &user, Some(item)).await
}

#[get("/carts/{user}")]
async fn list(carts: Data<Keyed>, user: Path<String>) -> Result<web::Json<Vec<String>>> {
    visit(&carts, &user, None).await
}

#[get("/readyz")]
async fn readiness(node: Data<Cluster>) -> Result<&'static str> {
    if node.readiness().is_ready() { Ok("ready") } else { Err(ErrorServiceUnavailable("not ready")) }
}

#[actix_web::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let carts = Services::start(&node).await?.keyed_on_threads(2, |services| {
        services.keyed("cart", async |_| Ok(Cart::default())).handles::<Visit>().keep_state()
    })?;

    let node = Data::new(node);
    let carts = Data::new(carts);
    let app =
        move || App::new().app_data(node.clone()).app_data(carts.clone()).service((add, list, readiness));
    let server = HttpServer::new(app).shutdown_signal(shutdown.stop_serving());
    shutdown.run(server.bind(std::env::var("HTTP_ADDR")?)?.run()).await?;
    Ok(())
}
