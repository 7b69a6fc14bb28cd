//! Lists the messages that topics exchange. A test compares their formats with those of the latest release.

use actix_memberlist::internal::Encoding;
use actix_memberlist::{MessageType, PeerMessage};
use memberlist_catalog::{Catalog, message};
use serde::{Deserialize, Serialize};

use super::departures::Finished;
use super::handoff::{GetRetained, HEIR_MARK, Retained};
use super::kept::{KeepsLast, RETAINS_LABEL};
use super::merge::GetAges;
use super::publication::Publication;

/// A message of an application.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
struct Text(String);

impl Encoding for Text {}

pub(crate) fn add(catalog: &mut Catalog) {
    message!(catalog, Finished);
    message!(catalog, GetAges);
    message!(catalog, KeepsLast).constant("label of the publisher's registry entry", RETAINS_LABEL);
    message!(catalog, Publication<Text>);
    message!(catalog, Retained);
    message!(catalog, GetRetained);
    catalog.entry(HEIR_MARK);
}
