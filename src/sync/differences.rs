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

use super::push_pull::some_records;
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

/// Returns `true` if a push/pull with `partner` should exchange only the differing records. The member table
/// must be large, and both nodes must support this kind of exchange. A small table is sent in full, because
/// that takes only one round trip.
pub fn are_exchanged(view: &View, partner: &Member, wire: Wire) -> bool {
    view.members().is_large() && [view.local(), partner].iter().all(|m| wire.has_version_3(m.versions))
}

/// Returns the summary of a member table: the members are grouped into buckets, and each bucket has a 4-byte
/// digest.
pub fn summary(members: &MemberMap) -> Bytes {
    let buckets = (members.present() / MEMBERS_PER_BUCKET).clamp(1, MAX_BUCKETS);
    digests(marks(members), buckets).into_iter().flat_map(u32::to_le_bytes).collect()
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
    let (theirs, []) = summary.as_chunks() else { return Err(WireError::Malformed) };
    let mut differing = Buckets::none_of(theirs.len())?;
    let mut marks: Vec<u64> = marks(members).collect();
    for (bucket, ours) in digests(marks.iter().copied(), theirs.len()).into_iter().enumerate() {
        differing.bits[bucket / 8] |= u8::from(ours != u32::from_le_bytes(theirs[bucket])) << (bucket % 8);
    }
    marks.retain(|mark| differing.has(name_of(*mark)));
    marks.sort_unstable();
    let head = (differing.count as u16).to_le_bytes().into_iter().chain(differing.bits);
    Ok(head.chain(marks.into_iter().flat_map(u64::to_le_bytes)).collect())
}

/// Evaluates a peer's [comparison](compare) of the two member tables. Returns the local member records that
/// differ from the peer's, and a list of the records to request from the peer. The list identifies each
/// record by the 4-byte hash of the member's name.
///
/// # Errors
/// Returns [`WireError::Malformed`] if `comparison` is invalid.
pub fn find(view: &View, comparison: &[u8], rng: &mut impl Rng) -> Result<(OwnBytes, Bytes), WireError> {
    let (differing, theirs) = Buckets::read(comparison)?;
    let (mut own, mut wanted, mut is_same) = (Vec::new(), Vec::new(), vec![false; theirs.len()]);
    let shares = view.count(MemberState::Dead).div_ceil(MAX_DEAD_REQUESTS) as u32;
    let (share, agree) = (rng.random_range(0..shares.max(1)), differing.bits.iter().all(|bits| *bits == 0));
    for (fingerprint, member) in view.members().fingerprinted().take_while(|_| !agree || shares > 0) {
        let name = hash(member.name().as_bytes());
        if member.state == MemberState::Dead && name % shares == share {
            wanted.push(name);
        }
        if !differing.has(name) {
            continue;
        }
        if member.state.is_gone() {
            own.extend(theirs.binary_search_by_key(&name, |mark| name_of(*mark)).is_ok().then_some(member));
        } else if let Ok(at) = theirs.binary_search(&mark(name, fingerprint)) {
            is_same[at] = true;
        } else {
            own.push(member);
            wanted.push(name);
        }
    }
    wanted.extend(theirs.iter().zip(is_same).filter(|(_, is_same)| !is_same).map(|(mark, _)| name_of(*mark)));
    wanted.sort_unstable();
    wanted.dedup();
    Ok((records(view, own.into_iter()), wanted.into_iter().flat_map(u32::to_le_bytes).collect()))
}

/// Returns the member records that a peer has [requested](find), regardless of each member's state.
pub fn wanted(view: &View, names: &[u8]) -> OwnBytes {
    let (names, _) = names.as_chunks();
    let is_wanted = |member: &&Arc<Member>| {
        names.binary_search_by_key(&hash(member.name().as_bytes()), |name| u32::from_le_bytes(*name)).is_ok()
    };
    records(view, view.all().take_while(|_| !names.is_empty()).filter(is_wanted))
}

fn records<'a>(view: &View, members: impl Iterator<Item = &'a Arc<Member>>) -> OwnBytes {
    some_records(view.local(), members, Wire::Native)
}

/// A set of buckets, stored as a bitmap.
struct Buckets {
    count: usize,
    bits: Vec<u8>,
}

impl Buckets {
    fn none_of(count: usize) -> Result<Self, WireError> {
        let is_allowed = (1..=MAX_BUCKETS).contains(&count);
        is_allowed.then(|| Self { count, bits: vec![0; count.div_ceil(8)] }).ok_or(WireError::Malformed)
    }

    /// Parses an encoded comparison into the set of differing buckets and the list of members in them. Each
    /// member is a name hash combined with a fingerprint.
    fn read(comparison: &[u8]) -> Result<(Self, Vec<u64>), WireError> {
        let (count, rest) = comparison.split_first_chunk().ok_or(WireError::Malformed)?;
        let mut buckets = Self::none_of(u16::from_le_bytes(*count).into())?;
        let (bits, marks) = rest.split_at_checked(buckets.bits.len()).ok_or(WireError::Malformed)?;
        buckets.bits.copy_from_slice(bits);
        let (marks, []) = marks.as_chunks() else { return Err(WireError::Malformed) };
        Ok((buckets, marks.iter().copied().map(u64::from_le_bytes).collect()))
    }

    /// Returns `true` if the set contains the bucket for this name hash.
    fn has(&self, name: u32) -> bool {
        let bucket = bucket(name, self.count);
        self.bits[bucket / 8] >> (bucket % 8) & 1 == 1
    }
}

