//! Connection strings with several hosts, standbys, and unresponsive servers.

use std::net::TcpListener;

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use futures_util::future::join;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::time::timeout;

use super::server::{Server, TIMEOUT, read_error, wait_until};

/// A host whose kernel accepts connections, but whose server never responds.
fn unresponsive_host() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

fn two_hosts(first: u16, second: u16, options: &str) -> PostgresLeaseStore {
    PostgresLeaseStore::new(&format!(
        "postgres://app@127.0.0.1:{first},127.0.0.1:{second}/postgres?{options}"
    ))
    .unwrap()
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres, and takes 4 s"]
async fn unresponsive_first_host_is_skipped_and_the_last_good_host_is_tried_first() {
    let (server, (unresponsive, port)) = (Server::start("second_host", "").await, unresponsive_host());
    let lease_store = two_hosts(port, server.port, "");
    timeout(TIMEOUT, lease_store.read("a")).await.unwrap().unwrap();
    unresponsive.accept().unwrap();

    server.disconnect_app().await;
    lease_store.read("a").await.unwrap();
    assert!(unresponsive.accept().is_err(), "the first host was tried again");
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn cancelled_call_moves_on_to_the_next_host() {
    let (server, (unresponsive, port)) = (Server::start("impatient", "").await, unresponsive_host());
    let lease_store = two_hosts(port, server.port, "connect_timeout=600");
    let mut held = None;
    let reach_first_host = wait_until("the first host is tried", async || {
        held = unresponsive.accept().ok();
        held.is_some()
    });
    tokio::select! {
        read = lease_store.read("a") => panic!("{read:?}"),
        () = reach_first_host => {}
    }
    timeout(TIMEOUT, lease_store.read("a")).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "takes 2 s"]
async fn error_reports_each_host() {
    let [(_first, first), (_second, second)] = [unresponsive_host(), unresponsive_host()];
    assert_eq!(
        read_error(&two_hosts(first, second, "connect_timeout=1")).await,
        "PostgreSQL: host 1: connecting timed out after 1s (connect_timeout); \
         host 2: connecting timed out after 1s (connect_timeout)"
    );
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn standby_is_used_only_after_its_promotion_and_has_every_acknowledged_write() {
    let mut primary =
        Server::start("primary", "synchronous_standby_names = '*'\nsynchronous_commit = off").await;
    let source = format!("primary_conninfo = 'host=127.0.0.1 port={} user=postgres'", primary.port);
    let mut standby = Server::create("standby", &source);
    standby.write("standby.signal", "");
    standby.launch().await;
    let users = "SELECT count(*) FROM pg_roles WHERE rolname = 'app'";
    wait_until("the standby has the user", async || standby.sql(users).await == "1").await;

    // The option cannot make the lease store accept a standby.
    let lease_store = two_hosts(standby.port, primary.port, "target_session_attrs=any");
    assert!(lease_store.compare_and_swap("a", 0, vec![]).await.unwrap());
    standby.sql("SELECT pg_wal_replay_pause()").await;
    for number in 1..10 {
        assert!(lease_store.compare_and_swap("a", number, vec![]).await.unwrap());
    }
    assert_eq!(lease_store.read("a").await.unwrap().0, 10);

    primary.crash();
    lease_store.read("a").await.unwrap_err();
    let error = read_error(&lease_store).await;
    assert!(error.contains("database does not allow writes; host 2: error connecting"), "{error}");
    lease_store.compare_and_swap("a", 10, vec![]).await.unwrap_err();

    assert_eq!(standby.sql("SELECT pg_wal_replay_resume(); SELECT pg_promote()").await, ",t");
    assert_eq!(lease_store.read("a").await.unwrap().0, 10);
    assert!(lease_store.compare_and_swap("a", 10, vec![]).await.unwrap());
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn open_connection_is_rejected_when_its_server_becomes_read_only() {
    let server = Server::start("demoted", "").await;
    let (reader, writer) = (server.lease_store(), server.lease_store());
    assert!(writer.compare_and_swap("a", 0, vec![]).await.unwrap());
    reader.read("a").await.unwrap();
    server.sql("ALTER SYSTEM SET default_transaction_read_only = on").await;
    server.sql("SELECT pg_reload_conf()").await;

    let (mut read, mut write) = (Ok((0, vec![])), Ok(false));
    wait_until("both connections are rejected", async || {
        if read.is_ok() {
            read = reader.read("a").await;
        }
        if write.is_ok() {
            write = writer.compare_and_swap("a", 7, vec![]).await;
        }
        read.is_err() && write.is_err()
    })
    .await;
    for error in [read.unwrap_err(), write.unwrap_err()] {
        assert_eq!(error.to_string(), "PostgreSQL: database does not allow writes");
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres, and takes 11 s"]
async fn two_hung_connections_time_out_and_do_not_block_other_calls() {
    let server = Server::start("hung", "").await;
    let lease_store = server.lease_store();
    let read_both = || join(lease_store.read("a"), lease_store.read("b"));
    assert!(matches!(read_both().await, (Ok(_), Ok(_))));
    let backends = server.sql("SELECT pid FROM pg_stat_activity WHERE usename = 'app'").await;
    let backends: Vec<_> = backends.split(',').map(|pid| Pid::from_raw(pid.parse().unwrap())).collect();
    assert_eq!(backends.len(), 2);
    backends.iter().for_each(|backend| kill(*backend, Signal::SIGSTOP).unwrap());

    let mut hung = std::pin::pin!(read_both());
    tokio::select! {
        biased;
        reads = &mut hung => panic!("{reads:?}"),
        read = lease_store.read("a") => assert_eq!(read.unwrap().0, 0),
    }
    let (a, b) = timeout(TIMEOUT, hung).await.unwrap();
    backends.iter().for_each(|backend| kill(*backend, Signal::SIGCONT).unwrap());
    for error in [a.unwrap_err(), b.unwrap_err()] {
        assert_eq!(error.to_string(), "PostgreSQL: the server did not respond within 10s");
    }
}
