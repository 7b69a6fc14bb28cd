//! A web service with members, shared items, one node that tidies up, probes, metrics and a clean stop.
//!
//! ```text
//! export CLUSTER_KEY=$(openssl rand -hex 32)
//! NAME=a BIND=127.0.0.1:7001 HTTP=127.0.0.1:8001 cargo run --example service --features web
//! NAME=b BIND=127.0.0.1:7002 HTTP=127.0.0.1:8002 SEEDS=127.0.0.1:7001 cargo run --example service --features web
//! curl -X PUT -d blue localhost:8001/items/sky && curl localhost:8002/{items/sky,members,readyz,metrics}
//! ```

use std::{env, time::Duration};

use actix_memberlist::{Cluster, SharedMap};
use actix_memberlist_admin::Admin;
use actix_web::web::{Data, Json, Path, get, put};
use actix_web::{App, HttpResponse, HttpServer, Result, error::ErrorServiceUnavailable, rt};

type Items = Data<SharedMap<String, String>>;

async fn write(items: Items, name: Path<String>, text: String) -> Result<HttpResponse> {
    items.insert(name.into_inner(), text).map_err(ErrorServiceUnavailable)?;
    Ok(HttpResponse::NoContent().finish())
}

async fn tidy_up(node: Cluster) {
    loop {
        rt::time::sleep(Duration::from_secs(10)).await;
        if node.is_oldest() {
            println!("this node tidies up");
        }
    }
}

#[actix_web::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let var = |name| env::var(name).map_err(|error| format!("{name}: {error}"));
    tracing_subscriber::fmt::init();
    let builder = Cluster::builder(var("NAME")?).bind_addr(var("BIND")?).key(var("CLUSTER_KEY")?.parse()?);
    let node = builder.seeds(env::var("SEEDS").unwrap_or_default()).start().await?;
    let (items, data): (Items, _) = (Data::new(node.shared_map("items").await?), Data::new(node.clone()));
    let admin = Admin::new(&node)?;
    let server = HttpServer::new(move || {
        let app = App::new().app_data(data.clone()).app_data(items.clone());
        app.route("/items/{name}", get().to(async |items: Items, name: Path<String>| items.get(&*name)))
            .route("/items/{name}", put().to(write))
            .route("/members", get().to(async |node: Data<Cluster>| Json(node.view())))
            .service(admin.probes_and_metrics())
    });
    let (server, view) = (server.bind(var("HTTP")?)?, node.view());
    println!("{} at {} serves http://{}", view.local().name(), view.local().addr, server.addrs()[0]);
    // The server ends on SIGTERM, once all requests have their answers. Only then does the node leave.
    tokio::select! {
        ended = server.run() => ended?,
        () = tidy_up(node.clone()) => {}
    }
    node.leave(Duration::from_secs(5)).await?;
    Ok(())
}
