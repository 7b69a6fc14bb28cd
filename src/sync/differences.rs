//! Incremental push/pull for large clusters. Two nodes determine which member records differ, and exchange
//! only those records.
//!
//! ```text
//! initiator → peer   summary: a digest of each bucket of members
//! peer → initiator   comparison: the buckets that differ, and the marks of their present members
//! initiator → peer   the initiator's differing records, and the name hashes of the records it wants
//! peer → initiator   the requested records
//! ```
//!
//! A *mark* consists of the hash of a member's name and the fingerprint of its record. The name hash
//! determines the bucket.
//!
//! Members that are dead or have left have no mark. Nodes that started at different times remember different
//! sets of these members, so digests that included them would never match. The record of such a member is
//! sent only if the other node considers the member alive or suspect. The initiator also requests the records
//! of some members that it considers dead, because the peer may know that they have left.
//!
//! Numbers are little-endian, and lists are sorted in ascending order. An unsorted list from a peer causes no
//! harm beyond exchanging the wrong records.

use std::hash::Hasher;
use std::sync::Arc;

use bytes::Bytes;
use rand::{Rng, RngExt};
use siphasher::sip::SipHasher13;

use super::push_pull::encode_partial_state;
use crate::membership::{Member, MemberMap, MemberState, View};
use crate::wire::state::OwnBytes;
use crate::wire::{Wire, WireError};

/// Target number of members per bucket in the summary of a member table. Once the number of buckets reaches
/// [`MAX_BUCKETS`], each bucket holds more members than this.
const MEMBERS_PER_BUCKET: usize = 32;

/// Maximum number of buckets in the summary of a member table. This limits the summary to 4 KiB.
const MAX_BUCKETS: usize = 1024;

/// Approximate maximum number of dead members whose records are requested in one exchange.
const MAX_DEAD_REQUESTS: usize = 256;

/// The hash of a member's name.
type NameHash = u32;

/// A [`NameHash`] in the upper 32 bits, and the fingerprint of the member's record in the lower 32 bits.
/// Marks that are sorted are therefore also sorted by their name hashes.
type Mark = u64;

/// Returns `true` if a push/pull should exchange only the differing records. A small table is sent in full, because
/// that takes only one round trip. Joins and reconnections always transfer the full state.
pub fn are_exchanged(view: &View, wire: Wire) -> bool {
    wire.has_partial_states() && view.members().is_large()
}

/// Returns the summary of a member table: the members are grouped into buckets, and each bucket has a 4-byte
/// digest.
pub fn summary(members: &MemberMap) -> Bytes {
    let bucket_count = (members.present() / MEMBERS_PER_BUCKET).clamp(1, MAX_BUCKETS);
    let digests = bucket_digests(marks(members), bucket_count);
    digests.into_iter().flat_map(u32::to_le_bytes).collect()
}

/// Compares the local member table with a peer's [`summary`], and returns the encoded comparison.
///
/// The comparison contains the bucket count (2 bytes) and a bitmap of the buckets that differ. These are
/// followed by the name hash and fingerprint of each alive or suspect member in those buckets (8 bytes per
/// member).
///
/// # Errors
/// Returns [`WireError::Malformed`] if `summary` is invalid.
pub fn compare(members: &MemberMap, summary: &[u8]) -> Result<Bytes, WireError> {
    let (peer_digests, []) = summary.as_chunks() else { return Err(WireError::Malformed) };
    let bucket_count = peer_digests.len();
    let mut differing = BucketSet::empty(bucket_count)?;

    let mut local_marks: Vec<Mark> = marks(members).collect();
    let local_digests = bucket_digests(local_marks.iter().copied(), bucket_count);
    for (bucket, local_digest) in local_digests.into_iter().enumerate() {
        if local_digest != u32::from_le_bytes(peer_digests[bucket]) {
            differing.insert(bucket);
        }
    }

    local_marks.retain(|mark| differing.covers(name_hash_of(*mark)));
    local_marks.sort_unstable();
    Ok(encode_comparison(differing, local_marks))
}

