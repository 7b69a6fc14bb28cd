//! A copy-on-write hash map of members, keyed by name. Clones are cheap and share most of their memory.
//!
//! Members are stored in pages (hash buckets), and pages are grouped into shelves. The first write after a
//! clone copies one page of about twelve members, its shelf and the list of shelves. Later writes happen in
//! place, so bulk inserts are cheap.
//!
//! - A lookup hashes the name once. The hash is keyed, so that an attacker cannot choose names that share a
//!   page.
//! - Random sampling picks a random entry in a random page, and retries if the entry is empty.
//! - Each page is a single allocation with few empty entries, because a node has many pages and most lookups
//!   miss the CPU cache.

use std::fmt;
use std::hash::Hasher;
use std::slice;
use std::sync::Arc;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use crate::membership::{Member, MemberState};

/// Maximum average number of members per page (hash bucket). Above this load, the number of pages is doubled.
/// Each entry in a page uses 16 bytes.
const MAX_LOAD: usize = 16;

/// Member count at which [`MemberMap::is_large`] becomes `true`.
const LARGE_THRESHOLD: usize = 512;

/// [`MemberMap::sample`] draws random entries only if the map has more than this many members per requested
/// member. It scans a smaller map.
const MIN_MEMBERS_PER_SAMPLE: usize = 8;

/// Number of random draws per requested member after which [`MemberMap::sample`] falls back to a scan. This
/// many draws almost always avoid the scan if at least a tenth of the members match.
const MAX_DRAWS_PER_SAMPLE: usize = 32;

/// An entry in a page (hash bucket). The entry is unused if `member` is `None`.
#[derive(Clone, Default)]
struct Entry {
    /// Hash of the member's name.
    hash: u32,
    /// Hash of the member's name, instance number and incarnation, XORed with its state.
    fingerprint: u32,
    member: Option<Arc<Member>>,
}

impl Entry {
    /// Returns the member in this entry if its name is `name`, which has the given `hash`.
    #[inline]
    fn member_named(&self, name: &str, hash: u32) -> Option<&Arc<Member>> {
        if self.hash != hash {
            return None;
        }
        self.member.as_ref().filter(|member| member.name() == name)
    }
}

type Page = Arc<[Entry]>;

/// Number of entries to add to a page (hash bucket) when it is full.
const PAGE_GROWTH: usize = 4;

/// Number of pages (hash buckets) that are grouped into one shared allocation, called a shelf. A map with
/// fewer pages has a single, shorter shelf.
const PAGES_PER_SHELF: usize = 32;

/// A map from names to member records that is cheap to clone.
#[derive(Clone)]
pub struct MemberMap {
    shelves: Arc<[Arc<[Page]>]>,
    /// The secret key for hashing names.
    key: u64,
    /// The number of entries in the longest page.
    max_page_len: usize,
    /// The number of members in each state, indexed by [`MemberState`].
    counts: [usize; 4],
    /// The XOR of all members' [`digest_part`]s, so that one XOR adds or removes a member.
    digest: u32,
}

/// Iterates over the members and their fingerprints. Two nested `flat_map`s would do the same, but each of
/// their many callers would compile them again.
struct Records<'a> {
    shelves: slice::Iter<'a, Arc<[Page]>>,
    pages: slice::Iter<'a, Page>,
    entries: slice::Iter<'a, Entry>,
}

impl<'a> Iterator for Records<'a> {
    type Item = (u32, &'a Arc<Member>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(entry) = self.entries.next() {
                if let Some(member) = &entry.member {
                    return Some((entry.fingerprint, member));
                }
            } else if let Some(page) = self.pages.next() {
                self.entries = page.iter();
            } else {
                self.pages = self.shelves.next()?.iter();
            }
        }
    }
}

impl MemberMap {
    /// Creates an empty map. `key` is the secret hash key.
    pub fn new(key: u64) -> Self {
        Self {
            shelves: Arc::new([Arc::new([Page::default()])]),
            key,
            max_page_len: 0,
            counts: [0; 4],
            digest: 0,
        }
    }

