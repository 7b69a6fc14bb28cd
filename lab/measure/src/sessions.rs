//! The cost of persistent sessions on one replica: the disk writes and the duration of a login, and a restart.

use std::path::Path;
use std::time::{Duration, Instant};

use actix_memberlist::Cluster;
use actix_memberlist_services::session::{ClusterSessionStore, SessionOptions};
use futures_util::future::try_join_all;
use serde_json::json;
use time::OffsetDateTime;
use tower_sessions_core::SessionStore;
use tower_sessions_core::session::{Id, Record};

use crate::{Error, Options, TIMEOUT, millis, print};

pub(crate) const WORKLOAD: &str = "sessions";

/// The number of logins that are measured one after the other.
const LOGINS: usize = 2000;

/// The budget for each session, in bytes. It is large enough that nothing is evicted.
const SESSION_BYTES: usize = 2000;

/// Returns the node, its store, and the time that both needed to start.
async fn start(dir: &Path, sessions: usize) -> Result<(Cluster, ClusterSessionStore, Duration), Error> {
    let began = Instant::now();
    let node = Cluster::builder("replica").bind_addr("127.0.0.1:0").start().await?;
    let options = SessionOptions::new().max_bytes((sessions + LOGINS) * SESSION_BYTES).persist(dir);
    let store = ClusterSessionStore::open_with(&node, options).await?;
    Ok((node, store, began.elapsed()))
}

async fn create(store: &ClusterSessionStore, user: usize) -> Result<Id, Error> {
    let data = [("user".to_owned(), format!("user-{user}").into())].into();
    let mut record = Record { id: Id(0), data, expiry_date: OffsetDateTime::now_utc() + time::Duration::DAY };
    store.create(&mut record).await?;
    Ok(record.id)
}

/// Returns the bytes that this process has written to disks, in whole pages.
fn written_bytes() -> Result<u64, Error> {
    let text = std::fs::read_to_string("/proc/self/io")?;
    let value = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(value.ok_or("the kernel does not count disk writes")?.parse()?)
}

fn median<T: Copy + Ord>(mut values: Vec<T>) -> T {
    values.sort_unstable();
    values[values.len() / 2]
}

pub(crate) async fn run(options: &Options) -> Result<bool, Error> {
    let (dir, count) = (tempfile::tempdir()?, options.entries);
    let (node, store, _) = start(dir.path(), count).await?;
    let (mut ids, before_filling) = (Vec::new(), written_bytes()?);
    while ids.len() < count {
        ids.extend(
            try_join_all((ids.len()..count.min(ids.len() + 64)).map(|user| create(&store, user))).await?,
        );
    }
    let filling_bytes = (written_bytes()? - before_filling) / count.max(1) as u64;

    // Each login replaces an existing session, as `cycle_id` and `renew` do.
    let (mut bytes, mut durations) = (Vec::new(), Vec::new());
    for number in 0..LOGINS {
        let (began, before) = (Instant::now(), written_bytes()?);
        ids.push(create(&store, number).await?);
        let index = number % ids.len();
        store.delete(&ids.swap_remove(index)).await?;
        durations.push(began.elapsed());
        bytes.push(written_bytes()? - before);
    }
    node.shutdown().await;

    let (node, _, after_crash) = start(dir.path(), count).await?;
    let began = Instant::now();
    node.leave(TIMEOUT).await?;
    let leave = began.elapsed();
    node.shutdown().await;
    let (node, store, after_leave) = start(dir.path(), count).await?;

    let (began, memory) = (Instant::now(), node.metrics().maps["actix-session"].bytes);
    let ended = store.end_where("user", "nobody").await?;
    let scan = began.elapsed();
    let mut lost = 0;
    for id in &ids {
        lost += usize::from(store.load(id).await?.is_none());
    }
    node.shutdown().await;
    let results = json!({
        "sessions": count, "budget_bytes_per_session": memory / count.max(1) as u64, "filling_bytes_per_session": filling_bytes,
        "login_bytes_mean": bytes.iter().sum::<u64>() / LOGINS as u64, "login_bytes_p50": median(bytes),
        "login_us_max": durations.iter().max().map(Duration::as_micros), "login_us_p50": median(durations).as_micros(),
        "restart_after_crash_ms": millis(after_crash), "leave_ms": millis(leave), "restart_after_leave_ms": millis(after_leave),
        "end_where_ms": millis(scan), "lost": lost,
    });
    Ok(print(json!({ "workload": WORKLOAD }), (lost == 0 && ended == 0, results)))
}