/// Evaluates a peer's [comparison](compare) of the two member tables. Returns the local member records that
/// differ from the peer's, and a list of the records to request from the peer. The list identifies each
/// record by the 4-byte hash of the member's name.
///
/// # Errors
/// Returns [`WireError::Malformed`] if `comparison` is invalid.
pub fn find(view: &View, comparison: &[u8], rng: &mut impl Rng) -> Result<(OwnBytes, Bytes), WireError> {
    let (differing, peer_marks) = decode_comparison(comparison)?;

    let requested_dead = DeadGroup::draw(view, rng);

    // Skip the scan of the table if there is nothing to send or to request.
    if differing.is_empty() && peer_marks.is_empty() && view.count(MemberState::Dead) == 0 {
        return Ok((encode_records(view, std::iter::empty()), Bytes::new()));
    }

    let mut to_send = Vec::new();
    let mut to_request = Vec::new();
    let mut is_peer_mark_matched = vec![false; peer_marks.len()];
    for (fingerprint, member) in view.members().fingerprinted() {
        let name_hash = hash_name(member);
        // The peer may know that a dead member has left, which no digest shows.
        if member.state == MemberState::Dead && requested_dead.contains(name_hash) {
            to_request.push(name_hash);
        }
        if !differing.covers(name_hash) {
            continue;
        }

        if member.state.is_gone() {
            // The peer has a mark for this member only if it has missed the death or leave.
            let is_present_on_peer =
                peer_marks.binary_search_by_key(&name_hash, |mark| name_hash_of(*mark)).is_ok();
            if is_present_on_peer {
                to_send.push(member);
            }
        } else if let Ok(index) = peer_marks.binary_search(&mark(name_hash, fingerprint)) {
            // Both nodes have the same record.
            is_peer_mark_matched[index] = true;
        } else {
            // Either node may have the newer record.
            to_send.push(member);
            to_request.push(name_hash);
        }
    }

    // Also request the peer's records that have no identical local record, such as unknown members.
    for (mark, is_matched) in peer_marks.iter().zip(is_peer_mark_matched) {
        if !is_matched {
            to_request.push(name_hash_of(*mark));
        }
    }
    to_request.sort_unstable();
    to_request.dedup();

    let records = encode_records(view, to_send.into_iter());
    let request = to_request.into_iter().flat_map(u32::to_le_bytes).collect();
    Ok((records, request))
}

/// The dead members whose records one exchange requests. To limit the size of the request, the dead members
/// are divided into groups by their name hashes.
struct DeadGroup {
    index: u32,
    group_count: u32,
}

impl DeadGroup {
    /// Chooses a random group of about [`MAX_DEAD_REQUESTS`] members or fewer.
    fn draw(view: &View, rng: &mut impl Rng) -> Self {
        let group_count = view.count(MemberState::Dead).div_ceil(MAX_DEAD_REQUESTS).max(1) as u32;
        Self { index: rng.random_range(0..group_count), group_count }
    }

    fn contains(&self, name_hash: NameHash) -> bool {
        name_hash % self.group_count == self.index
    }
}

/// Returns the member records that a peer has [requested](find), regardless of each member's state.
pub fn wanted(view: &View, request: &[u8]) -> OwnBytes {
    let (name_hashes, _) = request.as_chunks();
    if name_hashes.is_empty() {
        return encode_records(view, std::iter::empty());
    }

    let is_requested = |member: &&Arc<Member>| {
        let name_hash = hash_name(member);
        name_hashes.binary_search_by_key(&name_hash, |bytes| u32::from_le_bytes(*bytes)).is_ok()
    };
    encode_records(view, view.all().filter(is_requested))
}

fn encode_records<'a>(view: &View, members: impl Iterator<Item = &'a Arc<Member>>) -> OwnBytes {
    encode_partial_state(view.local(), members, Wire::Native)
}

fn encode_comparison(differing: BucketSet, marks: Vec<Mark>) -> Bytes {
    let bucket_count = (differing.bucket_count as u16).to_le_bytes();
    let mark_bytes = marks.into_iter().flat_map(u64::to_le_bytes);
    bucket_count.into_iter().chain(differing.bitmap).chain(mark_bytes).collect()
}

/// Returns the buckets that differ, and the peer's marks in those buckets.
fn decode_comparison(comparison: &[u8]) -> Result<(BucketSet, Vec<Mark>), WireError> {
    let (bucket_count, rest) = comparison.split_first_chunk().ok_or(WireError::Malformed)?;
    let bucket_count = u16::from_le_bytes(*bucket_count);

    let mut differing = BucketSet::empty(bucket_count.into())?;
    let (bitmap, rest) = rest.split_at_checked(differing.bitmap.len()).ok_or(WireError::Malformed)?;
    differing.bitmap.copy_from_slice(bitmap);

    let (marks, []) = rest.as_chunks() else { return Err(WireError::Malformed) };
    let marks = marks.iter().copied().map(u64::from_le_bytes).collect();
    Ok((differing, marks))
}

/// A subset of the buckets of a summary.
struct BucketSet {
    /// Number of buckets in the summary.
    bucket_count: usize,
    bitmap: Vec<u8>,
}

impl BucketSet {
    /// Creates an empty set. Fails if `bucket_count`, which comes from a peer, is out of range.
    fn empty(bucket_count: usize) -> Result<Self, WireError> {
        if !(1..=MAX_BUCKETS).contains(&bucket_count) {
            return Err(WireError::Malformed);
        }
        Ok(Self { bucket_count, bitmap: vec![0; bucket_count.div_ceil(8)] })
    }

