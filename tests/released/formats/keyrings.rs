//! Keyring files and their `.replaced` files.

use std::fs;

use actix_memberlist::{Cluster, Key};
use memberlist_tests::directory::Directory;

use super::{Files, in_real_time, lone_node};

const KEYRING: &str = "keyring";
const REPLACED: &str = "keyring.replaced";

fn key(number: u8) -> Key {
    Key::from_bytes(&[number; 32]).unwrap()
}

async fn start(directory: &Directory) -> Cluster {
    lone_node().key(key(1)).keyring_file(directory.file(KEYRING)).start().await.unwrap()
}

/// Replaces the configured key 1 by key 2, and installs key 3.
async fn write() -> Directory {
    let directory = Directory::new();
    let node = start(&directory).await;
    let keyring = node.keyring().unwrap();
    keyring.install(key(2)).unwrap();
    keyring.install(key(3)).unwrap();
    keyring.use_key(&key(2)).unwrap();
    keyring.remove(&key(1)).unwrap();

    node.shutdown().await;
    directory
}

#[test]
fn keyring_files_of_each_release_restore_the_keys() {
    in_real_time(async {
        let current = write().await;
        for files in Files::of_all(&current, &[KEYRING]) {
            assert_eq!(fs::read_to_string(current.file(KEYRING)).unwrap(), files.text(KEYRING));

            let copy = files.copy(&[KEYRING]);
            let node = start(&copy).await;
            assert_eq!(node.keyring().unwrap().list(), [key(2), key(3)]);
            node.shutdown().await;
        }
    });
}

#[test]
fn replaced_keys_of_each_release_stay_replaced() {
    in_real_time(async {
        let current = write().await;
        for files in Files::of_all(&current, &[REPLACED]) {
            assert_eq!(fs::read_to_string(current.file(REPLACED)).unwrap(), files.text(REPLACED));

            // The next rotation rewrites the list from what the node has read.
            let copy = files.copy(&[REPLACED]);
            fs::copy(current.file(KEYRING), copy.file(KEYRING)).unwrap();
            let node = start(&copy).await;
            node.keyring().unwrap().use_key(&key(3)).unwrap();
            let expected = format!("{}\n{}\n", key(1).id(), key(2).id());
            assert_eq!(fs::read_to_string(copy.file(REPLACED)).unwrap(), expected);
            node.shutdown().await;
        }
    });
}
