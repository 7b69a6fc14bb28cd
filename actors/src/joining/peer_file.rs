//! The file `<rejoin file>.peers`, which keeps [absent members](super::absent) known across a restart.
//!
//! The list has a file of its own, because a rejoin file with unknown lines would not survive a rollback.
//! Each line holds a state, the Unix time at which the state began, the instance, the incarnation, the
//! address and the name:
//!
//! ```text
//! actix-memberlist peers 1
//! dead 1763747153 00c0ffee00c0ffee 7 10.0.0.4:7946 n4
//! alive 0 00c0ffee00c0ffef 1 10.0.0.2:7946 n2
//! end
//! ```
//!
//! A restarted node lists the dead members in the file as dead, but waits for them to reconnect. Restarts do not
//! extend `dead_retention`. A forced leave is not remembered. If a node was down during `force-leave`, and all
//! other nodes have restarted before it returns, the member is reported as dead again, and the operator must repeat
//! the command.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::internal::{SortedMap, sort_by_key};
use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, MemberState, NodeId, View, canonical, check_name};

use crate::joining::JoiningContext;
use crate::joining::absent;
use crate::runtime::store::RunningStore;
use crate::runtime::{logs, now};

const HEADER: &str = "actix-memberlist peers 1\n";
const FOOTER: &str = "end\n";
const FIELDS_PER_LINE: usize = 6;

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
    /// The time and the incarnation are not recorded for this state.
    Alive,
}

impl State {
    const ALL: [Self; 4] = [Self::Dead, Self::Missing, Self::Left, Self::Alive];

    fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.as_str() == word)
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Missing => "missing",
            Self::Left => "left",
            Self::Alive => "alive",
        }
    }
}

/// One line of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    state: State,
    /// The time at which the state began, in seconds since the Unix epoch.
    unix_time: u64,
    id: NodeId,
    incarnation: u32,
    addr: SocketAddr,
}

pub(super) struct PeerFile {
    pub(super) store: RunningStore,
    /// The contents of the file, or `None` if the file is unusable.
    saved: RefCell<Option<Vec<Entry>>>,
    /// The Unix time of each instant in the file. Converting an instant only once keeps its Unix time from drifting.
    unix_times: RefCell<SortedMap<Instant, u64>>,
}

impl PeerFile {
    /// Reads the file. An unusable file is logged, and replaced by the next write.
    pub(super) async fn read(store: RunningStore, node_name: &str, time_limit: Duration) -> Self {
        let entries = match store.load(time_limit).await {
            Ok(None) => Ok(Vec::new()),
            Ok(Some(bytes)) => decode(&bytes).ok_or_else(|| "the file is truncated or damaged".to_owned()),
            Err(error) => Err(error.to_string()),
        };

        if let Err(error) = &entries {
            let node = logs::name(node_name);
            let file = logs::text(store.place());
            let error = logs::text(error);
            tracing::warn!(
                name: crate::runtime::logs::LogCause::PeerFile.event_name(),
                %node, %file, trouble = %error,
                "cannot read the peer file; members that failed before this start are forgotten"
            );
        }
        Self { store, saved: RefCell::new(entries.ok()), unix_times: RefCell::default() }
    }

    /// Adds the dead members in the file to the table, and returns the other members as missing. `unix_now` is
    /// the Unix time of `now`, in seconds. The members' Unix times are remembered for the next write.
    pub(super) fn restore(&self, members: &mut Members, unix_now: u64, now: Instant) -> Vec<Arc<Member>> {
        let saved = self.saved.borrow();
        let entries = saved.as_deref().unwrap_or_default();

        let mut missing = Vec::new();
        for entry in entries {
            // A member that was alive is missing from now on. A time in the future means that the clock was set back.
            let unix_time =
                if entry.state == State::Alive { unix_now } else { entry.unix_time.min(unix_now) };
            let age = Duration::from_secs(unix_now - unix_time);
            // Some platforms cannot represent an instant before the host started.
            let since = now.checked_sub(age).unwrap_or(now);
            self.unix_times.borrow_mut().insert(since, unix_time);

            let mut member = Member::new(entry.id.clone(), entry.addr, entry.incarnation, since);
            if entry.state == State::Dead {
                members.restore_dead(&member, age, now);
            } else {
                // `MemberState` has no variant for a missing member, so one that has not left has the state `Dead`.
                member.state = if entry.state == State::Left { MemberState::Left } else { MemberState::Dead };
                missing.push(Arc::new(member));
            }
        }
        missing
    }