    fn is_empty(&self) -> bool {
        self.bitmap.iter().all(|byte| *byte == 0)
    }

    fn insert(&mut self, bucket: usize) {
        let bit = 1 << (bucket % 8);
        self.bitmap[bucket / 8] |= bit;
    }

    /// Returns `true` if the set contains the bucket for this name hash.
    fn covers(&self, name_hash: NameHash) -> bool {
        let bucket = bucket_of(name_hash, self.bucket_count);
        let bit = 1 << (bucket % 8);
        self.bitmap[bucket / 8] & bit != 0
    }
}

/// Scales a name hash from the range `0..2^32` to the range `0..bucket_count`.
fn bucket_of(name_hash: NameHash, bucket_count: usize) -> usize {
    ((u64::from(name_hash) * bucket_count as u64) >> 32) as usize
}

fn bucket_digests(marks: impl Iterator<Item = Mark>, bucket_count: usize) -> Vec<u32> {
    let mut digests = vec![0; bucket_count];
    for mark in marks {
        let bucket = bucket_of(name_hash_of(mark), bucket_count);
        // Rehash each mark. Becoming suspect flips the same fingerprint bit for every member, so two suspects
        // would cancel out.
        digests[bucket] ^= hash(&mark.to_le_bytes());
    }
    digests
}

/// Returns the marks of the alive and suspect members.
fn marks(members: &MemberMap) -> impl Iterator<Item = Mark> {
    let present = members.fingerprinted().filter(|(_, member)| member.state.is_present());
    present.map(|(fingerprint, member)| mark(hash_name(member), fingerprint))
}

fn mark(name_hash: NameHash, fingerprint: u32) -> Mark {
    (u64::from(name_hash) << 32) | u64::from(fingerprint)
}

fn name_hash_of(mark: Mark) -> NameHash {
    (mark >> 32) as u32
}

fn hash_name(member: &Member) -> NameHash {
    hash(member.name().as_bytes())
}

