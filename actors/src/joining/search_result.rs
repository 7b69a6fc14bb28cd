//! The result of one search.
//!
//! The result keeps the outcome for each address, and classifies it as a [`Contact`]. Several functions take the
//! setting `count_refusals`, which determines whether a closed port proves that no node runs at an address. Elsewhere
//! in this file, a *refusal* means that a running node does not admit this node.

use std::net::SocketAddr;
use std::time::Instant;

use memberlist_protocol::internal::{SortedMap, SortedSet};

use crate::context::actor_messages::JoinFailure;
use crate::joining::decision::Contact;
use crate::public_types::{JoinError, Refusal};
use crate::runtime::now;

#[derive(Clone)]
pub(crate) struct SearchResult {
    pub(super) started_at: Instant,
    /// The seeds that could not be joined at any address.
    pub(super) failed_seeds: Vec<(String, JoinError)>,
    /// The addresses that the seeds have resolved to.
    pub(super) listed_addrs: SortedSet<SocketAddr>,
    /// The addresses that were tried. A name with very many addresses is only sampled.
    pub(super) outcomes: SortedMap<SocketAddr, Result<(), JoinFailure>>,
    /// Whether any seed is a host name.
    pub(super) has_host_names: bool,
    /// Whether a name may gain addresses later, which is true of all names except `localhost`.
    pub(super) may_lag: bool,
    /// The number of names that do not exist.
    pub(super) unknown_names: usize,
    /// The number of other seeds whose addresses could not be determined.
    pub(super) unresolved_seeds: usize,
    /// Whether a lookup has failed although its name may exist.
    pub(super) has_dns_failure: bool,
}

impl SearchResult {
    pub(super) fn new() -> Self {
        Self {
            started_at: now(),
            failed_seeds: Vec::new(),
            listed_addrs: SortedSet::new(),
            outcomes: SortedMap::new(),
            has_host_names: false,
            may_lag: false,
            unknown_names: 0,
            unresolved_seeds: 0,
            has_dns_failure: false,
        }
    }

    /// Returns the result of a search whose source has failed to list its seeds.
    pub(super) fn of_failed_source(source_name: String, error: JoinError) -> Self {
        Self { failed_seeds: vec![(source_name, error)], unresolved_seeds: 1, ..Self::new() }
    }

    pub(super) fn note_lookup(&mut self, host: &str, outcome: &Result<Vec<SocketAddr>, JoinFailure>) {
        let is_localhost = host.trim_end_matches('.').eq_ignore_ascii_case("localhost");
        self.has_host_names = true;
        self.may_lag |= !is_localhost;

        match outcome {
            Ok(addrs) => self.listed_addrs.extend(addrs.iter().copied()),
            Err(failure) if failure.is_absent => self.unknown_names += 1,
            Err(_) => {
                self.unresolved_seeds += 1;
                self.has_dns_failure = true;
            }
        }
    }

    /// Copies each refusal from the `previous` search, unless its seed has responded again or is no longer running.
    pub(super) fn keep_refusals(&mut self, previous: &Self, count_refusals: bool) {
        for (addr, refusal) in previous.refusals() {
            let contact = self.contact_at(addr, count_refusals);
            let has_responded = contact.is_some_and(is_running_node);
            if !has_responded && self.may_be_running(addr, count_refusals) {
                let failure = JoinFailure::from(refusal.clone());
                self.outcomes.insert(addr, Err(failure));
            }
        }
    }

    /// Returns whether a seed may be running at `addr`.
    pub(super) fn may_be_running(&self, addr: SocketAddr, count_refusals: bool) -> bool {
        match self.contact_at(addr, count_refusals) {
            Some(contact) => contact != Contact::Gone,
            // The address was not tried, but it may be a seed that a lookup has missed or the sample has left out.
            None => self.may_lack_addrs() || self.listed_addrs.contains(&addr),
        }
    }

    /// Returns whether no seed can be running, apart from this node.
    pub(super) fn are_others_gone(&self, count_refusals: bool) -> bool {
        let has_tried_all = !self.may_lack_addrs() && self.outcomes.len() >= self.listed_addrs.len();
        let contacts = self.contacts(count_refusals);
        has_tried_all && contacts.iter().all(|(_, contact)| matches!(contact, Contact::Own | Contact::Gone))
    }

    /// Returns whether the seeds may have addresses that the lookups have not revealed.
    fn may_lack_addrs(&self) -> bool {
        // If no name exists at all, DNS is more likely to be broken than all replicas to be gone.
        let are_all_names_unknown = self.unknown_names > 0 && self.listed_addrs.is_empty();
        self.unresolved_seeds > 0 || are_all_names_unknown
    }

