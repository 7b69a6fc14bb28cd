//! The file `<rejoin file>.dead`, which keeps dead members visible across a restart.
//!
//! The list has a file of its own, because released versions reject a rejoin file with unknown lines. Each line
//! holds the Unix time of the death, the instance, the incarnation, the address and the name:
//!
//! ```text
//! actix-memberlist dead 1
//! 1763747153 00c0ffee00c0ffee 7 10.0.0.4:7946 n4
//! end
//! ```

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use memberlist_protocol::membership::table::Members;
use memberlist_protocol::membership::{Member, MemberState, NodeId, View, canonical, check_name};

use crate::runtime::store::RunningStore;
use crate::runtime::{logs, now};

const HEADER: &str = "actix-memberlist dead 1\n";
const FOOTER: &str = "end\n";

/// Maximum number of members in the file, which then has less than 100 KiB. The latest deaths are kept.
const MAX_DEAD: usize = 256;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Death {
    /// Seconds since the Unix epoch.
    at: u64,
    id: NodeId,
    incarnation: u32,
    addr: SocketAddr,
}

pub(super) struct DeadFile {
    pub(super) store: RunningStore,
    /// The contents of the file, or `None` if the file is unusable.
    saved: RefCell<Option<Vec<Death>>>,
    /// The time of each listed death on both clocks. Converting a time only once keeps it from drifting.
    times: RefCell<BTreeMap<NodeId, (Instant, u64)>>,
}

impl DeadFile {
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
                name: crate::LogCause::DeadMembersFile.event_name(),
                %node, %file, %trouble,
                "cannot read the list of dead members; starting without it"
            );
        }
        Self { store, saved: RefCell::new(saved.ok()), times: RefCell::default() }
    }

    /// Adds the members in the file to the table. `wall` is the Unix time in seconds.
    pub(super) fn restore(&self, members: &mut Members, wall: u64, now: Instant) {
        for Death { at, id, incarnation, addr } in self.saved.borrow().iter().flatten() {
            // A death in the future means that the clock was set back.
            let at = wall.min(*at);
            let member = Member::new(id.clone(), *addr, *incarnation, now);
            members.restore_dead(&member, Duration::from_secs(wall - at), now);
            if let Some(restored) = members.members().get(id.name()) {
                self.times.borrow_mut().insert(id.clone(), (restored.since, at));
            }
        }
    }

    /// Returns the list to write, or `None` if the file is up to date.
    pub(super) fn due(&self, view: &View, wall: u64) -> Option<Vec<Death>> {
        let is_dead = |m: &&Arc<Member>| m.state == MemberState::Dead && !view.is_on_probation(m.name());
        let mut dead: Vec<_> = view.all().filter(is_dead).take(view.count(MemberState::Dead)).collect();
        if !dead.is_empty() {
            let taken: BTreeSet<_> = view.alive().map(|member| member.addr).collect();
            dead.retain(|member| !taken.contains(&member.addr));
        }
        dead.sort_by_key(|member| (Reverse(member.since), &member.id));
        dead.truncate(MAX_DEAD);
        let known = self.times.take();
        let death = |member: &Arc<Member>| {
            let known = known.get(&member.id).filter(|(since, _)| *since == member.since);
            let age = now().saturating_duration_since(member.since).as_secs();
            let at = known.map_or(wall.saturating_sub(age), |(_, at)| *at);
            self.times.borrow_mut().insert(member.id.clone(), (member.since, at));
            Death { at, id: member.id.clone(), incarnation: member.incarnation, addr: member.addr }
        };
        let deaths: Vec<_> = dead.into_iter().map(death).collect();
        (self.saved.borrow().as_ref() != Some(&deaths)).then_some(deaths)
    }

    pub(super) fn note_saved(&self, deaths: Vec<Death>) {
        self.saved.replace(Some(deaths));
    }
}

pub(super) fn encode(deaths: &[Death]) -> String {
    let mut text = HEADER.to_owned();
    for Death { at, id, incarnation, addr } in deaths {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{at} {:016x} {incarnation} {addr} {}", id.run(), id.name());
    }
    text + FOOTER
}

fn decode(bytes: &[u8]) -> Option<Vec<Death>> {
    let lines = std::str::from_utf8(bytes).ok()?.strip_prefix(HEADER)?.strip_suffix(FOOTER)?;
    if !lines.is_empty() && !lines.ends_with('\n') {
        return None;
    }
    let death = |line: &str| {
        let mut words = line.splitn(5, ' ');
        let (at, run) = (words.next()?.parse().ok()?, u64::from_str_radix(words.next()?, 16).ok()?);
        let (incarnation, addr) = (words.next()?.parse().ok()?, canonical(words.next()?.parse().ok()?));
        let name = words.next().filter(|name| check_name(name).is_ok())?;
        Some(Death { at, id: NodeId::new(name, run), incarnation, addr })
    };
    lines.split_terminator('\n').take(MAX_DEAD).map(death).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_dead_members_is_bounded_and_rejected_if_truncated() {
        let addr = ([10, 0, 0, 4], 7946).into();
        let death = Death { at: 17, id: NodeId::new("back end", 0xc0), incarnation: 7, addr };
        let text = encode(std::slice::from_ref(&death));
        assert_eq!(text, "actix-memberlist dead 1\n17 00000000000000c0 7 10.0.0.4:7946 back end\nend\n");
        assert_eq!(decode(text.as_bytes()), Some(vec![death.clone()]));
        assert!((0..text.len()).all(|len| decode(&text.as_bytes()[..len]).is_none()));
        assert_eq!(decode(encode(&vec![death; 1000]).as_bytes()).map(|all| all.len()), Some(MAX_DEAD));
    }
}
