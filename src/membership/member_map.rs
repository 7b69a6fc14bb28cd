//! The member map: the members of a node by name, as a value that is cheap to clone and shares most
//! of its memory with its copies.
//!
//! Members are stored in pages by the hash of their name, and pages on shelves. The first change
//! after a copy was made copies one page of some twelve members, its shelf and the list of shelves.
//! Further changes are made in place, so many members that come at once cost little each. A lookup
//! hashes the name once. A random member is a random place in a random page, drawn again if that
//! place is empty. The hash is keyed, so that strangers cannot choose names that share a page. A
//! page is one piece of memory with few free places: a node has many, and most lookups find them
//! outside the processor's cache.

use std::fmt;
use std::hash::Hasher;
use std::sync::Arc;

use rand::seq::SliceRandom;
use rand::{Rng, RngExt};
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use crate::membership::{Member, MemberState};

/// Average members per page above which the number of pages doubles. Each entry takes 16 bytes.
const CROWDED: usize = 16;

/// The number of members from which a table is large.
const LARGE: usize = 512;

/// A place in a page. A free one has no member.
#[derive(Clone, Default)]
struct Entry {
    /// The hash of the name.
    hash: u32,
    fingerprint: u32,
    member: Option<Arc<Member>>,
}

type Page = Arc<[Entry]>;

/// Places that a full page grows by.
const GROWTH: usize = 4;

/// Pages on a shelf. A table with fewer pages has a shorter one.
const SHELF: usize = 32;

/// The members by name.
#[derive(Clone)]
pub struct MemberMap {
    shelves: Arc<[Arc<[Page]>]>,
    key: u64,
    longest: usize,
    counts: [usize; 4],
    digest: u32,
}

impl MemberMap {
    /// An empty map. `key` is the secret key of the hash.
    pub fn new(key: u64) -> Self {
        Self { shelves: Arc::new([Arc::new([Page::default()])]), key, longest: 0, counts: [0; 4], digest: 0 }
    }

    /// The number of members in any state.
    pub fn len(&self) -> usize {
        self.counts.iter().sum()
    }

    /// Whether there is no member.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether there are so many members that it pays to follow changes, in place of handling all.
    pub fn is_large(&self) -> bool {
        self.len() >= LARGE
    }

    /// The number of members in `state`.
    pub fn count(&self, state: MemberState) -> usize {
        self.counts[state as usize]
    }

    /// The number of members that are alive or suspect.
    pub fn present(&self) -> usize {
        self.count(MemberState::Alive) + self.count(MemberState::Suspect)
    }

    /// A digest of the names, instances and incarnations of present members. Tables that agree on
    /// these have the same digest. Tables that do not agree have the same one once in 2^32 times.
    pub fn digest(&self) -> u32 {
        self.digest
    }

    /// The member of that name.
    pub fn get(&self, name: &str) -> Option<&Arc<Member>> {
        let hash = self.hash(name);
        let same_hash = self.page(hash).iter().filter(|entry| entry.hash == hash);
        same_hash.filter_map(|entry| entry.member.as_ref()).find(|m| m.name() == name)
    }

    /// The mark of a name in this table and its copies: 4 bytes, which few names share.
    pub fn mark(&self, name: &str) -> u32 {
        self.hash(name)
    }

    /// The members with that mark, in the order of their names.
    pub fn marked(&self, mark: u32) -> SmallVec<[&Arc<Member>; 1]> {
        let mut members: SmallVec<_> = self
            .page(mark)
            .iter()
            .filter(|entry| entry.hash == mark)
            .filter_map(|entry| entry.member.as_ref())
            .collect();
        members.sort_unstable_by_key(|member: &&Arc<Member>| member.name());
        members
    }

    /// Inserts a member, and returns the one of the same name that it replaces.
    pub fn put(&mut self, member: Arc<Member>) -> Option<Arc<Member>> {
        let hash = self.hash(member.name());
        let fingerprint = fingerprint(&member);
        self.counts[member.state as usize] += 1;
        self.digest ^= part(member.state, fingerprint);
        let page = self.page_mut(hash);
        let free = || page.iter().position(|entry| entry.member.is_none());
        let place = position(page, hash, member.name()).or_else(free).unwrap_or(page.len());
        if place == page.len() {
            *page = longer(page);
        }
        let entry = Entry { hash, fingerprint, member: Some(member) };
        let before = std::mem::replace(&mut Arc::make_mut(page)[place], entry);
        let len = page.len();
        self.longest = self.longest.max(len);
        let old = before.member;
        match &old {
            Some(old) => {
                self.counts[old.state as usize] -= 1;
                self.digest ^= part(old.state, before.fingerprint);
            }
            None if self.len() > self.page_count() * CROWDED => self.double(),
            None => {}
        }
        old
    }

    /// Removes a member.
    pub fn remove(&mut self, name: &str) -> Option<Arc<Member>> {
        let hash = self.hash(name);
        let at = position(self.page(hash), hash, name)?;
        let entry = std::mem::take(&mut Arc::make_mut(self.page_mut(hash))[at]);
        let old = entry.member?;
        self.counts[old.state as usize] -= 1;
        self.digest ^= part(old.state, entry.fingerprint);
        Some(old)
    }