    /// Returns the errors of the addresses that [count as seeds](Self::contacts).
    pub(super) fn failed_addrs(
        &self,
        count_refusals: bool,
    ) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        let seeds: SortedMap<_, _> = self.contacts(count_refusals).into_iter().collect();
        self.errors().filter(move |(addr, _)| seeds.contains_key(addr))
    }

    /// Returns the contact with each address that counts as a seed. All tried addresses count, except those of an
    /// unused IP version.
    pub(super) fn contacts(&self, count_refusals: bool) -> Vec<(SocketAddr, Contact)> {
        let mut contacts: Vec<_> =
            self.outcomes.iter().map(|(addr, outcome)| (*addr, classify(outcome, count_refusals))).collect();

        // A name may list each host with both IP versions, although the nodes listen on only one. An IP version
        // therefore counts only if a running node uses it.
        let running_nodes = contacts.iter().filter(|(_, contact)| is_running_node(*contact));
        let used_ip_versions: SortedSet<_> = running_nodes.map(|(addr, _)| addr.is_ipv4()).collect();
        if self.has_host_names && !used_ip_versions.is_empty() {
            contacts.retain(|(addr, _)| used_ip_versions.contains(&addr.is_ipv4()));
        }
        contacts
    }

    /// Returns `None` if `addr` was not tried.
    fn contact_at(&self, addr: SocketAddr, count_refusals: bool) -> Option<Contact> {
        let outcome = self.outcomes.get(&addr)?;
        Some(classify(outcome, count_refusals))
    }

    /// Returns the errors that explain why the search has not found the cluster. Unlike `failed_seeds`, they include an
    /// earlier refusal, and the failed addresses of a name that was reached at another address.
    pub(super) fn obstacles(&self) -> Vec<(String, JoinError)> {
        let mut obstacles = self.failed_seeds.clone();
        if let Some((addr, refusal)) = self.refusals().next() {
            // A refusal is the best explanation, so the list must have one.
            let includes_refusal = obstacles.iter().any(|(_, error)| is_refusal(error));
            if !includes_refusal {
                obstacles.insert(0, (addr.to_string(), refusal.clone()));
            }
        } else if obstacles.is_empty() {
            // No seed has failed as a whole, so only the individual addresses can explain the result.
            for (addr, error) in self.errors() {
                obstacles.push((addr.to_string(), error.clone()));
            }
        }
        obstacles
    }

    /// Returns the error of each address that has failed, except for this node's own address.
    fn errors(&self) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        self.outcomes.iter().filter_map(|(addr, outcome)| match outcome {
            Err(failure) if failure.error != JoinError::Oneself => Some((*addr, &failure.error)),
            _ => None,
        })
    }

    pub(super) fn refusals(&self) -> impl Iterator<Item = (SocketAddr, &JoinError)> {
        self.errors().filter(|(_, error)| is_refusal(error))
    }
}

fn classify(outcome: &Result<(), JoinFailure>, count_refusals: bool) -> Contact {
    let Err(JoinFailure { error, is_absent: is_port_closed }) = outcome else { return Contact::Admits };
    if *is_port_closed && count_refusals {
        return Contact::Gone;
    }
    if is_refusal(error) {
        return Contact::Refuses;
    }

    match error {
        JoinError::Oneself => Contact::Own,
        // Another node has taken the address, so the node that was meant has not responded.
        JoinError::Refused(Refusal::NotMe) => Contact::Silent,
        // The remaining variants of `Refused` reject only this connection.
        JoinError::Refused(_) | JoinError::NoAnswer(_) | JoinError::Garbled(..) => Contact::HangsUp,
        _ => Contact::Silent,
    }
}

/// Returns whether `error` proves that a node runs at the seed's address, and does not admit this node. A
/// connection that is closed without a response proves nothing, because a proxy without a backend does that.
fn is_refusal(error: &JoinError) -> bool {
    match error {
        // These reject only one connection, not the node's settings or its name.
        JoinError::Refused(Refusal::NotMe | Refusal::Crowded | Refusal::Overtaken | Refusal::Stranger) => {
            false
        }
        JoinError::Refused(_) | JoinError::Tls(..) => true,
        _ => false,
    }
}

fn is_running_node(contact: Contact) -> bool {
    matches!(contact, Contact::Own | Contact::Admits | Contact::Refuses)
}
