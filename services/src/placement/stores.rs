//! The registry entries that describe the stores of kept states.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::hashing::HostId;
use crate::registry::entry::{HOST, Record, Role};
use crate::registry::state::State;

/// The labels of a store's entry, and of the second entry that it has while its node is leaving. Versions up to
/// 0.1.3 ignore both.
const STORE: &str = "store";
const CLOSING_STORE: &str = "closing store";

/// The start of the label of a [`Profile`]. Versions up to 0.1.4 ignore such an entry.
const PROFILE: &str = "store profile ";

fn record(name: &Arc<str>, label: &str) -> Record {
    Record { name: name.clone(), kind: HOST.into(), label: Some(label.into()), role: Role::Hub }
}

pub(crate) fn store_record(name: &Arc<str>, is_closing: bool) -> Record {
    record(name, if is_closing { CLOSING_STORE } else { STORE })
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
        let machine = self.machine.map_or("-".to_owned(), |machine| machine.to_string());
        record(name, &format!("{PROFILE}{} {machine}", self.lifetime.as_millis()))
    }

    /// Ignores further words, so that later versions can add some.
    fn parse(label: &str) -> Option<Self> {
        let mut words = label.strip_prefix(PROFILE)?.split(' ');
        let lifetime = Duration::from_millis(words.next()?.parse().ok()?);
        Some(Self { lifetime, machine: words.next()?.parse().ok() })
    }
}

#[derive(Clone)]
pub(crate) struct ListedStore {
    pub(crate) id: HostId,
    pub(crate) is_closing: bool,
    /// `None` for a store of version 0.1.4.
    pub(crate) profile: Option<Profile>,
}

impl ListedStore {
    /// Returns the stores of `name`, sorted by their IDs.
    pub(super) fn read_all(state: &State, name: &str) -> Vec<Self> {
        let entries = || state.registry.of_name(name).filter(|entry| entry.kind() == HOST);
        let labelled = |label| entries().filter(move |entry| entry.label() == label);
        let closing: Vec<_> = labelled(CLOSING_STORE).map(|entry| &entry.node).collect();
        let profiles: BTreeMap<_, _> =
            entries().filter_map(|entry| Some((&entry.node, Profile::parse(entry.label())?))).collect();

        let stores = labelled(STORE).map(|entry| Self {
            id: HostId::new(&entry.node, entry.number),
            is_closing: closing.contains(&&entry.node),
            profile: profiles.get(&entry.node).copied(),
        });
        let mut stores: Vec<_> = stores.collect();
        stores.sort_by(|a, b| a.id.cmp(&b.id));
        stores
    }
}