fn bucket(name: u32, buckets: usize) -> usize {
    ((u64::from(name) * buckets as u64) >> 32) as usize
}

fn digests(marks: impl Iterator<Item = u64>, buckets: usize) -> Vec<u32> {
    let mut digests = vec![0; buckets];
    // Rehash each mark. Becoming suspect flips the same fingerprint bit for every member, so two suspects
    // would cancel out.
    marks.for_each(|mark| digests[bucket(name_of(mark), buckets)] ^= hash(&mark.to_le_bytes()));
    digests
}

fn marks(members: &MemberMap) -> impl Iterator<Item = u64> {
    let present = members.fingerprinted().filter(|(_, member)| member.state.is_present());
    present.map(|(fingerprint, member)| mark(hash(member.name().as_bytes()), fingerprint))
}

fn mark(name: u32, fingerprint: u32) -> u64 {
    u64::from(name) << 32 | u64::from(fingerprint)
}

fn name_of(mark: u64) -> u32 {
    (mark >> 32) as u32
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
    use crate::membership::{NodeId, Versions};
    use crate::wire::state::State;

    fn member(i: usize, run: u64, incarnation: u32, state: MemberState) -> Arc<Member> {
        let (addr, now) = (([127, 0, 0, 1], 1).into(), Instant::now());
        Arc::new(Member::new(NodeId::new(format!("n{i}"), run), addr, 1, now).turned(state, incarnation, now))
    }

    /// Creates a table of `n` alive members with the given hash key.
    fn table(n: usize, key: u64) -> MemberMap {
        let mut members = MemberMap::new(key);
        (0..n).for_each(|i| drop(members.put(member(i, 7, 1, MemberState::Alive))));
        members
    }

    /// Creates the view of node `n0`.
    fn view(members: MemberMap) -> View {
        View::new(1, members.get("n0").unwrap().clone(), members)
    }

    /// Returns the names in an encoded state, excluding the sender.
    fn names(own: &OwnBytes) -> BTreeSet<String> {
        let bytes = [&State::head(&own.header, 0)[..], &own.members].concat();
        let mut state = State::decode(bytes.into(), "").unwrap().unwrap();
        std::iter::from_fn(|| state.next_member()).skip(1).map(|told| told.alive.id.name().into()).collect()
    }

    /// Runs an exchange. Returns the names sent in each direction and the total size in bytes.
    fn exchange(initiator: &View, peer: &View, seed: u64) -> ([BTreeSet<String>; 2], usize) {
        let summary = summary(initiator.members());
        let comparison = compare(peer.members(), &summary).unwrap();
        let (there, list) =
            find(initiator, &comparison, &mut Xoshiro256PlusPlus::seed_from_u64(seed)).unwrap();
        let back = wanted(peer, &list);
        let bytes = [&summary, &comparison, &there.members, &list, &back.members].map(Bytes::len);
        ([names(&there), names(&back)], bytes.iter().sum())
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
        (50_000..60_000).for_each(|i| drop(b.put(member(i, 7, 1, MemberState::Left))));
        let (names, bytes) = exchange(&a, &view(b.clone()), 0);
        assert!(names.iter().all(BTreeSet::is_empty) && bytes < 4500, "{bytes}");
        (1..=10).for_each(|i| drop(b.put(member(i, 8, 2, MemberState::Alive))));
        let (names, bytes) = exchange(&a, &view(b), 0);
        assert!(names.iter().all(|names| names.len() == 10) && bytes < 10_000, "{bytes}");
    }

    #[test]
    fn many_dead_members_are_asked_for_some_at_a_time() {
        let [a, b] = [MemberState::Dead, MemberState::Left].map(|state| {
            let mut members = table(600, 1);
            (600..1600).for_each(|i| drop(members.put(member(i, 7, 1, state))));
            view(members)
        });
        let answers: Vec<_> = (0..30).map(|seed| exchange(&a, &b, seed).0[1].clone()).collect();
        assert!(answers.iter().all(|names| names.len() < 300));
        assert_eq!(answers.iter().flatten().collect::<BTreeSet<_>>().len(), 1000);
    }

    #[test]
    #[ignore = "slow without optimization; .ci/run quick runs it"]
    fn malformed_summary_or_comparison_is_rejected_or_harmless() {
        let (own, mut rng) = (view(table(100, 1)), Xoshiro256PlusPlus::seed_from_u64(1));
        for len in [0, 3, 5, 4 * MAX_BUCKETS + 4] {
            assert_eq!(compare(own.members(), &vec![0; len]), Err(WireError::Malformed), "{len}");
        }
        for bytes in [&[][..], &[1], &[0, 0], &[9, 0, 1], &[1, 0, 1, 7], &[255, 255]] {
            assert_eq!(find(&own, bytes, &mut rng), Err(WireError::Malformed), "{bytes:?}");
        }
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
    fn small_tables_and_members_of_older_versions_get_the_full_state() {
        let (large, small) = (view(table(512, 1)), view(table(511, 1)));
        let mut partner = Member::clone(large.get("n1").unwrap());
        assert!(are_exchanged(&large, &partner, Wire::Native));
        assert!(!are_exchanged(&small, &partner, Wire::Native));
        assert!(!are_exchanged(&large, &partner, Wire::HashiCorp));
        partner.versions = Versions::from_bytes([1, 2, 1, 0, 0, 0]);
        assert!(!are_exchanged(&large, &partner, Wire::Native));
    }
}
