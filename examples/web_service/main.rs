//! A web service with sessions, a rate limit, feature flags, carts, WebSockets and a scheduled job. Its replicas need
//! no Redis, and lose nothing in a rolling deploy. `README.md` in this directory shows how to run it.

mod carts;
mod flags;
mod job;
mod presence;
mod rate_limit;
mod sessions;
mod settings;
mod shop;
#[cfg(all(test, feature = "web-tests"))]
mod tests;

use std::error::Error;

use actix_memberlist::prelude::*;
use actix_memberlist_admin::{AdminServer, LogLines};
use actix_web::App;
use actix_web::web::Data;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;

use crate::settings::Settings;
use crate::shop::Shop;

#[actix_web::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let log_lines = LogLines::default();
    let stderr = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    tracing_subscriber::registry().with(stderr.with_filter(LevelFilter::INFO)).with(log_lines.layer()).init();

    let settings = Settings::from_env()?;
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let admin_server = AdminServer::start(&node)?;
    let admin = admin_server.admin().clone().with_logs(&log_lines);

    let shop = shutdown.startup(Shop::start(&node, &settings)).await?;
    shop.expose(admin.data());

    let for_websockets = Data::new(shutdown.clone());
    let app = move || {
        App::new().app_data(for_websockets.clone()).service(admin.probes_and_metrics()).service(shop.routes())
    };
    shutdown.serve_actix(settings.http_addr, app).await.map_err(|error| match error {
        ShutdownError::Server(cause) => format!("HTTP_ADDR: {cause}"),
        other => other.to_string(),
    })?;
    Ok(())
}
