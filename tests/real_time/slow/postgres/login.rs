//! Connection strings in the formats of providers, and passwords that expire.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use memberlist_tests::certificates::Authority;
use tokio_postgres::NoTls;

use super::server::{Server, read_error};
use super::tls::tls_server;

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn strings_in_the_formats_of_providers_reach_a_server_that_requires_tls() {
    let authority = Authority::new();
    let mut server = tls_server("providers", &authority);
    server.allow("hostssl all all 127.0.0.1/32 scram-sha-256");
    server.launch().await;
    server.sql("ALTER USER app PASSWORD 'pw'; CREATE USER \"app@server\" SUPERUSER PASSWORD 'p@s/s'").await;
    let (port, directory) = (server.port, server.directory().display());
    let url = format!("app:pw@localhost:{port}/postgres");
    let pairs = format!("port={port} dbname=postgres user=app password=pw");
    for (provider, text) in [
        ("RDS", format!("host=localhost {pairs} sslmode=verify-full sslrootcert={directory}/ca.crt")),
        ("Neon", format!("psql 'postgresql://{url}?sslmode=require&channel_binding=require'")),
        ("Supabase", format!("\"postgres://{url}?sslmode=require&supa=base-pooler.x&pgbouncer=true\"\n")),
        ("Prisma", format!("postgresql://{url}?schema=public&connection_limit=1&pool_timeout=20")),
        ("Azure", format!("postgres://app@server:p@s%2Fs@localhost:{port}/postgres?ssl=true")),
        ("Cloud SQL", format!("sslmode=verify-ca sslrootcert={directory}/ca.crt hostaddr=127.0.0.1 {pairs}")),
        ("Cloud SQL socket", format!("postgresql://app:pw@/postgres?host={directory}&port={port}")),
        ("Heroku", format!(" postgres://{url}\r\n")),
        ("DigitalOcean", format!("postgresql://{url}?sslmode=require&gssencmode=disable")),
    ] {
        let lease_store =
            PostgresLeaseStore::new(&text).unwrap_or_else(|error| panic!("{provider}: {error}"));
        assert!(lease_store.compare_and_swap(provider, 0, vec![]).await.expect(provider));
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn own_connector_is_used_instead_of_the_built_in_one() {
    let mut server = tls_server("own_connector", &Authority::new());
    server.launch().await;
    let url = format!("postgres://app@localhost:{}/postgres", server.port);
    PostgresLeaseStore::with_tls(&url, NoTls).unwrap().read("a").await.unwrap();
    let lease_store = PostgresLeaseStore::with_tls(&format!("{url}?sslmode=require"), NoTls).unwrap();
    assert!(read_error(&lease_store).await.contains("no TLS implementation configured"));
    let error = PostgresLeaseStore::with_tls(&format!("{url}?sslmode=verify-full"), NoTls).unwrap_err();
    assert!(error.to_string().contains("cannot apply `sslmode=verify-full`"), "{error}");
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn password_function_is_called_for_each_new_connection() {
    let mut server = Server::create("tokens", "");
    server.allow("host all all 127.0.0.1/32 scram-sha-256");
    server.launch().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let url = format!("postgres://app:overridden@127.0.0.1:{}/postgres", server.port);
    let lease_store = PostgresLeaseStore::new(&url).unwrap().with_password({
        let calls = calls.clone();
        move || {
            let call = calls.fetch_add(1, SeqCst) + 1;
            async move {
                match call {
                    3 => Err(io::Error::other("the token service is down")),
                    4 => panic!("an expected panic in the password function"),
                    _ => Ok(format!("token-{call}")),
                }
            }
        }
    });
    let rotate = async |password: &str| {
        server.sql(&format!("ALTER USER app PASSWORD '{password}'")).await;
        server.disconnect_app().await;
    };

    for token in 1..=2 {
        rotate(&format!("token-{token}")).await;
        lease_store.read("a").await.unwrap();
        lease_store.clone().read("a").await.unwrap();
        assert_eq!(calls.load(SeqCst), token);
    }
    rotate("token-6").await;
    assert_eq!(
        read_error(&lease_store).await,
        "PostgreSQL: the password function failed: the token service is down"
    );
    assert!(read_error(&lease_store).await.contains("panicked"));
    assert_eq!(
        read_error(&lease_store).await,
        r#"PostgreSQL: password authentication failed for user "app""#
    );
    lease_store.read("a").await.unwrap();
}

/// Applications share a lease store between threads, and spawn its calls on multi-threaded runtimes.
#[test]
fn lease_store_and_its_calls_can_be_sent_to_other_threads() {
    fn assert_send(_: impl Send) {}
    let lease_store = PostgresLeaseStore::new("host=127.0.0.1").unwrap();
    assert_send((&lease_store, lease_store.read("a"), lease_store.compare_and_swap("a", 0, vec![])));
}