    /// Returns the list to write, or `None` if the file is up to date. In both cases, updates `unix_times`.
    pub(super) fn prepare_entries(
        &self,
        node: &JoiningContext,
        view: &View,
        unix_now: u64,
    ) -> Option<Vec<Entry>> {
        // The map is rebuilt, so that it keeps only the instants that are still listed.
        let previous_times = self.unix_times.take();

        let mut entries = Vec::new();
        for SelectedMember { state, since, member } in select_members(node, view) {
            // Reuse an earlier conversion of the instant, because a new one could differ by a second and cause a write.
            let age = now().saturating_duration_since(since).as_secs();
            let converted_time = previous_times.get(&since).copied().unwrap_or(unix_now.saturating_sub(age));

            let id = member.id.clone();
            let addr = member.addr;
            if state == State::Alive {
                // The line of a live member has constant values, so that a refuted suspicion causes no write.
                entries.push(Entry { state, unix_time: 0, id, incarnation: 1, addr });
            } else {
                // Members with the same instant get the same time, which is kept for the next call.
                let unix_time = *self.unix_times.borrow_mut().entry(since).or_insert(converted_time);
                entries.push(Entry { state, unix_time, id, incarnation: member.incarnation, addr });
            }
        }

        let is_up_to_date = self.saved.borrow().as_ref() == Some(&entries);
        if is_up_to_date { None } else { Some(entries) }
    }

    pub(super) fn note_saved(&self, entries: Vec<Entry>) {
        self.saved.replace(Some(entries));
    }
}

/// A member that belongs in the file.
struct SelectedMember {
    state: State,
    /// The time at which `state` began.
    since: Instant,
    member: Arc<Member>,
}

/// Returns the members to save, ordered by state, and with the most recent first within each state.
fn select_members(node: &JoiningContext, view: &View) -> Vec<SelectedMember> {
    let mut selected = Vec::new();
    for member in absent::expected_back(node, view) {
        let state = state_of_absent_member(&member, view);
        selected.push(SelectedMember { state, since: member.since, member });
    }

    // Add the live peers, unless the cluster is so large that their list would be incomplete and change all the time.
    if view.alive_count() <= MAX_ENTRIES {
        // A node that has left may never return to this cluster, so it expects its peers only briefly.
        let local = view.local();
        let state = if local.state.is_gone() { State::Left } else { State::Alive };
        for peer in view.alive().filter(|member| member.id != local.id) {
            selected.push(SelectedMember { state, since: local.since, member: peer.clone() });
        }
    }

    sort_by_key(&mut selected, |entry| (entry.state, Reverse(entry.since), entry.member.id.clone()));
    selected.truncate(MAX_ENTRIES);
    selected
}

fn state_of_absent_member(member: &Member, view: &View) -> State {
    if member.state == MemberState::Left {
        State::Left
    } else if view.get(member.name()).is_none() {
        State::Missing
    } else if view.is_on_probation(member.name()) {
        // A flapping member is listed as dead for a while, although it is running.
        State::Alive
    } else {
        State::Dead
    }
}

pub(super) fn encode(entries: &[Entry]) -> String {
    let mut text = HEADER.to_owned();
    for Entry { state, unix_time, id, incarnation, addr } in entries {
        let state = state.as_str();
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{state} {unix_time} {:016x} {incarnation} {addr} {}", id.run(), id.name());
    }
    text + FOOTER
}

/// Returns `None` if the file is truncated or damaged.
fn decode(bytes: &[u8]) -> Option<Vec<Entry>> {
    let text = std::str::from_utf8(bytes).ok()?;
    let body = text.strip_prefix(HEADER)?.strip_suffix(FOOTER)?;
    if !body.is_empty() && !body.ends_with('\n') {
        return None;
    }
    body.split_terminator('\n').take(MAX_ENTRIES).map(decode_line).collect()
}

fn decode_line(line: &str) -> Option<Entry> {
    // The name comes last, and may contain spaces.
    let mut fields = line.splitn(FIELDS_PER_LINE, ' ');
    let state = State::parse(fields.next()?)?;
    let unix_time = fields.next()?.parse().ok()?;
    let instance = u64::from_str_radix(fields.next()?, 16).ok()?;
    let incarnation = fields.next()?.parse().ok()?;
    let addr = fields.next()?.parse().ok()?;
    let name = fields.next()?;
    check_name(name).ok()?;

    Some(Entry { state, unix_time, id: NodeId::new(name, instance), incarnation, addr: canonical(addr) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(state: State) -> Entry {
        let id = NodeId::new("back end", 0xc0);
        let addr = SocketAddr::from(([10, 0, 0, 4], 7946));
        Entry { state, unix_time: 17, id, incarnation: 7, addr }
    }

    #[test]
    fn peer_file_has_one_line_for_each_member() {
        let entries = State::ALL.map(entry);
        let text = encode(&entries);

        let lines = ["dead", "missing", "left", "alive"]
            .map(|state| format!("{state} 17 00000000000000c0 7 10.0.0.4:7946 back end\n"));
        assert_eq!(text, format!("actix-memberlist peers 1\n{}end\n", lines.concat()));
        assert_eq!(decode(text.as_bytes()), Some(entries.to_vec()));
    }

    #[test]
    fn peer_file_is_rejected_if_truncated() {
        let text = encode(&State::ALL.map(entry));
        assert!((0..text.len()).all(|len| decode(&text.as_bytes()[..len]).is_none()));
    }

    #[test]
    fn peer_file_is_bounded() {
        let text = encode(&vec![entry(State::Dead); 1000]);
        assert_eq!(decode(text.as_bytes()).map(|entries| entries.len()), Some(MAX_ENTRIES));
    }
}