/// Hashes `bytes` without a secret key, so that all nodes compute the same value.
fn hash(bytes: &[u8]) -> u32 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish() as u32
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Instant;

    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;
    use crate::membership::NodeId;
    use crate::wire::state::State;

    fn member(index: usize, run: u64, incarnation: u32, state: MemberState) -> Arc<Member> {
        let id = NodeId::new(format!("n{index}"), run);
        let now = Instant::now();
        let member = Member::new(id, ([127, 0, 0, 1], 1).into(), 1, now);
        Arc::new(member.with_state(state, incarnation, now))
    }

    /// Creates a table of `len` alive members with the given hash key.
    fn table(len: usize, key: u64) -> MemberMap {
        let mut members = MemberMap::new(key);
        for index in 0..len {
            members.put(member(index, 7, 1, MemberState::Alive));
        }
        members
    }

    /// Creates the view of node `n0`.
    fn view(members: MemberMap) -> View {
        View::new(1, members.get("n0").unwrap().clone(), members)
    }

    /// Returns the names in an encoded state, excluding the sender.
    fn names(encoded: &OwnBytes) -> BTreeSet<String> {
        let mut bytes = State::head(&encoded.header, 0);
        bytes.extend_from_slice(&encoded.members);
        let mut state = State::decode(bytes.into(), "").unwrap().unwrap();
        let records = std::iter::from_fn(|| state.next_member());
        records.skip(1).map(|record| record.alive.id.name().into()).collect()
    }

    /// Runs an exchange. Returns the names sent in each direction and the total size in bytes.
    fn exchange(initiator: &View, peer: &View, seed: u64) -> ([BTreeSet<String>; 2], usize) {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let summary = summary(initiator.members());
        let comparison = compare(peer.members(), &summary).unwrap();
        let (pushed, request) = find(initiator, &comparison, &mut rng).unwrap();
        let pulled = wanted(peer, &request);

        let sizes = [&summary, &comparison, &pushed.members, &request, &pulled.members].map(Bytes::len);
        ([names(&pushed), names(&pulled)], sizes.iter().sum())
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn only_differing_and_requested_dead_records_are_sent() {
        use MemberState::{Alive, Dead, Left, Suspect};
        for seed in 0..200 {
            let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
            let n = rng.random_range(2..700);
            let [a, b] = [1, 2].map(|key| {
                let mut members = table(n, key);
                for _ in 0..rng.random_range(0..n) >> rng.random_range(0..8) {
                    let (i, state) = (rng.random_range(1..n + 20), rng.random_range(0..5));
                    match [Alive, Suspect, Dead, Left].get(state) {
                        Some(state) => {
                            members.put(member(i, rng.random_range(7..9), rng.random_range(1..3), *state))
                        }
                        None => members.remove(&format!("n{i}")),
                    };
                }
                view(members)
            });
            let differing = |own: &View, other: &View| -> BTreeSet<String> {
                let present = |view: &View, name: &str| {
                    view.get(name)
                        .filter(|m| m.state.is_present())
                        .map(|m| (m.id.run(), m.incarnation, m.state))
                };
                let all = own.all().map(|member| member.name());
                all.filter(|name| present(own, name) != present(other, name)).map(str::to_owned).collect()
            };
            let dead = a.all().filter(|member| member.state == Dead && b.get(member.name()).is_some());
            let back = differing(&b, &a).into_iter().chain(dead.map(|member| member.name().into())).collect();
            assert_eq!(exchange(&a, &b, seed).0, [differing(&a, &b), back], "seed {seed}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn bytes_grow_with_the_differences_and_not_with_the_members() {
        let (a, mut b) = (view(table(50_000, 1)), table(50_000, 2));
        // Only one side remembers these members.
        for index in 50_000..60_000 {
            b.put(member(index, 7, 1, MemberState::Left));
        }
        let (names, bytes) = exchange(&a, &view(b.clone()), 0);
        assert!(names.iter().all(BTreeSet::is_empty) && bytes < 4500, "{bytes}");

        for index in 1..=10 {
            b.put(member(index, 8, 2, MemberState::Alive));
        }
        let (names, bytes) = exchange(&a, &view(b), 0);
        assert!(names.iter().all(|names| names.len() == 10) && bytes < 10_000, "{bytes}");
    }

    #[test]
    fn members_of_a_bucket_that_is_empty_on_the_peer_are_sent() {
        let own = view(table(2 * MEMBERS_PER_BUCKET, 1));
        let bucket = |member: &Member| bucket_of(hash_name(member), 2);
        let unknown = own.all().filter(|member| bucket(member) != bucket(own.local()));
        let unknown: BTreeSet<_> = unknown.map(|member| member.name().to_owned()).collect();
        assert!(!unknown.is_empty());

        let mut peer = table(2 * MEMBERS_PER_BUCKET, 2);
        for name in &unknown {
            peer.remove(name);
        }
        assert_eq!(exchange(&own, &view(peer), 0).0, [unknown, BTreeSet::new()]);
    }

    #[test]
    fn many_dead_members_are_asked_for_some_at_a_time() {
        let [a, b] = [MemberState::Dead, MemberState::Left].map(|state| {
            let mut members = table(600, 1);
            for index in 600..1600 {
                members.put(member(index, 7, 1, state));
            }
            view(members)
        });
        let responses: Vec<_> = (0..30).map(|seed| exchange(&a, &b, seed).0[1].clone()).collect();
        assert!(responses.iter().all(|names| names.len() < 300));
        assert_eq!(responses.iter().flatten().collect::<BTreeSet<_>>().len(), 1000);
    }

    #[test]
    fn malformed_summary_is_rejected() {
        let members = table(100, 1);
        for len in [0, 3, 5, 4 * MAX_BUCKETS + 4] {
            assert_eq!(compare(&members, &vec![0; len]), Err(WireError::Malformed), "{len}");
        }
    }

    #[test]
    fn malformed_comparison_is_rejected() {
        let own = view(table(100, 1));
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        for bytes in [&[][..], &[1], &[0, 0], &[9, 0, 1], &[1, 0, 1, 7], &[255, 255]] {
            assert_eq!(find(&own, bytes, &mut rng), Err(WireError::Malformed), "{bytes:?}");
        }
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn randomly_damaged_message_is_rejected_or_harmless() {
        let own = view(table(100, 1));
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(1);
        let whole = compare(own.members(), &[0; 40]).unwrap();
        for _ in 0..2000 {
            let mut bytes = whole[..rng.random_range(1..=whole.len())].to_vec();
            for _ in 0..3 {
                let at = rng.random_range(0..bytes.len());
                bytes[at] = rng.random();
            }
            let _ = compare(own.members(), &bytes);
            let found = find(&own, &bytes, &mut rng).into_iter().map(|(records, _)| records);
            for records in found.chain([wanted(&own, &bytes)]) {
                assert_eq!(names(&records).len() + 1, records.header.members as usize);
            }
        }
    }

    #[test]
    fn summary_and_comparison_keep_their_bytes() {
        let hex = |bytes: Bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(hex(summary(&table(2, 1))), "35df283f");
        assert_eq!(hex(compare(&table(2, 2), &[0; 4]).unwrap()), "01000197d63c3539686bb218708875eca261f0");
    }

    #[test]
    fn small_tables_and_hashicorp_members_get_the_full_state() {
        let (large, small) = (view(table(512, 1)), view(table(511, 1)));
        assert!(are_exchanged(&large, Wire::Native));
        assert!(!are_exchanged(&small, Wire::Native));
        assert!(!are_exchanged(&large, Wire::HashiCorp));
    }
}