    /// Returns the number of members in any state.
    pub fn len(&self) -> usize {
        self.counts.iter().sum()
    }

    /// Returns `true` if the map has no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns `true` if the map is large. Data derived from a large map, such as the hash ring, should be
    /// updated incrementally instead of being rebuilt.
    pub fn is_large(&self) -> bool {
        self.len() >= LARGE_THRESHOLD
    }

    /// Returns the number of members in `state`.
    pub fn count(&self, state: MemberState) -> usize {
        self.counts[state as usize]
    }

    /// Returns the number of members that are alive or suspect.
    pub fn present(&self) -> usize {
        self.count(MemberState::Alive) + self.count(MemberState::Suspect)
    }

    /// Returns a hash of the names, instance numbers and incarnations of all alive and suspect members.
    ///
    /// Two maps that agree on these values have the same digest. If two maps disagree, the probability that
    /// their digests still match is 1 in 2^32.
    pub fn digest(&self) -> u32 {
        self.digest
    }

    /// Returns the member with the given name.
    pub fn get(&self, name: &str) -> Option<&Arc<Member>> {
        let hash = self.hash(name);
        self.page(hash).iter().find_map(|entry| entry.member_named(name, hash))
    }

    /// Returns a 32-bit hash of `name`, called its mark, which can be stored as a compact reference to a
    /// member. This map and its clones compute the same mark for a name. Collisions are rare but possible.
    pub fn mark(&self, name: &str) -> u32 {
        self.hash(name)
    }

    /// Returns the members whose names hash to the given [mark](Self::mark), sorted by name.
    pub fn marked(&self, mark: u32) -> SmallVec<&Arc<Member>, 1> {
        let entries = self.page(mark).iter().filter(|entry| entry.hash == mark);
        let mut members: SmallVec<&Arc<Member>, 1> =
            entries.filter_map(|entry| entry.member.as_ref()).collect();
        members.sort_unstable_by_key(|member| member.name());
        members
    }

    /// Inserts a member and returns the previous record with the same name, if any.
    pub fn put(&mut self, member: Arc<Member>) -> Option<Arc<Member>> {
        let hash = self.hash(member.name());
        let fingerprint = fingerprint(&member);
        self.counts[member.state as usize] += 1;
        self.digest ^= digest_part(member.state, fingerprint);

        let old_entry = self.store(member, hash, fingerprint);
        if let Some(old) = &old_entry.member {
            // The new record was added to the totals above, so take the replaced record out of them.
            self.counts[old.state as usize] -= 1;
            self.digest ^= digest_part(old.state, old_entry.fingerprint);
        } else if self.len() > self.page_count() * MAX_LOAD {
            self.double_page_count();
        }
        old_entry.member
    }

    /// Writes a member to the entry that has its name, or else to an unused entry. Returns the previous content
    /// of that entry. Grows the page and `max_page_len` if necessary, but leaves `counts` and `digest` to the
    /// caller.
    fn store(&mut self, member: Arc<Member>, hash: u32, fingerprint: u32) -> Entry {
        let page = self.page_mut(hash);
        let index = match position(page, hash, member.name()) {
            Some(index) => index,
            None => unused_position(page),
        };

        let entries = Arc::make_mut(page);
        let new_entry = Entry { hash, fingerprint, member: Some(member) };
        let old_entry = std::mem::replace(&mut entries[index], new_entry);

        let page_len = entries.len();
        self.max_page_len = self.max_page_len.max(page_len);
        old_entry
    }

    /// Removes and returns the member with the given name.
    pub fn remove(&mut self, name: &str) -> Option<Arc<Member>> {
        let hash = self.hash(name);
        let index = position(self.page(hash), hash, name)?;
        let entries = Arc::make_mut(self.page_mut(hash));
        let entry = std::mem::take(&mut entries[index]);
        let old = entry.member?;

        self.counts[old.state as usize] -= 1;
        self.digest ^= digest_part(old.state, entry.fingerprint);
        Some(old)
    }

