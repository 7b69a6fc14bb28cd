//! Lists the messages that registries exchange. A test compares their formats with those of the latest release.

use actix_memberlist::{MessageType, PeerMessage, SharedState};
use memberlist_catalog::{Catalog, message};

use super::known::HasChanges;
use super::past_claims::PullClaims;
use super::path_test::PathTest;
use super::{Changes, Digest, Exchange, OpenFor, Pull};

pub(crate) fn add(catalog: &mut Catalog) {
    message!(catalog, Changes);
    message!(catalog, Digest);
    message!(catalog, HasChanges);
    message!(catalog, OpenFor);
    message!(catalog, PathTest);
    message!(catalog, Pull);
    message!(catalog, PullClaims);

    // The key of the digest in a push/pull.
    catalog.entry(Exchange::KEY);
}
