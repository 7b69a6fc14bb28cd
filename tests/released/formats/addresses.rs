//! The addresses of actors, which applications store in shared values and in kept states.

use std::fs;

use actix::Message;
use actix_memberlist::{Address, Cluster, MapOptions, NodeId, PeerMessage, SharedCell, handler_fn};
use memberlist_tests::directory::Directory;
use serde::{Deserialize, Serialize};

use super::maps::{assert_same_form, written_at};
use super::{Files, TIMEOUT, in_real_time, lone_node, lone_node_at};

const CELL: &str = "address.cell";

/// The same value as JSON, which is the encoding of kept states.
const JSON: &str = "address.json";

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Greet;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Contact {
    address: Address<Greet>,
    /// The node that has created the address.
    node: NodeId,
}

async fn open(node: &Cluster, directory: &Directory) -> SharedCell<Contact> {
    let options = MapOptions::new().persist(directory.file(CELL));
    node.shared_cell_with("contact", options).await.unwrap()
}

async fn write() -> Directory {
    let node = lone_node().start().await.unwrap();
    let exposed = node.expose(handler_fn(async |Greet| {})).unwrap();
    let contact = Contact { address: exposed.address(), node: node.view().local().id.clone() };

    let directory = Directory::new();
    directory.write(JSON, serde_json::to_string(&contact).unwrap());
    let cell = open(&node, &directory).await;
    cell.set(contact).unwrap();
    assert_eq!(cell.close(TIMEOUT).await.save_error, None);
    node.shutdown().await;
    directory
}

/// Returns the text of an address, with a placeholder for each of the 14 random digits and for the node's instance.
fn form(json: &str) -> String {
    let contact: Contact = serde_json::from_str(json).unwrap();
    let text = serde_json::to_value(&contact.address).unwrap();

    let mut form = text.as_str().unwrap().replace(&format!("{:016x}", contact.node.run()), "INSTANCE");
    form.replace_range(2..16, "RANDOM");
    form
}

#[test]
fn stored_addresses_of_each_release_still_identify_their_node() {
    in_real_time(async {
        let current = write().await;
        for files in Files::of_all(&current, &[CELL, JSON]) {
            let json = files.text(JSON);
            assert_eq!(form(&json), "adRANDOM.INSTANCE@a");
            assert_same_form(&fs::read(current.file(CELL)).unwrap(), &files.bytes(CELL));

            let contact: Contact = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&contact).unwrap(), json);
            // Any string can be deserialized, but `Debug` shows a node only if the whole address is valid.
            assert_eq!(format!("{:?}", contact.address), format!("Address({})", contact.node));

            let copy = files.copy(&[CELL]);
            let node = lone_node_at(written_at(&files.bytes(CELL))).start().await.unwrap();
            assert_eq!(open(&node, &copy).await.get(), Some(contact));
            node.shutdown().await;
        }
    });
}