    /// Iterates over all members in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.fingerprinted().map(|(_, member)| member)
    }

    /// Iterates over all members, each with a fingerprint: a hash of its name, instance number, incarnation
    /// and state.
    ///
    /// Nodes that agree on these values compute the same fingerprint. If they disagree, the probability that
    /// their fingerprints still match is 1 in 2^32.
    pub(crate) fn fingerprinted(&self) -> impl Iterator<Item = (u32, &Arc<Member>)> {
        Records { shelves: self.shelves.iter(), pages: [].iter(), entries: [].iter() }
    }

    /// Compares this map with `old`, an earlier clone of it. Returns two lists: the removed records and the
    /// added records. The comparison is fast because it skips the pages that the two maps still share.
    ///
    /// Returns `None` if there are more than `max_changes` changes, or if the map has been rehashed.
    pub(crate) fn changes_since<'a>(
        &'a self,
        old: &'a Self,
        max_changes: usize,
    ) -> Option<[Vec<&'a Arc<Member>>; 2]> {
        if self.key != old.key || self.page_count() != old.page_count() {
            return None;
        }

        let mut removed = Vec::new();
        let mut added = Vec::new();
        for (old_shelf, new_shelf) in old.shelves.iter().zip(self.shelves.iter()) {
            if Arc::ptr_eq(old_shelf, new_shelf) {
                continue;
            }
            for (old_page, new_page) in old_shelf.iter().zip(new_shelf.iter()) {
                if Arc::ptr_eq(old_page, new_page) {
                    continue;
                }
                removed.extend(difference(old_page, new_page));
                added.extend(difference(new_page, old_page));
                if removed.len() + added.len() > max_changes {
                    return None;
                }
            }
        }
        Some([removed, added])
    }

    fn pages(&self) -> impl Iterator<Item = &Page> {
        self.shelves.iter().flat_map(|shelf| shelf.iter())
    }

    /// Returns the number of pages (hash buckets). Pages are stored in groups called shelves, and the
    /// calculation assumes that all shelves have the same length.
    fn page_count(&self) -> usize {
        self.shelves.len() * self.shelves[0].len()
    }

    /// Returns up to `count` distinct members that satisfy `is_wanted`, chosen uniformly at random.
    ///
    /// Small maps are scanned. Large maps use rejection sampling, and fall back to a scan only if very few
    /// members match.
    pub fn sample<R: Rng + ?Sized>(
        &self,
        count: usize,
        rng: &mut R,
        mut is_wanted: impl FnMut(&Member) -> bool,
    ) -> Vec<Arc<Member>> {
        let mut picked: Vec<Arc<Member>> = Vec::with_capacity(count.min(self.len()));
        if count == 0 {
            return picked;
        }

        // In a large map, try random entries first.
        if self.len() > MIN_MEMBERS_PER_SAMPLE * count {
            for _ in 0..MAX_DRAWS_PER_SAMPLE * count {
                let Some(member) = self.draw(rng) else { continue };
                if is_wanted(member) && !contains_record(&picked, member) {
                    picked.push(member.clone());
                    if picked.len() == count {
                        return picked;
                    }
                }
            }
        }

        // Choose the missing members from a scan.
        let mut candidates: Vec<&Arc<Member>> =
            self.iter().filter(|member| is_wanted(member) && !contains_record(&picked, member)).collect();
        let missing = (count - picked.len()).min(candidates.len());
        let (chosen, _) = candidates.partial_shuffle(rng, missing);
        picked.extend(chosen.iter().map(|member| Arc::clone(member)));
        picked
    }

    /// Picks an entry of the hash table uniformly at random and returns its member. Returns `None` if the
    /// entry is unused.
    fn draw<R: Rng + ?Sized>(&self, rng: &mut R) -> Option<&Arc<Member>> {
        let page_index = rng.random_range(0..self.page_count());
        // Treat all pages as equally long, so that the members of short pages are not drawn more often.
        let entry_index = rng.random_range(0..self.max_page_len);
        let entry = self.page_at(page_index).get(entry_index)?;
        entry.member.as_ref()
    }

    fn hash(&self, name: &str) -> u32 {
        let mut hasher = SipHasher13::new_with_keys(self.key, 0);
        hasher.write(name.as_bytes());
        hasher.finish() as u32
    }

    /// Returns the page for names with this `hash`.
    fn page(&self, hash: u32) -> &[Entry] {
        self.page_at(page_index(hash, self.page_count()))
    }

    fn page_at(&self, index: usize) -> &[Entry] {
        &self.shelves[index / PAGES_PER_SHELF][index % PAGES_PER_SHELF]
    }

    /// Returns the page for names with this `hash`. Copies its shelf and the list of shelves if a clone of the
    /// map shares them.
    fn page_mut(&mut self, hash: u32) -> &mut Page {
        let index = page_index(hash, self.page_count());
        let shelves = Arc::make_mut(&mut self.shelves);
        let shelf = Arc::make_mut(&mut shelves[index / PAGES_PER_SHELF]);
        &mut shelf[index % PAGES_PER_SHELF]
    }

    fn double_page_count(&mut self) {
        let page_count = self.page_count() * 2;
        let mut pages: Vec<Vec<Entry>> = vec![Vec::new(); page_count];
        let entries = self.pages().flat_map(|page| page.iter());
        for entry in entries.filter(|entry| entry.member.is_some()) {
            pages[page_index(entry.hash, page_count)].push(entry.clone());
        }

        self.max_page_len = pages.iter().map(Vec::len).max().unwrap_or(0);
        let pages: Vec<Page> = pages.into_iter().map(Page::from).collect();
        self.shelves = pages.chunks(PAGES_PER_SHELF).map(Arc::from).collect();
    }
}