    /// All members, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Member>> {
        self.fingerprinted().map(|(_, member)| member)
    }

    /// All members, each with a fingerprint of its name, instance, incarnation and state. Nodes
    /// that know the same about a member have the same fingerprint. Nodes that do not have the same
    /// one once in 2^32 times.
    pub(crate) fn fingerprinted(&self) -> impl Iterator<Item = (u32, &Arc<Member>)> {
        let entries = self.pages().flat_map(|page| page.iter());
        entries.filter_map(|entry| Some((entry.fingerprint, entry.member.as_ref()?)))
    }

    /// The records of an earlier copy that this map does not have, and those that it has besides. It looks
    /// only at pages that the two do not share. `None` if there are more than `max`, or the pages were
    /// dealt anew.
    pub(crate) fn changes_since<'a>(
        &'a self,
        old: &'a Self,
        max: usize,
    ) -> Option<[Vec<&'a Arc<Member>>; 2]> {
        if (self.key, self.page_count()) != (old.key, old.page_count()) {
            return None;
        }
        let records = |page: &'a Page| page.iter().filter_map(|entry| entry.member.as_ref());
        let only_in = |page, other| {
            records(page).filter(move |member| !records(other).any(|same| Arc::ptr_eq(member, same)))
        };
        let (mut gone, mut come) = (Vec::new(), Vec::new());
        let shelves = old.shelves.iter().zip(self.shelves.iter()).filter(|(old, new)| !Arc::ptr_eq(old, new));
        let pages = shelves.flat_map(|(old, new)| old.iter().zip(new.iter()));
        for (old, new) in pages.filter(|(old, new)| !Arc::ptr_eq(old, new)) {
            gone.extend(only_in(old, new));
            come.extend(only_in(new, old));
            if gone.len() + come.len() > max {
                return None;
            }
        }
        Some([gone, come])
    }

    fn pages(&self) -> impl Iterator<Item = &Page> {
        self.shelves.iter().flat_map(|shelf| shelf.iter())
    }

    /// The number of pages. All shelves are full, or there is only one.
    fn page_count(&self) -> usize {
        self.shelves.len() * self.shelves[0].len()
    }

    /// Up to `k` different members for which `wanted` holds, each with the same chance.
    ///
    /// Small tables are searched completely. In large ones members are drawn at random, and the
    /// table is searched only if hardly any member is wanted.
    pub fn sample<R: Rng + ?Sized>(
        &self,
        k: usize,
        rng: &mut R,
        mut wanted: impl FnMut(&Member) -> bool,
    ) -> Vec<Arc<Member>> {
        let mut picked: Vec<Arc<Member>> = Vec::with_capacity(k.min(self.len()));
        if k == 0 {
            return picked;
        }
        if self.len() > 8 * k {
            // With so many draws a table is hardly ever searched if a tenth of its members are wanted.
            for _ in 0..32 * k {
                let Some(member) = self.draw(rng) else { continue };
                if wanted(member) && !picked.iter().any(|p| Arc::ptr_eq(p, member)) {
                    picked.push(member.clone());
                    if picked.len() == k {
                        return picked;
                    }
                }
            }
        }
        let mut rest: Vec<&Arc<Member>> =
            self.iter().filter(|m| wanted(m) && !picked.iter().any(|p| Arc::ptr_eq(p, m))).collect();
        let missing = (k - picked.len()).min(rest.len());
        let (chosen, _) = rest.partial_shuffle(rng, missing);
        picked.extend(chosen.iter().map(|m| Arc::clone(m)));
        picked
    }

    /// Draws one place, at which there may be no member. Each place has the same chance.
    fn draw<R: Rng + ?Sized>(&self, rng: &mut R) -> Option<&Arc<Member>> {
        let at = rng.random_range(0..self.page_count());
        self.shelves[at / SHELF][at % SHELF].get(rng.random_range(0..self.longest))?.member.as_ref()
    }

    fn hash(&self, name: &str) -> u32 {
        let mut hasher = SipHasher13::new_with_keys(self.key, 0);
        hasher.write(name.as_bytes());
        hasher.finish() as u32
    }

    fn page(&self, hash: u32) -> &[Entry] {
        let at = hash as usize & (self.page_count() - 1);
        &self.shelves[at / SHELF][at % SHELF]
    }

    fn page_mut(&mut self, hash: u32) -> &mut Page {
        let at = hash as usize & (self.page_count() - 1);
        let shelf = &mut Arc::make_mut(&mut self.shelves)[at / SHELF];
        &mut Arc::make_mut(shelf)[at % SHELF]
    }

    fn double(&mut self) {
        let count = self.page_count() * 2;
        let mut pages: Vec<Vec<Entry>> = vec![Vec::new(); count];
        for entry in self.pages().flat_map(|page| page.iter()).filter(|entry| entry.member.is_some()) {
            pages[entry.hash as usize & (count - 1)].push(entry.clone());
        }
        self.longest = pages.iter().map(Vec::len).max().unwrap_or(0);
        let pages: Vec<_> = pages.into_iter().map(Page::from).collect();
        self.shelves = pages.chunks(SHELF).map(Arc::from).collect();
    }
}

