//! The result of one attempt to join the seeds of a source, for each address.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::internal::{SortedMap, SortedSet};

use crate::context::actor_messages::JoinFailure;
use crate::joining::decision::Contact;
use crate::public_types::{JoinError, Refusal};
use crate::runtime::now;

#[derive(Clone)]
pub(crate) struct SearchResult {
    pub(super) began: Instant,
    /// The seeds that could not be joined at any address.
    pub(super) failed: Vec<(String, JoinError)>,
    /// The addresses that the seeds have resolved to.
    pub(super) listed: SortedSet<SocketAddr>,
    /// The addresses that were tried. A name with very many addresses is only sampled.
    pub(super) outcomes: SortedMap<SocketAddr, Result<(), JoinFailure>>,
    /// Whether any seed is a name.
    pub(super) has_names: bool,
    /// Whether a name may gain addresses, which is true of all names except `localhost`.
    pub(super) may_lag: bool,
    /// The number of names that do not exist.
    pub(super) unknown_names: usize,
    /// The number of other seeds whose addresses could not be determined.
    pub(super) unresolved: usize,
}

impl SearchResult {
    pub(super) fn new() -> Self {
        Self {
            began: now(),
            failed: Vec::new(),
            listed: SortedSet::new(),
            outcomes: SortedMap::new(),
            has_names: false,
            may_lag: false,
            unknown_names: 0,
            unresolved: 0,
        }
    }

    pub(super) fn of_failed_source(source: String, error: JoinError) -> Self {
        Self { failed: vec![(source, error)], unresolved: 1, ..Self::new() }
    }

    pub(super) fn note_lookup(&mut self, host: &str, found: &Result<Vec<SocketAddr>, JoinFailure>) {
        self.has_names = true;
        self.may_lag |= !host.trim_end_matches('.').eq_ignore_ascii_case("localhost");
        match found {
            Ok(addrs) => self.listed.extend(addrs.iter().copied()),
            Err(failure) if failure.is_absent => self.unknown_names += 1,
            Err(_) => self.unresolved += 1,
        }
    }

    /// Takes over the refusals of the `previous` search, unless they have ended.
    pub(super) fn keep_refusals(&mut self, previous: &Self, count_refusals: bool) {
        for (addr, refusal) in previous.refusals() {
            let has_responded =
                self.outcomes.get(&addr).is_some_and(|outcome| is_node(contact(outcome, count_refusals)));
            if !has_responded && self.may_run(addr, count_refusals) {
                self.outcomes.insert(addr, Err(refusal.clone().into()));
            }
        }
    }

    /// Returns whether a seed may be running at `addr`.
    pub(super) fn may_run(&self, addr: SocketAddr, count_refusals: bool) -> bool {
        match self.outcomes.get(&addr) {
            Some(outcome) => contact(outcome, count_refusals) != Contact::Gone,
            None => self.is_list_unknown() || self.listed.contains(&addr),
        }
    }

    /// Returns whether no seed can be running, apart from this node.
    pub(super) fn are_others_gone(&self, count_refusals: bool) -> bool {
        let is_complete = !self.is_list_unknown() && self.outcomes.len() >= self.listed.len();
        let contacts = self.contacts(count_refusals);
        is_complete && contacts.iter().all(|(_, contact)| matches!(contact, Contact::Own | Contact::Gone))
    }

    fn is_list_unknown(&self) -> bool {
        // If no name exists at all, DNS is more likely to be broken than all replicas to be gone.
        self.unresolved > 0 || self.unknown_names > 0 && self.listed.is_empty()
    }

    /// Returns the errors of the addresses that count as seeds.
    pub(super) fn failed_addrs(
        &self,
        count_refusals: bool,
    ) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        let seeds: SortedMap<_, _> = self.contacts(count_refusals).into_iter().collect();
        self.errors().filter(move |(addr, _)| seeds.contains_key(addr))
    }

    /// Returns the contact with each address that counts as a seed.
    pub(super) fn contacts(&self, count_refusals: bool) -> Vec<(SocketAddr, Contact)> {
        let mut contacts: Vec<_> =
            self.outcomes.iter().map(|(addr, outcome)| (*addr, contact(outcome, count_refusals))).collect();

        // A name may list each host with both IP versions, although the nodes listen on only one.
        let used: SortedSet<_> = contacts
            .iter()
            .filter(|(_, contact)| is_node(*contact))
            .map(|(addr, _)| addr.is_ipv4())
            .collect();
        if self.has_names && !used.is_empty() {
            contacts.retain(|(addr, _)| used.contains(&addr.is_ipv4()));
        }
        contacts
    }

    /// Returns the errors that explain why the search has not found the cluster. Unlike `failed`, they include an
    /// earlier refusal, and the addresses of a name that was reached in part.
    pub(super) fn obstacles(&self) -> Vec<(String, JoinError)> {
        let mut obstacles = self.failed.clone();
        if let Some((addr, refusal)) = self.refusals().next() {
            if !obstacles.iter().any(|(_, error)| is_refusal(error)) {
                obstacles.insert(0, (addr.to_string(), refusal.clone()));
            }
        } else if obstacles.is_empty() {
            obstacles.extend(self.errors().map(|(addr, error)| (addr.to_string(), error.clone())));
        }
        obstacles
    }

    fn errors(&self) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        let errors =
            self.outcomes.iter().filter_map(|(addr, outcome)| Some((*addr, &outcome.as_ref().err()?.error)));
        errors.filter(|(_, error)| **error != JoinError::Oneself)
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        self.errors().filter(|(_, error)| is_refusal(error))
    }
}

/// Classifies the outcome of a join. `count_refusals` is the setting of that name.
fn contact(outcome: &Result<(), JoinFailure>, count_refusals: bool) -> Contact {
    let Err(JoinFailure { error, is_absent }) = outcome else { return Contact::Admits };
    match error {
        _ if *is_absent && count_refusals => Contact::Gone,
        _ if is_refusal(error) => Contact::Refuses,
        JoinError::Oneself => Contact::Own,
        JoinError::Refused(Refusal::NotMe) => Contact::Silent,
        JoinError::Refused(_) | JoinError::NoAnswer(_) | JoinError::Garbled(..) => Contact::HangsUp,
        _ => Contact::Silent,
    }
}

/// Returns whether `error` proves that a node runs at the seed's address, and does not admit this node. A
/// connection that is closed without a response proves nothing, because a proxy without a backend does that.
fn is_refusal(error: &JoinError) -> bool {
    match error {
        JoinError::Refused(Refusal::NotMe | Refusal::Crowded | Refusal::Overtaken | Refusal::Stranger) => {
            false
        }
        JoinError::Refused(_) | JoinError::Tls(..) => true,
        _ => false,
    }
}

fn is_node(contact: Contact) -> bool {
    matches!(contact, Contact::Own | Contact::Admits | Contact::Refuses)
}
