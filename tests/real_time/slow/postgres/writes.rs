//! Writes under server settings that the application has chosen for its own data.

use actix_memberlist_services::LeaseStore;
use futures_util::future::join_all;

use super::server::Server;

/// Returns statements that run `body` when a transaction that has updated the lease store commits.
fn at_commit(body: &str) -> String {
    format!(
        "CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; RETURN NULL; END $$; \
         CREATE CONSTRAINT TRIGGER at_commit AFTER UPDATE ON memberlist_register \
         INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION at_commit()"
    )
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn acknowledged_numbers_survive_crashes_without_synchronous_commit() {
    let mut server = Server::start("crashing", "synchronous_commit = off\nwal_writer_delay = 10s").await;
    for round in 0..3 {
        let lease_store = server.lease_store();
        for number in round * 10..(round + 1) * 10 {
            assert!(lease_store.compare_and_swap("a", number, vec![]).await.unwrap());
        }
        server.crash();
        server.launch().await;
        assert_eq!(server.lease_store().read("a").await.unwrap().0, (round + 1) * 10);
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn synchronous_commit_is_changed_only_if_it_is_off() {
    let server = Server::start("commit_levels", "").await;
    assert!(server.lease_store().compare_and_swap("a", 0, vec![]).await.unwrap());
    server.sql(&at_commit("RAISE LOG 'committed with %.', current_setting('synchronous_commit')")).await;
    for ((setting, expected), number) in [("off", "on"), ("remote_apply", "remote_apply")].iter().zip(1..) {
        server.sql(&format!("ALTER USER app SET synchronous_commit = {setting}")).await;
        assert!(server.lease_store().compare_and_swap("a", number, vec![]).await.unwrap());
        assert_eq!(server.logged(&format!("committed with {expected}.")), 1);
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn races_have_one_winner_for_each_name_under_strict_isolation() {
    let server = Server::start("isolation", "").await;
    for level in ["repeatable read", "serializable"] {
        server.sql(&format!("ALTER USER app SET default_transaction_isolation = '{level}'")).await;
        let registers = [(); 4].map(|()| server.lease_store());
        for number in 0..20 {
            let race = async |name: String| {
                let writes =
                    join_all(registers.iter().map(|to| to.compare_and_swap(&name, number, vec![]))).await;
                writes.into_iter().map(Result::unwrap).filter(|has_won| *has_won).count()
            };
            assert_eq!(join_all([1, 2].map(|name| race(format!("{level} {name}")))).await, [1, 1]);
        }
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn serialization_failure_is_a_failed_compare_and_swap() {
    let server = Server::start("serialization", "").await;
    let lease_store = server.lease_store();
    assert!(lease_store.compare_and_swap("a", 0, vec![]).await.unwrap());
    let failures = "IF NEW.value = 'race' THEN RAISE serialization_failure; ELSE RAISE disk_full; END IF";
    server.sql(&at_commit(failures)).await;
    assert!(!lease_store.compare_and_swap("a", 1, b"race".into()).await.unwrap());
    let error = lease_store.compare_and_swap("a", 1, vec![]).await.unwrap_err();
    assert_eq!(error.to_string(), "PostgreSQL: disk_full");
    assert_eq!(lease_store.read("a").await.unwrap(), (1, vec![]));
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn names_and_values_are_stored_verbatim() {
    let server = Server::start("verbatim", "bytea_output = escape\nbackslash_quote = off").await;
    let value: Vec<u8> = (0..=255).collect();
    for setting in ["on", "off"] {
        server.sql(&format!("ALTER USER app SET standard_conforming_strings = {setting}")).await;
        let lease_store = server.lease_store();
        for name in ["", "it's", r"a\", r"\'; SELECT 1; --", r"\x41\n", "$1 $$ \"\n", "größe/鍵"] {
            assert!(lease_store.compare_and_swap(name, 0, value.clone()).await.unwrap());
            assert_eq!(lease_store.read(name).await.unwrap(), (1, value.clone()));
            let stored = "DELETE FROM memberlist_register RETURNING name || length(value)";
            assert_eq!(server.sql(stored).await, format!("{name}256"));
        }
        assert!(lease_store.read("a\0").await.unwrap_err().to_string().contains("NUL"));
    }
}