/// Returns `hash` modulo `page_count`, which is always a power of two.
fn page_index(hash: u32, page_count: usize) -> usize {
    hash as usize & (page_count - 1)
}

/// Returns the index of the member `name` within `page`, which is one hash bucket of the map.
fn position(page: &[Entry], hash: u32, name: &str) -> Option<usize> {
    page.iter().position(|entry| entry.member_named(name, hash).is_some())
}

/// Returns the index of an unused entry in `page`, and grows the page if it has none.
fn unused_position(page: &mut Page) -> usize {
    if let Some(index) = page.iter().position(|entry| entry.member.is_none()) {
        return index;
    }
    let old_len = page.len();
    *page = grow_page(page);
    old_len
}

fn records(page: &[Entry]) -> impl Iterator<Item = &Arc<Member>> {
    page.iter().filter_map(|entry| entry.member.as_ref())
}

/// Iterates over the records that are in `page` but not in `other_page`.
fn difference<'a>(page: &'a [Entry], other_page: &'a [Entry]) -> impl Iterator<Item = &'a Arc<Member>> {
    records(page).filter(|record| !records(other_page).any(|other| Arc::ptr_eq(record, other)))
}

#[inline]
fn contains_record(records: &[Arc<Member>], record: &Arc<Member>) -> bool {
    records.iter().any(|other| Arc::ptr_eq(other, record))
}

/// Returns a larger page (hash bucket) with the same members. The members are moved out of the old page, or
/// cloned if another map shares that page.
fn grow_page(page: &mut Page) -> Page {
    let unused = std::iter::repeat_n(Entry::default(), PAGE_GROWTH);
    match Arc::get_mut(page) {
        Some(entries) => entries.iter_mut().map(std::mem::take).chain(unused).collect(),
        None => page.iter().cloned().chain(unused).collect(),
    }
}

