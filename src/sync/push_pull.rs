//! Push/pull: the exchange of full membership state with a random peer.
//!
//! This module encodes the local node's *state*, which is its list of member records. It also has the
//! `admit*` checks, which decide whether a peer's state may be merged.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use rand::Rng;

use crate::config::Config;
use crate::membership::table::Members;
use crate::membership::versions::GroupVersions;
use crate::membership::{Member, MemberState, NodeId, View, canonical};
use crate::wire::Wire;
use crate::wire::message::{Alive, Remembered};
use crate::wire::state::{OwnBytes, Refusal, State, StateHeader};

/// Estimated size of one encoded member record, in bytes. It determines the initial capacity of a buffer.
const ESTIMATED_RECORD_SIZE: usize = 48;

/// Caches the node's encoded push/pull state, and re-encodes it only after a change.
#[derive(Debug, Default)]
pub struct OwnState {
    cached: Option<EncodedState>,
}

#[derive(Debug)]
struct EncodedState {
    /// Version of the member table from which the cached state was encoded.
    version: u64,
    /// The time at which this encoding becomes stale. The encoding includes a dead or departed member that
    /// must be omitted after this time.
    until: Option<Instant>,
    /// The header and the encoded member records.
    bytes: OwnBytes,
}

impl EncodedState {
    fn is_current(&self, members: &Members, now: Instant) -> bool {
        self.version == members.version() && self.until.is_none_or(|until| now <= until)
    }
}

impl OwnState {
    /// Returns this node's encoded push/pull state, which includes all known members. For HashiCorp's wire
    /// format, use [`OwnState::at`] instead.
    pub fn get(&mut self, members: &Members, is_join: bool) -> OwnBytes {
        // `at` can omit members that died long before the given time. Pass this node's own start time, so that
        // no member is omitted.
        self.at(members, is_join, members.local().since)
    }

    /// Returns the encoded state as of `now`.
    ///
    /// HashiCorp's memberlist forgets a member some time after it dies or leaves. In HashiCorp's wire format,
    /// the state omits these forgotten members.
    pub fn at(&mut self, members: &Members, is_join: bool, now: Instant) -> OwnBytes {
        if self.cached.as_ref().is_some_and(|cached| !cached.is_current(members, now)) {
            self.forget();
        }
        let cached = self.cached.get_or_insert_with(|| encode_full_state(members, now));

        let mut state = cached.bytes.clone();
        state.header.join = is_join;
        state
    }

    /// Frees the cached push/pull state, because it may not be needed again for a long time.
    pub fn forget(&mut self) {
        self.cached = None;
    }
}

/// Returns the time after which a dead or departed `member` must be omitted from the push/pull state. Returns
/// `None` if there is no such limit.
///
/// By that time, a peer that runs HashiCorp's memberlist has forgotten the member's death. The peer would
/// treat the record as a new update. If a node had since rejoined under the same name, the peer would declare
/// that node dead.
fn included_until(member: &Member, config: &Config) -> Option<Instant> {
    let will_be_forgotten = config.wire.forgets_the_dead_early() && member.state.is_gone();
    will_be_forgotten.then(|| member.since + config.gossip_to_the_dead_time)
}

/// Encodes the local node's record, followed by the records of all other members that are included at `now`.
fn encode_full_state(members: &Members, now: Instant) -> EncodedState {
    let local = members.local();
    let config = members.config();
    let mut bytes = Vec::with_capacity(ESTIMATED_RECORD_SIZE * members.members().len());
    let mut record_count = 0;
    let mut append = |member: &Member| {
        let record = full_state_record(member, local, config.wire);
        config.wire.append_remembered(&record, &mut bytes);
        record_count += 1;
    };

    append(local);
    // The encoding becomes stale as soon as one of its members must be omitted.
    let mut earliest_expiry = None;
    for member in members.members().iter().filter(|member| member.name() != local.name()) {
        if let Some(expiry) = included_until(member, config) {
            if now > expiry {
                continue;
            }
            if earliest_expiry.is_none_or(|earliest| expiry < earliest) {
                earliest_expiry = Some(expiry);
            }
        }
        append(member);
    }

    // Free the spare capacity, because in a large cluster many concurrent exchanges each hold an encoded
    // state.
    bytes.shrink_to_fit();
    let state = OwnBytes { header: header(local, record_count), members: bytes.into() };
    EncodedState { version: members.version(), until: earliest_expiry, bytes: state }
}

