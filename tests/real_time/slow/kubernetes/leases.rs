//! The lease store's calls, and their errors.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist_services::{KubernetesLeaseStore, LeaseStore};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::server::{Namespace, run_command_in, shell, url};

/// Creates a Lease as an operator would, and returns its first number.
async fn create(lease_store: &KubernetesLeaseStore, name: &str) -> u64 {
    run_command_in(&lease_store.read(name).await.unwrap_err());
    let (number, value) = lease_store.read(name).await.unwrap();
    assert!(value.is_empty());
    number
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes"]
async fn lease_store_swaps_only_at_the_current_version_and_has_one_winner() {
    let namespace = Namespace::new("numbers");
    let lease_store = namespace.lease_store();
    let first = create(&lease_store, "a").await;
    assert!(lease_store.compare_and_swap("a", first, vec![0, 255]).await.unwrap());
    for wrong in [0, first, first + 2, u64::MAX] {
        assert!(!lease_store.compare_and_swap("a", wrong, vec![9]).await.unwrap());
    }
    // An edit changes the `resourceVersion`, but not the number, and later writes keep the edit.
    namespace.kubectl("label lease shop.a team=payments");
    assert_eq!(lease_store.read("a").await.unwrap(), (first + 1, vec![0, 255]));

    let registers: Vec<_> = (0..8).map(|_| namespace.lease_store()).collect();
    for number in first + 1..first + 6 {
        let writes = registers.iter().zip(0..).map(|(to, n)| to.compare_and_swap("a", number, vec![n]));
        let written = join_all(writes).await.into_iter().map(Result::unwrap);
        let winners: Vec<u8> = written.zip(0..).filter_map(|(won, n)| won.then_some(n)).collect();
        assert_eq!(winners.len(), 1);
        assert_eq!(lease_store.read("a").await.unwrap(), (number + 1, winners));
    }
    assert_eq!(namespace.kubectl("get leases -l team=payments -o name"), "lease.coordination.k8s.io/shop.a");

    let largest = vec![7; 128 * 1024];
    assert!(lease_store.compare_and_swap("a", first + 6, largest.clone()).await.unwrap());
    let error = lease_store.compare_and_swap("a", first + 7, vec![7; largest.len() + 1]).await.unwrap_err();
    assert!(error.to_string().ends_with("too large: 131073 bytes (max 131072)"), "{error}");
    assert!(lease_store.read("a").await.unwrap() == (first + 7, largest));

    for (edit, why) in [("number=x", "is not a number"), ("number-", "was removed")] {
        namespace.kubectl(&format!("annotate --overwrite lease shop.a actix-memberlist/{edit}"));
        let error = lease_store.read("a").await.unwrap_err();
        assert!(error.to_string().ends_with(why), "{error}");
    }
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes"]
async fn similar_and_unusual_names_get_separate_leases() {
    let namespace = Namespace::new("names");
    namespace.allow(&["create", "get", "patch"]);
    let lease_store = namespace.lease_store();
    assert_eq!(lease_store.lease_name("keyed/account"), "shop.keyed.account");
    assert_eq!(
        lease_store.lease_name("job/Daily_report"),
        "shop.job-daily-report--e8fbc38107d02721935c44a0256a11dd"
    );

    let imitation = lease_store.lease_name("a_b").replace("shop.", "");
    let (long, longer, nested) = ("x".repeat(300), "x".repeat(301), ["y"; 200].join("/"));
    let names = [
        "a/b", "a.b", "a-b", "a_b", "A/b", "a//b", "a--b", "a/b/", "-a", "", "ä", "../b?c='", &imitation,
        &long, &longer, &nested,
    ];
    for name in names {
        assert!(lease_store.create(name).await.unwrap(), "{name}");
        let (number, _) = lease_store.read(name).await.unwrap();
        assert!(lease_store.compare_and_swap(name, number, name.into()).await.unwrap());
    }
    for name in names {
        assert!(!lease_store.create(name).await.unwrap());
        assert_eq!(lease_store.read(name).await.unwrap().1, name.as_bytes());
    }
    let other = KubernetesLeaseStore::with_server("shop-a", &url(), &namespace.credentials).unwrap();
    let leases =
        BTreeSet::from([other.lease_name("b"), lease_store.lease_name("a/b"), lease_store.lease_name("a-b")]);
    assert_eq!(leases.len(), 3);
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes"]
async fn errors_name_the_missing_permission_and_omit_the_token() {
    let namespace = Namespace::new("denied");
    let lease_store = namespace.lease_store();
    let assert_needs = |verb: &str, error: String| {
        let permission = format!("verb `{verb}` on `leases.coordination.k8s.io` in the namespace denied");
        assert!(error.contains(&permission), "{error}");
    };
    assert_needs("create", lease_store.create("a").await.unwrap_err().to_string());
    let number = create(&lease_store, "a").await;
    namespace.allow(&["get"]);
    assert_needs("patch", lease_store.compare_and_swap("a", number, vec![]).await.unwrap_err().to_string());
    namespace.allow(&["patch"]);
    assert_needs("get", lease_store.read("a").await.unwrap_err().to_string());

    std::fs::write(namespace.credentials.join("token"), "herring").unwrap();
    let error = lease_store.read("a").await.unwrap_err();
    assert!(error.to_string().contains("rejected the token in"), "{error}");
    assert!(!format!("{error:?} {lease_store:?}").contains("herring"));
}

#[actix_rt::test]
#[ignore = "needs tests/support/scripts/kubernetes"]
async fn lease_from_a_backup_starts_above_the_numbers_of_the_fastest_writer() {
    let namespace = Namespace::new("restored");
    let lease_store = namespace.lease_store();
    let first = create(&lease_store, "a").await;
    assert!(lease_store.compare_and_swap("a", first, vec![1]).await.unwrap());
    let backup = namespace.kubectl("get lease shop.a -o json");
    for number in first + 1..first + 200 {
        assert!(lease_store.compare_and_swap("a", number, vec![2]).await.unwrap());
    }
    namespace.kubectl("delete lease shop.a");
    let error = lease_store.compare_and_swap("a", first + 200, vec![3]).await.unwrap_err();
    assert!(error.to_string().contains("restored/shop.a does not exist"), "{error}");

    // The documented minimum wait.
    sleep(Duration::from_secs(1)).await;
    shell("kubectl create -f -", &backup).unwrap();
    let (number, value) = lease_store.read("a").await.unwrap();
    assert!(number > first + 200, "{number} after {first}");
    assert_eq!(value, [1]);
}
