//! One replica of a service with a singleton actor.
//!
//! ```text
//! singleton --name NAME --bind ADDR --config FILE [--join SEED]
//! ```
//!
//! The replica prints a JSON line with the time when its turn begins or ends, and shuts down gracefully on SIGTERM.

use std::error::Error;
use std::time::{Duration, SystemTime};

use actix::Message;
use actix_memberlist::{Cluster, GracefulShutdown, PeerMessage, handler_fn};
use actix_memberlist_services::Services;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use crate::{option, settings};

const NAME: &str = "room";

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Post;

fn report(event: &str) {
    let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    println!("{}", json!({ "event": event, "nanos": time.as_nanos() as u64 }));
}

async fn compete(services: &Services) {
    let room = handler_fn(async |Post| {});
    while let Ok(claim) = services.stand_by::<Post>(NAME, room.clone()).await {
        report("begins");
        claim.ended().await;
        report("ends");
    }
}

/// Reports when this replica is the holder or a standby.
async fn report_candidacy(node: &Cluster, services: &Services) {
    let id = node.view().local().id.clone();
    let is_holder = || services.find::<Post>(NAME).is_ok_and(|holder| *holder.entry().node() == id);
    while !is_holder() && !services.standing_by(NAME).contains(&id) {
        sleep(Duration::from_millis(10)).await;
    }
    report("competes");
}

#[actix::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    let node = Cluster::builder(option("--name").ok_or("--name is missing")?)
        .config(settings()?)
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .start()
        .await?;
    let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::from_millis(500));
    let services = Services::start(&node).await?;

    println!("{}", json!({ "event": "started", "addr": node.view().local().addr }));

    let server = async {
        shutdown.stop_serving().await;
        Ok(())
    };
    let (stopped, (), ()) =
        tokio::join!(shutdown.run(server), compete(&services), report_candidacy(&node, &services));
    stopped?;
    Ok(())
}
