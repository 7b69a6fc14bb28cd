//! One replica of a service whose job is due every second, with its record in PostgreSQL or Kubernetes.
//!
//! ```text
//! DATABASE_URL=.. scheduled_job --name NAME --bind ADDR --config FILE [--join SEED]
//! scheduled_job --kubernetes URL --credentials DIR --name NAME --bind ADDR --config FILE [--join SEED]
//! ```
//!
//! The replica prints one JSON line for each event, and leaves on SIGTERM.

use std::error::Error;
use std::time::{Duration, SystemTime};

use actix::clock::sleep;
use actix_memberlist::{Cluster, GracefulShutdown};
use actix_memberlist_services::{
    FencingToken, KubernetesLeaseStore, PostgresLeaseStore, Run, Schedule, Services,
};
use serde_json::json;

use crate::{option, settings};

/// The duration of each run. Long enough that many signals arrive during a run, and short enough that a
/// successor catches up.
const RUN_DURATION: Duration = Duration::from_millis(400);

const JOB: &str = "tick";

const GRACE_PERIOD: Duration = Duration::from_secs(30);

fn unix_millis(time: SystemTime) -> u128 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis()
}

async fn work(run: Run, term: FencingToken) {
    let due = unix_millis(run.scheduled_for());
    let start = unix_millis(SystemTime::now());
    println!("{}", json!({ "event": "run_started", "due": due }));
    sleep(RUN_DURATION).await;
    let end = unix_millis(SystemTime::now());
    let saw_stop = run.is_stop_requested();
    let line = json!({
        "event": "run_completed", "due": due, "start": start, "end": end, "term": term, "saw_stop": saw_stop,
    });
    println!("{line}");
}

#[actix::main]
pub async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(std::io::stderr).init();
    let node = Cluster::builder(option("--name").ok_or("--name is missing")?)
        .config(settings()?)
        .bind_addr(option("--bind").ok_or("--bind is missing")?)
        .seeds(option("--join").unwrap_or_default())
        .start()
        .await?;
    let shutdown = GracefulShutdown::on_signal(&node)?.drain_delay(Duration::ZERO).deadline(GRACE_PERIOD);
    let services = Services::start(&node).await?;
    let fenced = match option("--kubernetes").zip(option("--credentials")) {
        Some((url, credentials)) => {
            services.fenced(KubernetesLeaseStore::with_server("shop", &url, credentials)?)
        }
        None => services.fenced(PostgresLeaseStore::new(&std::env::var("DATABASE_URL")?)?),
    };
    fenced.schedule(JOB, Schedule::every(Duration::from_secs(1))).start(work).await?.detach();
    println!("{}", json!({ "event": "started", "addr": node.view().local().addr }));

    let report_readiness = async {
        while !node.join_state().is_ready() {
            sleep(Duration::from_millis(10)).await;
        }
        println!("{}", json!({ "event": "ready" }));
    };
    let server = async {
        shutdown.stop_serving().await;
        Ok(())
    };
    let (report, ()) = tokio::join!(shutdown.run(server), report_readiness);
    report?;
    let metrics = node.metrics().schedules.remove(JOB).ok_or("the job has no metrics")?;
    println!("{}", json!({ "event": "stopped", "skipped": metrics.skipped, "failures": metrics.failures }));
    Ok(())
}
