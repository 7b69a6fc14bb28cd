//! The rules of `end_where`, and the stamps of sessions that each version renews.

use super::Shops;
use crate::mixed_versions::replicas::{REPLICAS, Version};

/// Renews the latest session on each replica in turn.
pub(super) fn renew_everywhere(shops: &mut Shops, user: &str) {
    for number in REPLICAS {
        let (cookie, old_user) = shops.sessions.last_mut().unwrap();
        let cookie = cookie.clone();
        *old_user = None;
        shops.log_in(number, user, &cookie);
        shops.check_sessions();
    }
}

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn a_password_change_survives_an_upgrade_a_rollback_and_another_upgrade() {
    let mut shops = Shops::new(false);
    shops.log_in(1, "ann", "");
    shops.leave(0);
    shops.start(&[0], Version::Current);

    assert_eq!(shops.change(0, "POST", "/store/end", "", "ann").body, "1");
    shops.sessions[0].1 = None;
    shops.log_in(1, "ann", "");
    shops.log_in(0, "ann", "");

    for version in [Version::Current, Version::Released, Version::Current] {
        for number in REPLICAS.into_iter().rev() {
            shops.leave(number);
            shops.start(&[number], version);
            renew_everywhere(&mut shops, "ann");
        }
    }
}
