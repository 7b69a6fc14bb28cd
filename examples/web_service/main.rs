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

use actix_memberlist::{ClusterBuilder, GracefulShutdown};
use actix_memberlist_admin::{AdminServer, LogLines, drain_connections};
use actix_web::web::Data;
use actix_web::{App, HttpServer};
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

    let shop = Shop::start(&node, &settings).await?;
    shop.expose(admin.data());
    let app = {
        let shutdown = shutdown.clone();
        move || {
            App::new()
                .app_data(Data::new(shutdown.clone()))
                .wrap(drain_connections(&shutdown))
                .service(admin.probes_and_metrics())
                .service(shop.routes())
        }
    };
    let server = HttpServer::new(app)
        .shutdown_signal(shutdown.stop_serving())
        .bind(&settings.http_addr)
        .map_err(|error| format!("HTTP_ADDR: cannot listen on {}: {error}", settings.http_addr))?;

    shutdown.run(server.run()).await?;
    Ok(())
}
