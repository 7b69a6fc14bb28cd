//! Lists the messages and constants that hosts of keyed actors share, for the compatibility tests.
//!
//! The tests compare this catalog with the recorded catalogs, to detect changes of the wire format.

use std::collections::BTreeMap;
use std::time::Duration;

use actix::Message;
use actix_memberlist::{Json, MessageType, NodeId, PeerMessage};
use memberlist_catalog::{Catalog, message};
use serde::{Deserialize, Serialize};

use super::backups::messages::{DatedBackup, DatedClaim};
use super::fencing::row::FORMAT;
use super::handoff::busy_keys::late_state::Collect;
use super::handoff::messages::{EarlyRelease, HostUpdate, Release};
use super::routing::messages::{Answer, DeleteState, Deliver, Value};
use super::state_types::KeptState;
use crate::placement::hashing::{HostId, hash, slot_of, weight};
use crate::placement::offers::{Hosting, offer_record};
use crate::placement::stores::{Profile, closing_store_record, store_record};
use crate::placement::versions::Placement;
use crate::registry::entry::{HOST, OFFER};

/// A request of an application. It has another lane than the default, which its envelope must adopt.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
#[peer_message(kind = "add/1", lane = Bulk)]
struct Add(String);

/// The type that version 0.1.7 has for the placeholders in a handoff.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "services.resume/1")]
struct Placeholder;

/// A kept state of an application, with the types for which JSON has more than one possible form.
#[derive(Serialize, Deserialize)]
struct Cart {
    items: BTreeMap<u32, String>,
    coupon: Option<String>,
    total: f64,
    id: u128,
    payment: Result<(), Duration>,
}

pub(crate) fn add(catalog: &mut Catalog) {
    message!(catalog, Deliver<Add>, "envelope of a keyed request")
        .constant("is envelope", <Deliver<Add>>::IS_ENVELOPE);
    message!(catalog, Answer);
    message!(catalog, Collect);
    message!(catalog, DatedBackup);
    message!(catalog, DatedClaim);
    message!(catalog, DeleteState);
    message!(catalog, EarlyRelease);
    message!(catalog, HostUpdate);
    message!(catalog, Placeholder);
    message!(catalog, Release);
    message!(catalog, Value<u32>);

    add_kept_state(catalog);
    add_placement(catalog);
}

fn add_kept_state(catalog: &mut Catalog) {
    let cart = Cart {
        items: [(1, "thé \"vert\"\n".to_owned())].into(),
        coupon: None,
        total: 0.1 + 0.2,
        id: u128::MAX,
        payment: Err(Duration::from_millis(1500)),
    };
    message!(catalog, Json<KeptState>)
        .stored()
        .with_samples("message", &[Json(KeptState)])
        .value::<Json<Cart>>("state")
        .with_samples("state", &[Json(cart)]);
}

fn add_placement(catalog: &mut Catalog) {
    catalog
        .entry("placement")
        .stored()
        .constant("format in the lease store", FORMAT)
        .constant("slot of user-42", slot_of("user-42"))
        .constant("weight of node-a for slot 7", weight(hash("node-a"), 7_u16))
        .value::<Placement>("value");

    let name = "cart".into();
    let profile = Profile { lifetime: Duration::from_secs(60), machine: Some(7) };
    catalog
        .entry(HOST)
        .constant("label of a best-effort host", Hosting::BestEffort.record(&name).label)
        .constant("label of a fenced host", Hosting::Fenced.record(&name).label)
        .constant("label of a fenced job", Hosting::Singleton.record(&name).label)
        .constant("label of a store", store_record(&name).label)
        .constant("label of a closing store", closing_store_record(&name).label)
        .constant("label of a profile", profile.record(&name).label);

    let host = HostId::new(&NodeId::new("node-a", 1), 2);
    let offer = offer_record(&name, &host, Duration::from_secs(3));
    catalog.entry(OFFER).constant("label of host 2 with a lease of 3 s", offer.label);
}