/// Returns the record of `member` as it appears in the full state.
#[inline]
fn full_state_record(member: &Member, local: &Member, wire: Wire) -> Remembered {
    let mut record = record_of(member);
    if wire.checks_versions_of_the_dead() && member.state != MemberState::Alive {
        // HashiCorp's memberlist uses these versions only for its compatibility check. Send this node's
        // versions, so that a member that is not alive cannot fail that check.
        record.alive.versions = local.versions;
    }
    record
}

/// Checks that a peer's protocol versions are compatible with the local node's. [`admit_members`] checks
/// the other members.
pub fn admit(members: &Members, header: &StateHeader) -> Result<(), Refusal> {
    // In HashiCorp's wire format, the sender cannot always be identified. Its versions are then unknown.
    if header.from.is_anybody() {
        return Ok(());
    }

    let local_versions = members.local().versions;
    let is_compatible = header.versions.is_sound() && local_versions.can_talk_to(header.versions);
    if !is_compatible {
        return Err(Refusal::Version);
    }
    if members.config().wire.is_too_old(header.versions) {
        return Err(Refusal::TooOld(header.from.shared_name().clone()));
    }
    Ok(())
}

/// Checks that a join brings together no live members with incompatible versions, because they would have different
/// member lists. Any other push/pull passes. `pending` has the admitted states that are not merged yet.
///
/// As in HashiCorp's memberlist, a suspect member does not count, so a crash of the last old release blocks no join.
///
/// # Errors
/// Returns [`Refusal::Version`] if a live member in `peer` is incompatible with one in `members` or `pending`, and
/// [`Refusal::TooOld`] if such a member is too old.
pub fn admit_members<'a>(
    members: &Members,
    pending: impl IntoIterator<Item = &'a State>,
    peer: &State,
) -> Result<(), Refusal> {
    if !peer.header.join {
        return Ok(());
    }
    if let Some(name) = &peer.too_old_member {
        return Err(Refusal::TooOld(name.clone()));
    }

    let mut own_versions = GroupVersions::default();
    own_versions.add(members.local().versions);
    for member in members.members().iter() {
        // A record with the peer's name may be that of its previous release.
        if member.state == MemberState::Alive && member.name() != peer.header.from.name() {
            own_versions.add(member.versions);
        }
    }

    let mut groups = pending.into_iter().map(|state| state.live_versions).chain([own_versions]);
    if groups.all(|group| group.can_talk_to(peer.live_versions)) { Ok(()) } else { Err(Refusal::Version) }
}

/// Checks that the peer's address is within the allowed networks. The local node itself always passes.
///
/// # Errors
/// Returns [`Refusal::Address`] if the address is not allowed.
pub fn admit_address(members: &Members, peer: &Alive) -> Result<(), Refusal> {
    let is_allowed = members.config().allows(peer.addr.ip()) || peer.id == members.local().id;
    if is_allowed { Ok(()) } else { Err(Refusal::Address) }
}

/// Checks that no other node already uses the peer's name.
///
/// # Errors
/// Returns [`Refusal::NameTaken`] if the member table has a conflicting member. A conflicting member is
/// another instance that has the same name but a different address, and is alive or suspect.
pub fn admit_name(members: &Members, peer: &Alive) -> Result<(), Refusal> {
    let Some(member) = members.members().get(peer.id.name()) else { return Ok(()) };
    let is_other_instance = member.id.run() != peer.id.run();
    if is_other_instance && member.state.is_present() && member.addr != canonical(peer.addr) {
        return Err(Refusal::NameTaken);
    }
    Ok(())
}

/// Returns the member that has the local node's name in the peer's cluster. That is another instance with a different
/// address, which is alive or suspect.
pub fn rival<'a>(local: &Member, peer: &'a State) -> Option<&'a Alive> {
    for Remembered { alive, state } in peer.namesakes() {
        // The wildcard does not identify an instance, so it does not show that the record is this node's.
        let is_local_instance = alive.id.run() == local.id.run() && local.id.run() != NodeId::ANY_RUN;
        let is_namesake = alive.id.name() == local.name() && !is_local_instance;
        if is_namesake && state.is_present() && canonical(alive.addr) != local.addr {
            return Some(alive);
        }
    }
    None
}

/// Returns the sorted 4-byte fingerprints of all members in `view`. A node sends this list to a peer, and the
/// peer responds with the [members that are not in the list](rest).
pub fn known(view: &View) -> Bytes {
    let mut fingerprints: Vec<u32> =
        view.members().fingerprinted().map(|(fingerprint, _)| fingerprint).collect();
    fingerprints.sort_unstable();
    fingerprints.into_iter().flat_map(u32::to_le_bytes).collect()
}

