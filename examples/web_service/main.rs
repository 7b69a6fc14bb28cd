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
use actix_memberlist_admin::{AdminServer, drain_connections};
use actix_web::web::Data;
use actix_web::{App, HttpServer};

use crate::settings::Settings;
use crate::shop::Shop;

#[actix_web::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let settings = Settings::from_env()?;
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let admin_server = AdminServer::start(&node)?;

    let shop = Shop::start(&node, &settings).await?;
    let app = {
        let (shutdown, admin) = (shutdown.clone(), admin_server.admin().clone());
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
