//! The file `<rejoin file>.peers`, which keeps [absent members](super::absent) known across a restart.
//!
//! The list has a file of its own, because released versions reject a rejoin file with unknown lines. Each line
//! holds a state, the Unix time at which the state began, the instance, the incarnation, the address and the
//! name:
//!
//! ```text
//! actix-memberlist peers 1
//! dead 1763747153 00c0ffee00c0ffee 7 10.0.0.4:7946 n4
//! alive 0 00c0ffee00c0ffef 1 10.0.0.2:7946 n2
//! end
//! ```

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, sort_by_key};
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, MemberState, NodeId, View, canonical, check_name};

use crate::joining::JoiningNode;
use crate::joining::absent;
use crate::runtime::store::RunningStore;
use crate::runtime::{logs, now};

const HEADER: &str = "actix-memberlist peers 1\n";
const FOOTER: &str = "end\n";

/// Maximum number of members in the file, which then has less than 100 KiB.
const MAX_ENTRIES: usize = 256;

/// The state of a member in the file. If the file is full, the earlier variants are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Dead,
    /// The member was alive before an earlier restart of this node, and has not been seen since.
    Missing,
    /// The member left recently, or was alive when this node left.
    Left,
    /// The time of this state is not recorded, so that a refuted suspicion causes no write.
    Alive,
}

impl State {
    const ALL: [Self; 4] = [Self::Dead, Self::Missing, Self::Left, Self::Alive];

    fn word(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Missing => "missing",
            Self::Left => "left",
            Self::Alive => "alive",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    state: State,
    /// Seconds since the Unix epoch.
    at: u64,
    id: NodeId,
    incarnation: u32,
    addr: SocketAddr,
}

pub(super) struct PeerFile {
    pub(super) store: RunningStore,
    /// The contents of the file, or `None` if the file is unusable.
    saved: RefCell<Option<Vec<Entry>>>,
    /// The listed times on both clocks. Converting a time only once keeps it from drifting.
    times: RefCell<SortedMap<Instant, u64>>,
}

impl PeerFile {
    /// Reads the file. An unusable file is logged, and replaced by the next write.
    pub(super) async fn read(store: RunningStore, name: &str, within: Duration) -> Self {
        let saved = match store.load(within).await {
            Ok(None) => Ok(Vec::new()),
            Ok(Some(bytes)) => decode(&bytes).ok_or_else(|| "the file is truncated or damaged".to_owned()),
            Err(trouble) => Err(trouble.to_string()),
        };
        if let Err(trouble) = &saved {
            let (node, file, trouble) = (logs::name(name), logs::text(store.place()), logs::text(trouble));
            tracing::warn!(
                name: crate::LogCause::PeerFile.event_name(),
                %node, %file, %trouble,
                "cannot read the peer file; members that failed before this start are forgotten"
            );
        }
        Self { store, saved: RefCell::new(saved.ok()), times: RefCell::default() }
    }

    /// Adds the dead members in the file to the table, and returns the other members as missing. `wall` is
    /// the Unix time in seconds.
    pub(super) fn restore(&self, members: &mut Members, wall: u64, now: Instant) -> Vec<Arc<Member>> {
        let mut missing = Vec::new();
        for Entry { state, at, id, incarnation, addr } in self.saved.borrow().iter().flatten() {
            // A time in the future means that the clock was set back.
            let at = if *state == State::Alive { wall } else { wall.min(*at) };
            let age = Duration::from_secs(wall - at);
            // Some platforms cannot represent an instant before the host started.
            let since = now.checked_sub(age).unwrap_or(now);
            self.times.borrow_mut().insert(since, at);
            let mut member = Member::new(id.clone(), *addr, *incarnation, since);
            if *state == State::Dead {
                members.restore_dead(&member, age, now);
            } else {
                member.state = if *state == State::Left { MemberState::Left } else { MemberState::Dead };
                missing.push(Arc::new(member));
            }
        }
        missing
    }

