//! Decides when this node's copy of a map becomes synced. To *fill* a copy is to fetch all entries from the
//! holders.
//!
//! Flushes on other nodes do not wait for an unsynced copy, so that a broken node cannot delay or fail them.
//! A copy therefore becomes synced in three steps. It fetches all entries, asks the other holders to wait for
//! it from now on, and fetches the writes that they have made in the meantime. One more pull from each holder
//! performs the last two steps.
//!
//! If another synced holder has a lower expiry cutoff, the first step fetches that holder's entries too.
//! After the TTL was raised, it waits about ten seconds for a holder that does not report its cutoff.
//!
//! The last step waits for at most three seconds, so that an unresponsive holder cannot keep a copy unsynced.
//! Such a holder's flushes are then complete without the new holder, until its writes have gone unconfirmed
//! for five seconds.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::membership::NodeId;

use crate::maps::holders::Holder;
use crate::maps::job::Job;
use crate::maps::map_core::MapCore;
use crate::maps::wire::Profile;
use crate::public_types::{MissingReason, SyncState};
use crate::runtime::{LogLine, after, log, logs, now};

/// How long a filled copy waits for its last pulls. An unresponsive holder must not keep the copy unsynced.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long pulls from a holder must fail before its unknown expiry cutoff is disregarded.
const CUTOFF_TIMEOUT: Duration = Duration::from_secs(10);

/// The progress of fetching a map's entries from its other holders.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Incomplete,
    /// The copy has a synced holder's writes from this time onwards. The time is an expiry cutoff.
    Since(u64),
    /// The copy has all entries, and describes itself to peers as synced. The application sees it as synced only once
    /// the peers have been notified, or [`NOTICE_TIMEOUT`] has passed.
    Complete,
}

pub(crate) struct Fill {
    map: Rc<MapCore>,
    progress: Cell<Progress>,
    /// Searches for a synced copy, until this node's copy is synced too.
    pub(crate) search_job: RefCell<Job>,
    /// Whether this copy has raised its expiry cutoff to make room, and therefore adopts no lower cutoff.
    has_made_room: Cell<bool>,
}

impl Fill {
    pub(super) fn new(map: Rc<MapCore>) -> Self {
        let progress = Cell::new(Progress::Incomplete);
        Self { map, progress, search_job: RefCell::default(), has_made_room: Cell::new(false) }
    }

    /// Returns whether this copy has received the entries of any synced holder.
    pub(crate) fn has_source(&self) -> bool {
        self.progress.get() != Progress::Incomplete
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.progress.get() == Progress::Complete
    }

    /// Returns whether this copy has received all entries that it should have from synced holders.
    pub(crate) fn has_all_entries(&self) -> bool {
        match self.progress.get() {
            Progress::Incomplete => false,
            Progress::Since(cutoff) => self.is_lowest_cutoff(cutoff),
            Progress::Complete => true,
        }
    }

    /// Returns false if a synced holder may have writes from before `cutoff` that this copy would keep.
    /// Otherwise one holder with a short TTL would pass its cutoff on to all later holders.
    fn is_lowest_cutoff(&self, cutoff: u64) -> bool {
        let local_cutoff = self.map.local.update(|contents, _| contents.map.expired_before());
        if cutoff <= local_cutoff {
            return true;
        }

        let holders = self.map.holders.borrow();
        let may_have_older_writes = |holder: &Holder| match holder.expired_before {
            Some(holder_cutoff) => holder_cutoff < cutoff,
            // Only a sample of many holders is asked, so most of them never report a cutoff.
            None if holders.are_many() => false,
            None => may_still_report_cutoff(holder),
        };
        !holders.reachable().any(|(_, holder)| may_have_older_writes(holder))
    }

    /// Records and returns the expiry cutoff of a synced peer whose clock agrees with this node's clock. An unfilled
    /// copy also lowers its own cutoff to the peer's, unless it has [made room](Self::make_room).
    pub(super) fn record_peer_cutoff(&self, from: &NodeId, peer: &Profile) -> u64 {
        let cutoff = self.map.local.update(|contents, now| {
            // The peer's clock may be slightly ahead, which must not shorten the life of entries here.
            let cutoff_age = peer.clock.saturating_sub(peer.expired_before);
            let cutoff_on_local_clock = now.saturating_sub(cutoff_age);
            let cutoff = peer.expired_before.min(cutoff_on_local_clock);

            // The map's file may be from a release with a shorter TTL that was rolled back.
            if !self.is_complete() && !self.has_made_room.get() {
                contents.map.reset_expired_before(cutoff);
            }
            cutoff
        });

        if let Some(mut holder) = self.map.holder(from) {
            holder.expired_before = Some(cutoff);
        }
        cutoff
    }