/// The place of a member in its page.
fn position(page: &[Entry], hash: u32, name: &str) -> Option<usize> {
    page.iter()
        .position(|entry| entry.hash == hash && entry.member.as_ref().is_some_and(|m| m.name() == name))
}

/// A page with the same members and more free places. The members are moved, unless other copies
/// share the old page.
fn longer(page: &mut Page) -> Page {
    let free = std::iter::repeat_n(Entry::default(), GROWTH);
    match Arc::get_mut(page) {
        Some(entries) => entries.iter_mut().map(std::mem::take).chain(free).collect(),
        None => page.iter().cloned().chain(free).collect(),
    }
}

/// A member's part in the digest of its table, which does not distinguish suspects from members
/// that are alive.
fn part(state: MemberState, fingerprint: u32) -> u32 {
    if state.is_gone() { 0 } else { fingerprint ^ state as u32 }
}

fn fingerprint(member: &Member) -> u32 {
    // All nodes have to get the same result.
    let mut hasher = SipHasher13::new();
    hasher.write(&member.id.run().to_le_bytes());
    hasher.write(&member.incarnation.to_le_bytes());
    hasher.write(member.name().as_bytes());
    hasher.finish() as u32 ^ member.state as u32
}

impl fmt::Debug for MemberMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|m| format!("{} {}", m.id, m.state))).finish()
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
        Arc::new(member.turned(state, 1, member.since))
    }

    pub(in crate::membership) fn roster(n: usize) -> MemberMap {
        let mut roster = MemberMap::new(3);
        for i in 0..n {
            assert!(roster.put(member(i, MemberState::Alive)).is_none());
        }
        roster
    }

    #[test]
    fn each_member_is_found_by_its_name_until_it_is_taken_out() {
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
            assert_eq!(different.len(), 3, "nobody is drawn twice at once");
            for member in sample {
                *drawn.entry(member.name().to_owned()).or_insert(0) += 1;
            }
        }
        assert_eq!(drawn.len(), 60);
        assert!(drawn.values().all(|n| (850..1150).contains(n)), "{drawn:?}");
    }

    #[test]
    fn a_sample_finds_the_few_that_are_wanted() {
        let (mut roster, mut rng) = (roster(1000), Xoshiro256PlusPlus::seed_from_u64(2));
        roster.put(member(77, MemberState::Suspect));
        let sample = roster.sample(3, &mut rng, |m| m.state == MemberState::Suspect);
        assert_eq!(sample.len(), 1);
        assert_eq!(sample[0].name(), "n77");
        let of_short_names_or_suspect = |m: &Member| m.state == MemberState::Suspect || m.name().len() == 2;
        assert_eq!(roster.sample(100, &mut rng, of_short_names_or_suspect).len(), 11, "all that there are");
        assert!(roster.sample(0, &mut rng, |_| true).is_empty());
        assert!(MemberMap::new(0).sample(3, &mut rng, |_| true).is_empty());
    }

    #[test]
    fn digest_is_equal_where_present_members_and_incarnations_are() {
        let digest = |key, members: &[Arc<Member>]| {
            let mut roster = MemberMap::new(key);
            members.iter().cloned().for_each(|member| drop(roster.put(member)));
            roster.remove("n9");
            roster.digest()
        };
        let [a, b, c, gone] = [0, 1, 2, 9].map(|i| member(i, MemberState::Alive));
        let whole = digest(1, &[a.clone(), b.clone(), c.clone()]);
        assert_eq!(digest(2, &[gone, c.clone(), member(0, MemberState::Dead), b.clone(), a.clone()]), whole);
        // Suspicions come and go, and do not reach all nodes; dead members are forgotten at
        // different times.
        assert_eq!(digest(1, &[a.clone(), member(1, MemberState::Suspect), c.clone()]), whole);
        let dead = [member(2, MemberState::Dead), member(3, MemberState::Left)];
        let without = digest(1, &[a.clone(), b.clone()]);
        assert_eq!(digest(1, &[a.clone(), b.clone(), dead[0].clone(), dead[1].clone()]), without);
        let raised = Arc::new(c.turned(MemberState::Alive, 2, c.since));
        assert_eq!(BTreeSet::from([whole, without, digest(1, &[a, b, raised])]).len(), 3);
    }

    #[test]
    fn ten_thousand_members_cost_at_most_64_bytes_each_beyond_their_record() {
        let roster = roster(10_000);
        // A page has two counts in front, and the list of pages has an address and a length; 16
        // bytes go to the allocator.
        let pages: usize = roster.pages().map(|page| size_of_val(&**page) + 16 + 16 + 16).sum();
        assert!(pages / 10_000 <= 64, "{} bytes", pages / 10_000);
    }
}