    /// Returns the list to write, or `None` if the file is up to date.
    pub(super) fn due(&self, node: &JoiningNode, view: &View, wall: u64) -> Option<Vec<Entry>> {
        let known = self.times.take();
        let entry = |(state, since, member): (State, Instant, Arc<Member>)| {
            let age = now().saturating_duration_since(since).as_secs();
            let at = known.get(&since).copied().unwrap_or(wall.saturating_sub(age));
            let (at, incarnation) = match state {
                State::Alive => (0, 1),
                _ => (*self.times.borrow_mut().entry(since).or_insert(at), member.incarnation),
            };
            Entry { state, at, id: member.id.clone(), incarnation, addr: member.addr }
        };
        let entries: Vec<_> = select(node, view).into_iter().map(entry).collect();
        (self.saved.borrow().as_ref() != Some(&entries)).then_some(entries)
    }

    pub(super) fn note_saved(&self, entries: Vec<Entry>) {
        self.saved.replace(Some(entries));
    }
}

/// Returns the members to save, each with its state and the start of that state.
fn select(node: &JoiningNode, view: &View) -> Vec<(State, Instant, Arc<Member>)> {
    let local = view.local();
    let mut selected = Vec::new();
    for member in absent::expected_back(node, view) {
        let state = match member.state {
            MemberState::Left => State::Left,
            _ if view.get(member.name()).is_none() => State::Missing,
            _ if view.is_on_probation(member.name()) => State::Alive,
            _ => State::Dead,
        };
        selected.push((state, member.since, member));
    }
    // In a larger cluster, the list would be incomplete and would change all the time.
    if view.alive_count() <= MAX_ENTRIES {
        // A node that has left may never return to this cluster, so it expects its peers only briefly.
        let state = if local.state.is_gone() { State::Left } else { State::Alive };
        let peers = view.alive().filter(|member| member.id != local.id);
        selected.extend(peers.map(|member| (state, local.since, member.clone())));
    }
    sort_by_key(&mut selected, |(state, since, member)| (*state, Reverse(*since), member.id.clone()));
    selected.truncate(MAX_ENTRIES);
    selected
}

pub(super) fn encode(entries: &[Entry]) -> String {
    let mut text = HEADER.to_owned();
    for Entry { state, at, id, incarnation, addr } in entries {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{} {at} {:016x} {incarnation} {addr} {}", state.word(), id.run(), id.name());
    }
    text + FOOTER
}

fn decode(bytes: &[u8]) -> Option<Vec<Entry>> {
    let lines = std::str::from_utf8(bytes).ok()?.strip_prefix(HEADER)?.strip_suffix(FOOTER)?;
    if !lines.is_empty() && !lines.ends_with('\n') {
        return None;
    }
    let entry = |line: &str| {
        let mut words = line.splitn(6, ' ');
        let state =
            words.next().and_then(|word| State::ALL.into_iter().find(|state| state.word() == word))?;
        let (at, run) = (words.next()?.parse().ok()?, u64::from_str_radix(words.next()?, 16).ok()?);
        let (incarnation, addr) = (words.next()?.parse().ok()?, canonical(words.next()?.parse().ok()?));
        let name = words.next().filter(|name| check_name(name).is_ok())?;
        Some(Entry { state, at, id: NodeId::new(name, run), incarnation, addr })
    };
    lines.split_terminator('\n').take(MAX_ENTRIES).map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_file_is_bounded_and_rejected_if_truncated() {
        let (id, addr) = (NodeId::new("back end", 0xc0), ([10, 0, 0, 4], 7946).into());
        let entries = State::ALL.map(|state| Entry { state, at: 17, id: id.clone(), incarnation: 7, addr });
        let text = encode(&entries);
        let lines = ["dead", "missing", "left", "alive"]
            .map(|state| format!("{state} 17 00000000000000c0 7 10.0.0.4:7946 back end\n"));
        assert_eq!(text, format!("actix-memberlist peers 1\n{}end\n", lines.concat()));
        assert_eq!(decode(text.as_bytes()), Some(entries.to_vec()));
        assert!((0..text.len()).all(|len| decode(&text.as_bytes()[..len]).is_none()));
        let long = encode(&vec![entries[0].clone(); 1000]);
        assert_eq!(decode(long.as_bytes()).map(|all| all.len()), Some(MAX_ENTRIES));
    }
}
