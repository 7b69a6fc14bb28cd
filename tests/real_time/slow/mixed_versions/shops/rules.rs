//! The rules of `end_where` and `end_all`, in the files of each version and in a rolling deploy.

use std::thread::sleep;

use memberlist_tests::secs;

use super::Shops;
use super::password_changes::renew_everywhere;
use crate::mixed_versions::replicas::{REPLICAS, Version, poll};

/// Returns stopped replicas, of which only the third has sessions of `ann` and `bob` in its files.
fn with_unseen_sessions() -> Shops {
    let mut shops = Shops::default();
    shops.start(&[2], Version::Released);
    shops.log_in(2, "ann", "");
    shops.log_in(2, "bob", "");
    shops.leave(2);

    // A stamp counts in seconds.
    sleep(secs(1));
    shops
}

/// Restarts a lone replica with the other version and back, so that its files are the only source.
fn pass_files(shops: &mut Shops, versions: [Version; 2]) {
    for version in versions {
        shops.leave(0);
        shops.start(&[0], version);
        shops.check_sessions();
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn a_rule_of_either_version_survives_in_the_files_and_in_a_rolling_deploy() {
    for [author, other] in [[Version::Released, Version::Current], [Version::Current, Version::Released]] {
        let mut shops = with_unseen_sessions();
        let mut unseen = std::mem::take(&mut shops.sessions);
        shops.start(&[0], author);
        assert_eq!(shops.change(0, "POST", "/store/end", "", "ann").body, "0");
        unseen[0].1 = None;
        shops.log_in(0, "ann", "");
        pass_files(&mut shops, [other, author]);

        shops.start(&[1, 2], author);
        let statuses = || REPLICAS.map(|number| shops.send(number, "GET", "/me", &unseen[1].0, "").status);
        poll("the unseen sessions have spread", statuses, |statuses| *statuses == [200; 3]);
        shops.sessions.extend(unseen);
        for number in REPLICAS {
            shops.leave(number);
            shops.start(&[number], other);
            shops.check_sessions();
        }
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn end_all_is_final_after_a_rollback_and_another_upgrade() {
    let mut shops = with_unseen_sessions();
    shops.start(&[0], Version::Current);
    assert_eq!(shops.change(0, "POST", "/store/end-all", "", "").body, "0");
    for (_, user) in &mut shops.sessions {
        *user = None;
    }
    shops.log_in(0, "ann", "");

    pass_files(&mut shops, [Version::Released, Version::Current]);
    shops.start(&[2], Version::Current);
    shops.check_sessions();
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn end_all_ends_the_sessions_of_both_versions_but_no_later_login() {
    let mut shops = Shops::new(false);
    shops.leave(0);
    shops.start(&[0], Version::Current);
    shops.log_in(0, "ann", "");
    shops.log_in(1, "bob", "");

    assert_eq!(shops.change(0, "POST", "/store/end-all", "", "").body, "2");
    for (_, user) in &mut shops.sessions {
        *user = None;
    }
    for number in [1, 0] {
        shops.log_in(number, "ann", "");
        shops.check_sessions();
        renew_everywhere(&mut shops, "ann");
    }
    shops.check_flags();
}
