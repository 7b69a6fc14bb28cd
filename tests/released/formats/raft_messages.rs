//! The messages and records of Raft. That crate has no unit tests, because openraft is slow to compile.

use actix_memberlist::{Config, MessageType, PeerMessage};
use actix_memberlist_raft::internal::testing::{TypeVisitor, handler_id, visit_types};
use actix_memberlist_raft::{RaftLeaseStore, Rows, StateMachine};
use memberlist_catalog::{Catalog, message};
use memberlist_tests::{World, paused};
use serde::Serialize;
use serde::de::DeserializeOwned;

struct Visitor(Catalog);

impl TypeVisitor for Visitor {
    fn message<M: PeerMessage>(&mut self) {
        let entry = message!(self.0, M);
        // A voter's file has the same entries, votes and descriptions of snapshots.
        if matches!(M::KIND, "raft.append/1" | "raft.snapshot/1") {
            entry.stored();
        }
    }

    fn record<T: Serialize + DeserializeOwned>(&mut self, name: &str) {
        self.0.entry(name).stored().value::<T>("value");
    }
}

#[test]
fn raft_messages_are_compatible_with_the_releases() {
    let mut visitor = Visitor(Catalog::default());
    visit_types(&mut visitor);
    let Visitor(mut catalog) = visitor;

    let handler = paused(async {
        let node = World::new(1, Config::lan()).builder(0).start().await.unwrap();
        handler_id(RaftLeaseStore::new(&node, ["a"]).voters())
    });
    catalog
        .entry("lease store")
        .stored()
        .constant("group", Rows::NAME)
        .constant("handler ID", handler)
        .value::<Rows>("state")
        .value::<<Rows as StateMachine>::Command>("command")
        .value::<<Rows as StateMachine>::Outcome>("outcome")
        .value::<<Rows as StateMachine>::Query>("query")
        .value::<<Rows as StateMachine>::Answer>("answer");

    catalog.assert_lists_all_kinds("raft/src");
    catalog.assert_compatible("raft");
}
