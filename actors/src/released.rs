//! Tests that the node's internal messages are compatible with those of the latest release.
//!
//! The test lists the current messages in a [`Catalog`], which it compares with the catalog that is stored in
//! `tests/released`.

use memberlist_catalog::{Catalog, message};
use memberlist_protocol::wire::schema::Schema;
use memberlist_protocol::wire::shared_state;
use serde::{Deserialize, Serialize};

use crate::cluster::shared_value::Change;
use crate::maps::replicator::Replicator;
use crate::maps::wire;
use crate::membership::delegates::shared_states::SCHEMAS;
use crate::messaging::address::watch::FindEnded;
use crate::messaging::dispatch::established::IsEstablished;
use crate::messaging::dispatch::fingerprints::DESCRIBE;
use crate::{MessageType, PeerMessage, SharedState, SharedValue};

/// A value of an application, whose description has each kind of shape.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Votes {
    counts: Vec<(String, u32)>,
    outcome: Option<Result<bool, i64>>,
}

impl SharedValue for Votes {
    const KEY: &'static str = "votes/1";

    fn merge(&mut self, _: Self) {}
}

#[test]
fn node_messages_are_compatible_with_the_latest_release() {
    let mut catalog = Catalog::default();
    message!(catalog, IsEstablished);
    message!(catalog, FindEnded);
    add_maps(&mut catalog);
    add_shared_values(&mut catalog);

    catalog.assert_lists_all_kinds("actors/src");
    catalog.assert_compatible("node");
}

fn add_maps(catalog: &mut Catalog) {
    message!(catalog, wire::Announce);
    message!(catalog, wire::Changes);
    message!(catalog, wire::Compare);
    message!(catalog, wire::Confirm);
    message!(catalog, wire::Fetch);
    message!(catalog, wire::FetchKept);
    message!(catalog, wire::GetLimits);
    message!(catalog, wire::Greet);
    message!(catalog, wire::LookUp);
    message!(catalog, wire::Push);

    catalog.entry(<Replicator as SharedState>::KEY).value::<wire::Checksums>("state");
}

fn add_shared_values(catalog: &mut Catalog) {
    message!(catalog, Change<Votes>, "change of a shared value");

    // A peer fetches the schema of a change by its tagged kind.
    let change_type = MessageType::of::<Change<Votes>>();
    let tagged_kind = &*change_type.form(false).tagged_kind;
    // The schema's own name is the path of the type, which comparisons ignore.
    let schema = Schema { name: "Votes".into(), ..change_type.parsed().baseline.clone() }.to_bytes();
    catalog.entry(DESCRIBE).bytes("request", tagged_kind.as_bytes()).bytes("response", &schema);

    let schemas_by_key = [(<Votes as SharedValue>::KEY, schema.into())];
    let (encoded_schemas, _) = shared_state::encode(&schemas_by_key, usize::MAX);
    catalog.entry(SCHEMAS).bytes("state", &encoded_schemas);
}
