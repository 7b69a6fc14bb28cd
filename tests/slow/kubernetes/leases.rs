//! The register's calls, and their errors.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_memberlist_services::{KubernetesRegister, Register};
use futures_util::future::join_all;
use tokio::time::sleep;

use super::server::{Namespace, run_command_in, shell, url};

/// Creates a Lease as an operator would, and returns its first number.
async fn create(register: &KubernetesRegister, name: &str) -> u64 {
    run_command_in(&register.read(name).await.unwrap_err());
    let (number, value) = register.read(name).await.unwrap();
    assert!(value.is_empty());
    number
}

#[actix_rt::test]
#[ignore = "needs tests/kubernetes"]
async fn register_swaps_only_at_the_current_version_and_has_one_winner() {
    let namespace = Namespace::new("numbers");
    let register = namespace.register();
    let first = create(&register, "a").await;
    assert!(register.compare_and_swap("a", first, vec![0, 255]).await.unwrap());
    for wrong in [0, first, first + 2, u64::MAX] {
        assert!(!register.compare_and_swap("a", wrong, vec![9]).await.unwrap());
    }
    // An edit changes the `resourceVersion`, but not the number, and later writes keep the edit.
    namespace.kubectl("label lease shop.a team=payments");
    assert_eq!(register.read("a").await.unwrap(), (first + 1, vec![0, 255]));

    let registers: Vec<_> = (0..8).map(|_| namespace.register()).collect();
    for number in first + 1..first + 6 {
        let writes = registers.iter().zip(0..).map(|(to, n)| to.compare_and_swap("a", number, vec![n]));
        let written = join_all(writes).await.into_iter().map(Result::unwrap);
        let winners: Vec<u8> = written.zip(0..).filter_map(|(won, n)| won.then_some(n)).collect();
        assert_eq!(winners.len(), 1);
        assert_eq!(register.read("a").await.unwrap(), (number + 1, winners));
    }
    assert_eq!(namespace.kubectl("get leases -l team=payments -o name"), "lease.coordination.k8s.io/shop.a");

    let largest = vec![7; 128 * 1024];
    assert!(register.compare_and_swap("a", first + 6, largest.clone()).await.unwrap());
    let error = register.compare_and_swap("a", first + 7, vec![7; largest.len() + 1]).await.unwrap_err();
    assert!(error.to_string().ends_with("too large: 131073 bytes (max 131072)"), "{error}");
    assert!(register.read("a").await.unwrap() == (first + 7, largest));

    for (edit, why) in [("number=x", "is not a number"), ("number-", "was removed")] {
        namespace.kubectl(&format!("annotate --overwrite lease shop.a actix-memberlist/{edit}"));
        let error = register.read("a").await.unwrap_err();
        assert!(error.to_string().ends_with(why), "{error}");
    }
}

#[actix_rt::test]
#[ignore = "needs tests/kubernetes"]
async fn similar_and_unusual_names_get_separate_leases() {
    let namespace = Namespace::new("names");
    namespace.allow(&["create", "get", "patch"]);
    let register = namespace.register();
    assert_eq!(register.lease_name("keyed/account"), "shop.keyed.account");
    assert_eq!(
        register.lease_name("job/Daily_report"),
        "shop.job-daily-report--e8fbc38107d02721935c44a0256a11dd"
    );

    let imitation = register.lease_name("a_b").replace("shop.", "");
    let (long, longer, nested) = ("x".repeat(300), "x".repeat(301), ["y"; 200].join("/"));
    let names = [
        "a/b", "a.b", "a-b", "a_b", "A/b", "a//b", "a--b", "a/b/", "-a", "", "ä", "../b?c='", &imitation,
        &long, &longer, &nested,
    ];
    for name in names {
        assert!(register.create(name).await.unwrap(), "{name}");
        let (number, _) = register.read(name).await.unwrap();
        assert!(register.compare_and_swap(name, number, name.into()).await.unwrap());
    }
    for name in names {
        assert!(!register.create(name).await.unwrap());
        assert_eq!(register.read(name).await.unwrap().1, name.as_bytes());
    }
    let other = KubernetesRegister::with_server("shop-a", &url(), &namespace.credentials).unwrap();
    let leases =
        BTreeSet::from([other.lease_name("b"), register.lease_name("a/b"), register.lease_name("a-b")]);
    assert_eq!(leases.len(), 3);
}

#[actix_rt::test]
#[ignore = "needs tests/kubernetes"]
async fn errors_name_the_missing_permission_and_omit_the_token() {
    let namespace = Namespace::new("denied");
    let register = namespace.register();
    let assert_needs = |verb: &str, error: String| {
        let permission = format!("verb `{verb}` on `leases.coordination.k8s.io` in the namespace denied");
        assert!(error.contains(&permission), "{error}");
    };
    assert_needs("create", register.create("a").await.unwrap_err().to_string());
    let number = create(&register, "a").await;
    namespace.allow(&["get"]);
    assert_needs("patch", register.compare_and_swap("a", number, vec![]).await.unwrap_err().to_string());
    namespace.allow(&["patch"]);
    assert_needs("get", register.read("a").await.unwrap_err().to_string());

    std::fs::write(namespace.credentials.join("token"), "herring").unwrap();
    let error = register.read("a").await.unwrap_err();
    assert!(error.to_string().contains("rejected the token in"), "{error}");
    assert!(!format!("{error:?} {register:?}").contains("herring"));
}

#[actix_rt::test]
#[ignore = "needs tests/kubernetes"]
async fn lease_from_a_backup_starts_above_the_numbers_of_the_fastest_writer() {
    let namespace = Namespace::new("restored");
    let register = namespace.register();
    let first = create(&register, "a").await;
    assert!(register.compare_and_swap("a", first, vec![1]).await.unwrap());
    let backup = namespace.kubectl("get lease shop.a -o json");
    for number in first + 1..first + 200 {
        assert!(register.compare_and_swap("a", number, vec![2]).await.unwrap());
    }
    namespace.kubectl("delete lease shop.a");
    let error = register.compare_and_swap("a", first + 200, vec![3]).await.unwrap_err();
    assert!(error.to_string().contains("restored/shop.a does not exist"), "{error}");

    // The documented minimum wait.
    sleep(Duration::from_secs(1)).await;
    shell("kubectl create -f -", &backup).unwrap();
    let (number, value) = register.read("a").await.unwrap();
    assert!(number > first + 200, "{number} after {first}");
    assert_eq!(value, [1]);
}
