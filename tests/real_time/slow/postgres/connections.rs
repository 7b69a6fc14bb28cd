//! The load that the lease store puts on a server that it shares with the application.

use std::pin::pin;
use std::time::Duration;

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{interval, sleep, timeout};
use tokio_postgres::Config;

use super::server::{Server, Session, TIMEOUT, lease_store, read_error, wait_until};

/// The users of three hosts, and the milliseconds after which each host cancels a call.
const HOSTS: [(&str, u64); 3] = [("hasty", 50), ("short_lease", 500), ("default_lease", 5000)];
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

/// Starts a read and a write for each name every 100 ms, without waiting for the earlier calls.
async fn call_forever(lease_store: &PostgresLeaseStore, limit: Duration) {
    let mut calls = FuturesUnordered::new();
    let mut ticks = interval(Duration::from_millis(100));
    loop {
        tokio::select! {
            _ = ticks.tick() => calls.extend(NAMES.map(|name| {
                timeout(limit, join(lease_store.read(name), lease_store.compare_and_swap(name, 7, vec![])))
            })),
            Some(_) = calls.next() => {}
        }
    }
}

/// Locks the table for five seconds while three hosts call the lease store through `port`.
async fn assert_bounded_while_locked(server: &Server, port: u16) {
    assert!(server.lease_store().compare_and_swap("a", 0, vec![1]).await.unwrap());
    let locker = server.session().await;
    let observer = server.session().await;
    for (user, _) in HOSTS {
        // With this limit, the server also logs a fourth connection that is too brief for the samples.
        locker.sql(&format!("CREATE USER {user} CONNECTION LIMIT 3")).await;
        locker.sql(&format!("GRANT ALL ON memberlist_register TO {user}")).await;
    }
    let hosts = HOSTS.map(|(user, limit)| (lease_store(user, port), Duration::from_millis(limit)));
    for (lease_store, _) in &hosts {
        lease_store.read("a").await.unwrap();
    }

    locker.sql("BEGIN; LOCK TABLE memberlist_register").await;
    let sample = async {
        let mut has_waited = [false; HOSTS.len()];
        for _ in 0..50 {
            sleep(Duration::from_millis(100)).await;
            for ((user, _), has_waited) in HOSTS.iter().zip(&mut has_waited) {
                let waits = format!("SELECT wait_event_type FROM pg_stat_activity WHERE usename = '{user}'");
                let waits = observer.sql(&waits).await;
                assert!(waits.split(',').count() <= 3, "{user}: {waits}");
                *has_waited |= waits.split(',').any(|wait| wait == "Lock");
            }
        }
        has_waited
    };
    tokio::select! {
        _ = join_all(hosts.iter().map(|(lease_store, limit)| call_forever(lease_store, *limit))) => unreachable!(),
        has_waited = sample => assert_eq!(has_waited, [true; HOSTS.len()]),
    }
    assert_eq!(server.logged("too many connections"), 0);
    let waiting = "SELECT count(*) FROM pg_locks WHERE NOT granted";
    wait_until("the abandoned backends give up", async || observer.sql(waiting).await == "0").await;
    let error = read_error(&hosts[0].0).await;
    assert!(error.contains("another session has locked memberlist_register"), "{error}");

    locker.sql("ROLLBACK").await;
    for (lease_store, _) in &hosts {
        assert_eq!(lease_store.read("a").await.unwrap(), (1, vec![1]));
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres, and takes 8 s"]
async fn locked_table_costs_at_most_three_connections_per_host() {
    let server = Server::start("locked", "").await;
    assert_bounded_while_locked(&server, server.port).await;
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres and pgbouncer, and takes 8 s"]
async fn locked_table_costs_at_most_three_connections_per_host_behind_pgbouncer() {
    let server = Server::start("locked_pooled", "").await;
    let (_pgbouncer, port) = server.pgbouncer(&HOSTS.map(|(user, _)| user), 20).await;
    assert_bounded_while_locked(&server, port).await;
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres and pgbouncer"]
async fn hosts_share_one_pgbouncer_session_and_leave_its_settings_unchanged() {
    let server = Server::start("pooled", "synchronous_commit = off").await;
    let (_pgbouncer, port) = server.pgbouncer(&["app"], 1).await;
    let url = format!("postgres://app@127.0.0.1:{port}/postgres");
    let registers = [(); 3].map(|()| PostgresLeaseStore::new(&format!("{url}?pgbouncer=true")).unwrap());
    for number in 0..5 {
        let writes = join_all(registers.iter().map(|to| to.compare_and_swap("a", number, vec![]))).await;
        assert_eq!(writes.into_iter().map(Result::unwrap).filter(|has_won| *has_won).count(), 1);
        assert_eq!(registers[0].read("a").await.unwrap().0, number + 1);
    }
    let application = Session::open(&url.parse::<Config>().unwrap()).await;
    let settings = "SHOW lock_timeout; SHOW statement_timeout; SHOW synchronous_commit; \
                    SELECT count(*) FROM pg_prepared_statements";
    assert_eq!(application.sql(settings).await, "0,0,off,0");
    assert_eq!(server.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'").await, "1");
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn reads_during_a_read_share_the_next_one_and_see_the_latest_write() {
    const READ: &str = "SELECT coalesce(number";
    let server = Server::start("shared_reads", "log_min_duration_statement = 0").await;
    let (lease_store, session) = (server.lease_store(), server.session().await);
    assert!(lease_store.compare_and_swap("a", 0, vec![1]).await.unwrap());

    // The first read stays in flight, because its response is not polled.
    let mut first = pin!(lease_store.read("a"));
    assert!((&mut first).now_or_never().is_none());
    wait_until("the server has run the first read", async || server.logged(READ) == 1).await;
    session.sql("UPDATE memberlist_register SET number = 2").await;
    let mut later: Vec<_> = (0..20).map(|_| Box::pin(lease_store.read("a"))).collect();
    assert!(later.iter_mut().all(|read| read.now_or_never().is_none()));
    // The shared read does not depend on the caller that started it.
    drop(later.remove(0));

    let (first, later) = timeout(TIMEOUT, join(first, join_all(later))).await.unwrap();
    assert_eq!(first.unwrap().0, 1);
    assert!(later.into_iter().all(|read| read.unwrap().0 == 2));
    wait_until("the server has logged the shared read", async || server.logged(READ) > 1).await;
    assert_eq!(server.logged(READ), 2);
    assert_eq!(session.sql("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'").await, "1");
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn connections_have_an_application_name() {
    let server = Server::start("named", "").await;
    let named = format!("host=127.0.0.1 port={} user=app dbname=postgres application_name=shop", server.port);
    let registers = [server.lease_store(), PostgresLeaseStore::new(&named).unwrap()];
    for lease_store in &registers {
        lease_store.read("a").await.unwrap();
    }
    let names = "SELECT application_name FROM pg_stat_activity WHERE usename = 'app' ORDER BY 1";
    assert_eq!(server.sql(names).await, "actix-memberlist,shop");
}