/// Returns the value that a member contributes to the map's digest. Changing between alive and suspect does
/// not change the value. A member that is dead or has left contributes zero.
fn digest_part(state: MemberState, fingerprint: u32) -> u32 {
    // The XOR cancels the state that `fingerprint` has mixed in.
    if state.is_gone() { 0 } else { fingerprint ^ state as u32 }
}

fn fingerprint(member: &Member) -> u32 {
    // The hash is unkeyed, because all nodes must compute the same value.
    let mut hasher = SipHasher13::new();
    hasher.write(&member.id.run().to_le_bytes());
    hasher.write(&member.incarnation.to_le_bytes());
    hasher.write(member.name().as_bytes());
    // The state is mixed in with XOR instead of being hashed, so that `digest_part` can take it out again.
    hasher.finish() as u32 ^ member.state as u32
}

impl fmt::Debug for MemberMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.iter().map(|member| format!("{} {}", member.id, member.state));
        f.debug_list().entries(entries).finish()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::Instant;

    use rand::SeedableRng;
    use rand::rngs::Xoshiro256PlusPlus;

    use super::*;
    use crate::membership::NodeId;

    pub(in crate::membership) fn member(i: usize, state: MemberState) -> Arc<Member> {
        let addr = "127.0.0.1:1".parse().unwrap();
        let member = Member::new(NodeId::new(format!("n{i}"), 7), addr, 1, Instant::now());
        Arc::new(member.with_state(state, 1, member.since))
    }

    pub(in crate::membership) fn roster(n: usize) -> MemberMap {
        let mut roster = MemberMap::new(3);
        for i in 0..n {
            assert!(roster.put(member(i, MemberState::Alive)).is_none());
        }
        roster
    }

    #[test]
    fn members_are_found_by_name_until_removed() {
        let mut roster = roster(1000);
        assert_eq!((roster.len(), roster.present(), roster.iter().count()), (1000, 1000, 1000));
        for i in 0..1000 {
            assert_eq!(roster.get(&format!("n{i}")).unwrap().name(), format!("n{i}"));
        }
        assert_eq!(roster.put(member(5, MemberState::Dead)).unwrap().state, MemberState::Alive);
        assert_eq!((roster.len(), roster.present(), roster.count(MemberState::Dead)), (1000, 999, 1));
        assert!(roster.remove("n5").is_some());
        assert!(roster.remove("n5").is_none());
        assert!(roster.get("n5").is_none());
        assert_eq!(roster.len(), 999);
    }

    #[test]
    fn an_older_copy_does_not_see_a_change() {
        let mut new = roster(100);
        let old = new.clone();
        new.put(member(5, MemberState::Dead));
        new.remove("n6");
        assert_eq!(old.get("n5").unwrap().state, MemberState::Alive);
        assert!(old.get("n6").is_some());
        assert_eq!((old.len(), new.len()), (100, 99));
    }

    #[test]
    fn changes_are_listed_only_if_they_are_few_and_the_pages_correspond() {
        let old = roster(100);
        let mut new = old.clone();
        new.remove("n5");
        new.put(member(100, MemberState::Alive));

        let changes = new.changes_since(&old, 2).unwrap();
        let names = changes.map(|members| Vec::from_iter(members.iter().map(|member| member.name())));
        assert_eq!(names, [["n5"], ["n100"]]);
        assert!(new.changes_since(&old, 1).is_none());

        let with_more_pages = roster(1000);
        assert!(with_more_pages.changes_since(&old, usize::MAX).is_none());
        assert!(MemberMap::new(4).changes_since(&MemberMap::new(3), usize::MAX).is_none());
    }

    #[test]
    fn a_change_copies_one_page_and_not_the_table() {
        let mut new = roster(5000);
        let old = new.clone();
        new.put(member(5, MemberState::Dead));
        let copied = old.pages().zip(new.pages()).filter(|(a, b)| !Arc::ptr_eq(a, b)).count();
        let shelves = old.shelves.iter().zip(new.shelves.iter()).filter(|(a, b)| !Arc::ptr_eq(a, b)).count();
        assert_eq!((copied, shelves, new.shelves.len()), (1, 1, 16));
    }

    #[test]
    fn each_member_is_drawn_equally_often() {
        let (roster, mut rng) = (roster(60), Xoshiro256PlusPlus::seed_from_u64(1));
        let mut drawn = BTreeMap::new();
        for _ in 0..20_000 {
            let sample = roster.sample(3, &mut rng, |_| true);
            assert_eq!(sample.len(), 3);
            let different: BTreeSet<_> = sample.iter().map(|member| member.name()).collect();
            assert_eq!(different.len(), 3, "a sample contains no duplicates");
            for member in sample {
                *drawn.entry(member.name().to_owned()).or_insert(0) += 1;
            }
        }
        assert_eq!(drawn.len(), 60);
        assert!(drawn.values().all(|n| (850..1150).contains(n)), "{drawn:?}");
    }

    #[test]
    fn sample_of_a_large_map_inspects_only_the_chosen_members() {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(2);
        let mut inspected = 0;
        let sample = roster(1000).sample(3, &mut rng, |_| {
            inspected += 1;
            true
        });
        assert_eq!((sample.len(), inspected), (3, 3));
    }

    #[test]
    fn sample_finds_rare_matches() {
        let (mut roster, mut rng) = (roster(1000), Xoshiro256PlusPlus::seed_from_u64(2));
        roster.put(member(77, MemberState::Suspect));
        let sample = roster.sample(3, &mut rng, |m| m.state == MemberState::Suspect);
        assert_eq!(sample.len(), 1);
        assert_eq!(sample[0].name(), "n77");
        let of_short_names_or_suspect = |m: &Member| m.state == MemberState::Suspect || m.name().len() == 2;
        assert_eq!(
            roster.sample(100, &mut rng, of_short_names_or_suspect).len(),
            11,
            "all matching members are returned"
        );
        assert!(roster.sample(0, &mut rng, |_| true).is_empty());
        assert!(MemberMap::new(0).sample(3, &mut rng, |_| true).is_empty());
    }

    #[test]
    fn digest_is_equal_where_present_members_and_incarnations_are() {
        let digest = |key, members: &[Arc<Member>]| {
            let mut roster = MemberMap::new(key);
            for member in members {
                roster.put(member.clone());
            }
            roster.remove("n9");
            roster.digest()
        };
        let [a, b, c, gone] = [0, 1, 2, 9].map(|i| member(i, MemberState::Alive));
        let whole = digest(1, &[a.clone(), b.clone(), c.clone()]);
        assert_eq!(digest(2, &[gone, c.clone(), member(0, MemberState::Dead), b.clone(), a.clone()]), whole);
        // The digest ignores suspicions, which are transient and do not reach every node. It also ignores
        // dead members, which nodes reap at different times.
        assert_eq!(digest(1, &[a.clone(), member(1, MemberState::Suspect), c.clone()]), whole);
        let dead = [member(2, MemberState::Dead), member(3, MemberState::Left)];
        let without = digest(1, &[a.clone(), b.clone()]);
        assert_eq!(digest(1, &[a.clone(), b.clone(), dead[0].clone(), dead[1].clone()]), without);
        let raised = Arc::new(c.with_state(MemberState::Alive, 2, c.since));
        assert_eq!(BTreeSet::from([whole, without, digest(1, &[a, b, raised])]).len(), 3);
    }

    #[test]
    fn ten_thousand_members_cost_at_most_64_bytes_each_beyond_their_record() {
        let roster = roster(10_000);
        // Each page also costs 16 bytes of reference counts, a 16-byte slice pointer and 16 bytes of
        // allocator overhead.
        let pages: usize = roster.pages().map(|page| size_of_val(&**page) + 16 + 16 + 16).sum();
        assert!(pages / 10_000 <= 64, "{} bytes", pages / 10_000);
    }
}