    /// Records that this copy has received all writes of a synced holder from `cutoff` onwards.
    pub(super) fn record(&self, cutoff: u64) {
        match self.progress.get() {
            Progress::Incomplete => self.progress.set(Progress::Since(cutoff)),
            Progress::Since(old_cutoff) => self.progress.set(Progress::Since(old_cutoff.min(cutoff))),
            // This copy started empty, and has now met an older copy.
            Progress::Complete if self.map.local.sync_state().is_synced() => {
                if self.is_lowest_cutoff(cutoff) {
                    self.inherit_cutoff(cutoff);
                }
                self.map.local.set_sync_state(SyncState::Synced);
            }
            // `become_synced` is still notifying the peers, and sets the sync state afterwards.
            Progress::Complete => {}
        }

        // Only the search for holders completes a fill, and this pull may have had another cause.
        let mut search_job = self.search_job.borrow_mut();
        if !search_job.is_running() {
            search_job.reset_backoff();
        }
    }

    /// Raises this copy's expiry cutoff to `cutoff`. This keeps entries that have expired on all other holders from
    /// coming back after the TTL was raised.
    fn inherit_cutoff(&self, cutoff: u64) {
        self.map.local.update(|contents, _| {
            // A new revision makes the map's file store the higher cutoff.
            if cutoff > contents.map.expired_before() {
                contents.revision += 1;
            }
            self.map.local.with_eviction(contents, |contents| contents.expire(cutoff));
        });
    }

    /// Drops the entries that some holder has let expire early, after this copy had no room for a peer's entries. A
    /// filled copy leaves that to the application.
    pub(super) fn make_room(&self) {
        if self.map.local.options.expires_early && !self.is_complete() {
            self.has_made_room.set(true);
            self.inherit_cutoff(self.map.local.highest_cutoff.load(Relaxed));
        }
    }

    /// Notifies the other holders that this copy is complete, and then reports `state` to the application.
    pub(crate) async fn become_synced(&self, state: SyncState) {
        let old_fill = self.progress.replace(Progress::Complete);
        if let Progress::Since(cutoff) = old_fill {
            self.inherit_cutoff(cutoff);
        }

        // The next turn starts a pull from each holder that needs the notice.
        for holder in self.map.holders.borrow_mut().all.values_mut() {
            holder.pull_job.reset_backoff();
        }
        self.map.local.schedule();

        self.map.wait_while(after(NOTICE_TIMEOUT), || self.has_pending_sync_notices()).await;

        // The copy may have lost its sync during the wait, by refusing a holder's writes.
        if self.is_complete() {
            self.map.local.set_sync_state(state);
        }
    }

    /// Makes this copy unsynced, because it has refused the writes of the synced peer `from` through its own fault.
    pub(super) fn lose_sync(&self, from: &NodeId, reason: MissingReason) {
        let old_fill = self.progress.replace(Progress::Incomplete);
        let was_synced = old_fill == Progress::Complete;
        if !was_synced {
            return;
        }
        self.map.local.set_sync_state(SyncState::Unsynced);
        // Only a new search for holders can make the copy synced again.
        self.search_job.borrow_mut().reset_backoff();

        let name = &*self.map.local.name;
        let peer = logs::node(from);
        let line = LogLine::MapUnsynced.of(self.map.subject());
        log!(
            self.map.node.core, line, warn, name, %peer, %reason,
            "a shared value is no longer synced because it refuses a holder's writes"
        );
    }

    fn has_pending_sync_notices(&self) -> bool {
        self.map.holders.borrow().reachable().any(|(_, holder)| holder.needs_sync_notice)
    }
}

/// Returns whether it is worth waiting for a holder whose expiry cutoff is unknown.
fn may_still_report_cutoff(holder: &Holder) -> bool {
    if holder.has_other_types || !holder.is_required() {
        return false;
    }
    holder.pulls_fail_since.is_none_or(|since| now() < since + CUTOFF_TIMEOUT)
}
