//! Fuzzes the parsers for user input and files: settings, addresses, keys and snapshots.

#![no_main]

use std::{
    fmt::{Debug, Display},
    str::FromStr,
};

use libfuzzer_sys::fuzz_target;
use memberlist_protocol::config::address::{BindAddr, Seed};
use memberlist_protocol::config::{Config, Network, Size, Span};
use memberlist_protocol::keyring::{Key, Keys};
use memberlist_protocol::snapshot::Snapshot;

/// Checks that a parsed value round-trips through `Display` and `FromStr`.
fn is_read_back<T: FromStr + Display + PartialEq + Debug>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string().parse().ok(), Some(value));
    }
}

fuzz_target!(|bytes: &[u8]| {
    if let Ok(keys) = Keys::decode(bytes) {
        assert_eq!(Keys::decode(keys.encode().as_bytes()), Ok(keys));
    }
    if let Ok((snapshot, labels)) = Snapshot::decode_relabelled(bytes) {
        assert_eq!(snapshot.encode_relabelled(labels.as_ref()), bytes);
    }
    if let Ok(config) = serde_json::from_slice::<Config>(bytes) {
        let written = serde_json::to_vec(&config).unwrap();
        assert_eq!(serde_json::from_slice::<Config>(&written).unwrap(), config);
        let _ = config.validate();
    }
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    is_read_back::<Span>(text);
    is_read_back::<Size>(text);
    is_read_back::<Network>(text);
    is_read_back::<BindAddr>(text);
    is_read_back::<Seed>(text);
    let _ = Seed::list(text);
    if let Ok(key) = text.parse::<Key>() {
        assert_eq!(Key::from_bytes(key.as_bytes()), Ok(key));
    }
});
