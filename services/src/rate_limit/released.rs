//! What rate limiters exchange, for the comparison with the latest release.

use actix_memberlist::{MessageType, PeerMessage};
use memberlist_catalog::{Catalog, message};

use super::limiter::key_id;
use super::messages::{Check, Reset, Transfer};
use super::owners::offer;

pub(crate) fn add(catalog: &mut Catalog) {
    message!(catalog, Check).constant("key ID of user-42", key_id("user-42"));
    message!(catalog, Reset);
    message!(catalog, Transfer);

    let record = offer(&"api".into());
    catalog
        .entry("registry entry of a rate limiter")
        .constant("kind", record.kind)
        .constant("label", record.label);
}