/// Returns this node's push/pull state without the members that a peer already knows. `known` is the peer's
/// list of [member fingerprints](known).
pub fn rest(members: &Members, known: &[u8]) -> OwnBytes {
    let (chunks, _) = known.as_chunks();
    let known: Vec<u32> = chunks.iter().copied().map(u32::from_le_bytes).collect();

    // An unsorted list is harmless: the peer merely receives members that it already knows.
    let unknown_members = members
        .members()
        .fingerprinted()
        .filter(|(fingerprint, _)| known.binary_search(fingerprint).is_err())
        .map(|(_, member)| member);
    encode_partial_state(members.local(), unknown_members, members.config().wire)
}

/// Encodes a state that contains the local node's record followed by the records of `members`.
pub(super) fn encode_partial_state<'a>(
    local: &Member,
    members: impl Iterator<Item = &'a Arc<Member>>,
    wire: Wire,
) -> OwnBytes {
    let mut bytes = Vec::new();
    wire.append_remembered(&record_of(local), &mut bytes);

    let mut record_count = 1;
    for member in members.filter(|member| member.id != local.id) {
        wire.append_remembered(&record_of(member), &mut bytes);
        record_count += 1;
    }
    OwnBytes { header: header(local, record_count), members: bytes.into() }
}

fn record_of(member: &Member) -> Remembered {
    Remembered { alive: Alive::of(member), state: member.state }
}

fn header(local: &Member, record_count: u32) -> StateHeader {
    StateHeader {
        from: local.id.clone(),
        versions: local.versions,
        join: false,
        tentative: false,
        members: record_count,
        user_len: 0,
    }
}

