//! The registry entries that describe the stores of keyed actors.
//!
//! `keyed::backups` implements the stores. Their entries have the same KIND as that of a host, and differ in their
//! labels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::hashing::HostId;
use crate::registry::entry::{HOST, Record, Role};
use crate::registry::state::State;

/// The labels of a store's entry, and of the second entry that it has while its node is leaving.
const STORE: &str = "store";
const CLOSING_STORE: &str = "closing store";

/// The start of the label of a [`Profile`].
const PROFILE_PREFIX: &str = "store profile ";

fn record(name: &Arc<str>, label: &str) -> Record {
    Record { name: name.clone(), kind: HOST.into(), label: Some(label.into()), role: Role::Hub }
}

pub(crate) fn store_record(name: &Arc<str>) -> Record {
    record(name, STORE)
}

pub(crate) fn closing_store_record(name: &Arc<str>) -> Record {
    record(name, CLOSING_STORE)
}

/// The settings of a store that its peers need.
#[derive(Clone, Copy)]
pub(crate) struct Profile {
    pub(crate) lifetime: Duration,
    /// The hash of the machine's name.
    pub(crate) machine: Option<u64>,
}

impl Profile {
    pub(crate) fn record(self, name: &Arc<str>) -> Record {
        let lifetime_millis = self.lifetime.as_millis();
        let machine = match self.machine {
            Some(machine) => machine.to_string(),
            None => "-".to_owned(),
        };
        record(name, &format!("{PROFILE_PREFIX}{lifetime_millis} {machine}"))
    }

    /// Parses the label of a profile's entry. Ignores further words, so that later versions can add some.
    fn parse(label: &str) -> Option<Self> {
        let mut words = label.strip_prefix(PROFILE_PREFIX)?.split(' ');
        let lifetime_millis = words.next()?.parse().ok()?;
        // The placeholder `-` is not a number, and so becomes `None`.
        let machine = words.next()?.parse().ok();
        Some(Self { lifetime: Duration::from_millis(lifetime_millis), machine })
    }
}

/// A store as the registry lists it.
#[derive(Clone)]
pub(crate) struct ListedStore {
    pub(crate) id: HostId,
    /// Whether the store's node is leaving.
    pub(crate) is_closing: bool,
    /// `None` if the profile's entry did not fit into the local registry.
    pub(crate) profile: Option<Profile>,
}

impl ListedStore {
    /// Returns the stores of `name`, sorted by their IDs.
    pub(super) fn read_all(state: &State, name: &str) -> Vec<Self> {
        let entries = || state.table.of_name(name).filter(|entry| entry.kind() == HOST);
        let closing_nodes: Vec<_> =
            entries().filter(|entry| entry.label() == CLOSING_STORE).map(|entry| &entry.node).collect();

        let mut profiles = BTreeMap::new();
        for entry in entries() {
            if let Some(profile) = Profile::parse(entry.label()) {
                profiles.insert(&entry.node, profile);
            }
        }

        let mut stores: Vec<_> = entries()
            .filter(|entry| entry.label() == STORE)
            .map(|entry| Self {
                id: HostId::new(&entry.node, entry.number),
                is_closing: closing_nodes.contains(&&entry.node),
                profile: profiles.get(&entry.node).copied(),
            })
            .collect();
        stores.sort_by(|left, right| left.id.cmp(&right.id));
        stores
    }
}