/// Picks a random alive peer for the next push/pull.
pub fn partner<R: Rng + ?Sized>(view: &View, rng: &mut R) -> Option<Arc<Member>> {
    let local = view.local().clone();
    let is_alive_peer = |member: &Member| member.state == MemberState::Alive && member.id != local.id;
    view.members().sample(1, rng, is_alive_peer).pop()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;
    use crate::membership::{Evidence, VersionRange, Versions};
    use crate::wire::message::{Dead, Suspect};
    use crate::wire::native;

    fn table(len: usize) -> (Members, Xoshiro256PlusPlus, Instant) {
        table_of(Config::lan(), len)
    }

    /// Creates a table of `len` alive members: the local node `self`, and the peers `n1`, `n2` and so on.
    fn table_of(config: Config, len: usize) -> (Members, Xoshiro256PlusPlus, Instant) {
        let now = Instant::now();
        let member = |name: &str, host: u8| {
            let addr = ([10, 0, 0, host], 1).into();
            Member::new(NodeId::new(name, 1), addr, 1, now)
        };

        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let mut table = Members::new(Arc::new(config), member("self", 1), 0);
        for index in 1..len {
            let peer = member(&format!("n{index}"), 1 + index as u8);
            let decision = table.alive(&Alive::of(&peer), now, &mut rng).unwrap();
            table.apply(decision, now);
        }
        (table, rng, now)
    }

    /// Decodes a state as the node `n1` would.
    fn read(encoded: &OwnBytes) -> State {
        let mut bytes = State::head(&encoded.header, 0);
        bytes.extend_from_slice(&encoded.members);
        State::decode(bytes.into(), "n1").unwrap().unwrap()
    }

    #[test]
    fn the_state_is_written_once_for_each_change_of_the_table() {
        let (mut table, mut rng, now) = table(10);
        let mut own = OwnState::default();
        let first = own.get(&table, false);
        assert_eq!(own.get(&table, true).members.as_ptr(), first.members.as_ptr());
        let decision = table.update(None, Some(Bytes::from_static(b"m")), &mut rng).unwrap();
        table.apply(decision, now);
        assert_ne!(own.get(&table, false), first);
    }

    #[test]
    fn rest_leaves_out_the_members_that_the_peer_knows() {
        let (table, mut rng, now) = table(10);
        let (mut other, ..) = self::table(6);
        // The peer has a different state for one member, and knows one additional member.
        let told = other.dead(&Dead::farewell(other.members().get("n3").unwrap()), now, &mut rng).unwrap();
        other.apply(told, now);
        let more = Member::new(NodeId::new("more", 1), "10.0.0.99:1".parse().unwrap(), 1, now);
        let told = other.alive(&Alive::of(&more), now, &mut rng).unwrap();
        other.apply(told, now);
        let names = |own: &OwnBytes| {
            let mut state = read(own);
            let mut names: Vec<_> =
                std::iter::from_fn(|| state.next_member()).map(|m| m.alive.id.name().to_owned()).collect();
            assert_eq!(names.len(), own.header.members as usize);
            names.sort();
            names
        };
        let known = known(&other.view());
        assert_eq!(known.len(), 4 * 7);
        assert_eq!(names(&rest(&table, &known)), ["n3", "n6", "n7", "n8", "n9", "self"]);
        assert_eq!(names(&rest(&table, &super::known(&table.view()))), ["self"]);
        assert_eq!(names(&rest(&table, b"odd")).len(), 10);
    }

    #[test]
    fn state_contains_every_member() {
        let (table, _, _) = table(10);
        let state = read(&OwnState::default().get(&table, true));
        assert_eq!((state.header.members, state.header.from.name()), (10, "self"));
    }

    /// Decodes a state in HashiCorp's wire format into names, states and versions.
    fn hashicorp_records(encoded: &OwnBytes) -> Vec<(String, MemberState, Versions)> {
        let wire = Wire::HashiCorp;
        let bytes = [&State::head_on(wire, &encoded.header, 0)[..], &encoded.members].concat();
        let unchecked = State::begin_on(wire, bytes.into(), "10.0.0.1:1".parse().unwrap()).unwrap().unwrap();
        let mut state = unchecked.check(usize::MAX, "reader").unwrap().unwrap();
        std::iter::from_fn(|| state.next_member())
            .map(|record| (record.alive.id.name().to_owned(), record.state, record.alive.versions))
            .collect()
    }

    #[test]
    fn state_for_memberlist_leaves_out_members_that_it_has_forgotten() {
        let config = Config { wire: Wire::HashiCorp, ..Config::lan() };
        let (remembers, second) = (config.gossip_to_the_dead_time, Duration::from_secs(1));
        let (mut table, mut rng, start) = table_of(config, 4);
        let mut own = OwnState::default();
        let word = |table: &Members, name: &str, from: &str| {
            let farewell = Dead::farewell(table.members().get(name).unwrap());
            Dead { from: from.into(), evidence: Evidence::Hearsay, ..farewell }
        };
        for (after, name, from) in [(0, "n1", "self"), (10, "n2", "n2")] {
            let at = start + after * second;
            let decision = table.dead(&word(&table, name, from), at, &mut rng).unwrap();
            table.apply(decision, at);
        }
        let mut names = |now| -> Vec<String> {
            let records = hashicorp_records(&own.at(&table, false, now));
            let mut names: Vec<_> = records.into_iter().map(|(name, ..)| name).collect();
            names.sort();
            names
        };
        assert_eq!(names(start + 10 * second), ["n1", "n2", "n3", "self"]);
        assert_eq!(names(start + remembers), ["n1", "n2", "n3", "self"]);
        assert_eq!(names(start + remembers + second), ["n2", "n3", "self"]);
        assert_eq!(names(start + remembers + 11 * second), ["n3", "self"]);
        assert_eq!(table.members().len(), 4, "the local table still has all members");
    }

    #[test]
    fn state_for_memberlist_has_no_versions_of_members_in_doubt() {
        let delegate_version = VersionRange { min: 0, max: 1, current: 0 };
        let (mut table, mut rng, now) =
            table_of(Config { wire: Wire::HashiCorp, delegate_version, ..Config::lan() }, 1);
        let own = table.config().versions();
        let mut local = Member::clone(table.local());
        local.versions = own;
        table = Members::new(table.config().clone(), local, 0);
        let other = Versions { delegate: VersionRange { min: 0, max: 1, current: 1 }, ..own };
        for (i, name) in ["alive", "suspect", "dead", "left"].into_iter().enumerate() {
            let mut member = Member::new(NodeId::new(name, 0), ([10, 0, 1, i as u8], 1).into(), 1, now);
            member.versions = other;
            let decision = table.alive(&Alive::of(&member), now, &mut rng).unwrap();
            table.apply(decision, now);
            let evidence = Evidence::Hearsay;
            let decision = match name {
                "suspect" => {
                    let word = Suspect { id: member.id, incarnation: 1, from: "self".into(), evidence };
                    table.suspect(&word, now, &mut rng)
                }
                "dead" => table.dead(
                    &Dead { from: "self".into(), evidence, ..Dead::farewell(&member) },
                    now,
                    &mut rng,
                ),
                "left" => table.dead(&Dead::farewell(&member), now, &mut rng),
                _ => continue,
            };
            table.apply(decision.unwrap(), now);
        }
        let mut records = hashicorp_records(&OwnState::default().at(&table, false, now));
        records.sort_by_key(|(_, state, _)| *state as u32);
        let expected = [
            ("self", MemberState::Alive, own),
            ("alive", MemberState::Alive, other),
            ("suspect", MemberState::Suspect, own),
            ("dead", MemberState::Dead, own),
            ("left", MemberState::Left, own),
        ];
        assert_eq!(records, expected.map(|(name, state, versions)| (name.to_owned(), state, versions)));
    }

    #[test]
    fn admit_checks_the_versions_in_the_header() {
        let (table, _, _) = table(2);
        let header = |versions| StateHeader { versions, ..super::header(table.local(), 3) };
        assert_eq!(admit(&table, &header(Versions::CURRENT)), Ok(()));
        let later = Versions::from_bytes([2, 3, 2, 0, 0, 0]);
        assert_eq!(admit(&table, &header(later)), Err(Refusal::Version));
        assert_eq!(admit(&table, &header(Versions::from_bytes([0; 6]))), Err(Refusal::Version));
        let application = Versions::from_bytes([1, 1, 1, 1, 2, 2]);
        assert_eq!(admit(&table, &header(application)), Err(Refusal::Version));
    }

    #[test]
    fn only_a_live_member_with_valid_versions_can_make_a_join_incompatible() {
        let (table, _, now) = table(2);
        let is_admitted = |state, versions| {
            let mut member = Member::new(NodeId::new("x", 1), ([10, 0, 1, 1], 1).into(), 1, now);
            member.versions = Versions::from_bytes(versions);
            let header = StateHeader { join: true, ..super::header(&member, 1) };
            let mut bytes = State::head(&header, 0);
            native::encode_remembered(&Remembered { alive: Alive::of(&member), state }, &mut bytes);

            let peer = State::decode(bytes.into(), "self").unwrap().unwrap();
            admit_members(&table, [], &peer).is_ok()
        };

        let incompatible = [1, 1, 1, 1, 2, 2];
        assert!(!is_admitted(MemberState::Alive, incompatible));
        assert!(is_admitted(MemberState::Dead, incompatible));
        assert!(is_admitted(MemberState::Alive, [0; 6]));
    }

    #[test]
    fn name_is_taken_only_by_a_present_member_at_another_address() {
        let (mut table, mut rng, now) = table(3);
        let held = Alive::of(table.members().get("n1").unwrap());
        assert_eq!(admit_name(&table, &held), Ok(()));
        let restarted = Alive { id: NodeId::new("n1", 2), ..held.clone() };
        assert_eq!(admit_name(&table, &restarted), Ok(()));
        let rival = Alive { addr: "10.0.0.99:1".parse().unwrap(), ..restarted };
        assert_eq!(admit_name(&table, &rival), Err(Refusal::NameTaken));
        let dead = Dead { from: "self".into(), ..Dead::farewell(table.members().get("n1").unwrap()) };
        let decision = table.dead(&dead, now, &mut rng).unwrap();
        table.apply(decision, now);
        assert_eq!(admit_name(&table, &rival), Ok(()));
    }

    #[test]
    fn peer_state_with_a_conflicting_local_name_is_refused() {
        let (table, _, now) = table(3);
        let state = read(&OwnState::default().get(&table, true));
        let me = |run, addr: &str| Member::new(NodeId::new("n1", run), addr.parse().unwrap(), 1, now);
        assert!(rival(&me(9, "10.0.0.99:1"), &state).is_some());
        assert!(rival(&me(1, "10.0.0.99:1"), &state).is_none(), "the same instance");
        assert!(rival(&me(9, "10.0.0.2:1"), &state).is_none(), "restarted at the same address");
    }

    #[test]
    fn partner_is_never_the_local_node() {
        let (table, mut rng, _) = table(1);
        assert!(partner(&table.view(), &mut rng).is_none());
    }

    #[test]
    fn allow_list_does_not_apply_to_the_local_node() {
        let (table, _, _) = table_of(Config { cidrs_allowed: Some(Vec::new()), ..Config::lan() }, 1);
        let local = Alive::of(table.local());
        assert_eq!(admit_address(&table, &local), Ok(()));

        let other = Alive { id: NodeId::new("other", 1), ..local };
        assert_eq!(admit_address(&table, &other), Err(Refusal::Address));
    }
}
