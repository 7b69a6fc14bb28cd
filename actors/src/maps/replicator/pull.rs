//! Fetches missing writes from a peer into this node's copy of a map. This operation is called a pull. It is
//! used for the initial sync, for repair and for handoff.
//!
//! A pull has these steps:
//!
//! 1. The node compares the checksum of its copy with the checksum of another holder's copy. If the checksums
//!    match, the pull is complete after one request.
//! 2. Otherwise, the node sends a digest of its copy. The digest divides the entries into at most 2,048
//!    buckets, and contains the sum of the entry hashes in each bucket.
//! 3. The other holder returns its entries from the buckets whose sums differ, in batches of 256 KiB. Entries
//!    that have expired on either side are omitted.
//!
//! A node starts a pull in these cases:
//!
//! - The node opens the map.
//! - Another holder of the map recovers from a failure.
//! - A push/pull (the periodic state exchange between two nodes) shows that another holder's copy has a
//!   different checksum.
//! - The node has had no push/pull with any holder for `push_pull_interval`. In this case, the node pulls
//!   from a random holder.
//! - Another holder asks the node to confirm that it has that holder's entries. A holder asks for this
//!   confirmation when it leaves the cluster. It also asks if its writes were rejected, or if they were
//!   evicted from its write log before delivery.
//!
//! For each map, a node receives at most three transfers of entries at a time. A transfer is aborted if it
//! delivers nothing new for 30 seconds, or if it exceeds four times the map's size limit plus 4 MiB. Failed
//! pulls are retried with backoff.

use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use memberlist_protocol::membership::NodeId;
use memberlist_protocol::sync::lww_map::eviction::Cutoffs;

use super::clocks::ClockSkew;
use super::history::History;
use super::job::Turn;
use super::legacy::{Pull, Pulled};
use super::replication::{Fill, MAX_PULLS, Replication};
use super::transfer::{PullError, Transfer};
use super::wire::{Fetch, FetchKept, Fetched, Greet, Greeting, Profile};
use super::writes::DEFAULT_TIME;
use crate::metrics::DropReason;
use crate::public_types::MissingReason;
use crate::runtime::{LogLine, after, log, logs, now};

pub(super) const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long pulls from a peer must keep failing before a warning is logged. Earlier failures are logged at
/// debug level, because the peer may simply have crashed.
const FAILURE_WARNING_DELAY: Duration = Duration::from_secs(20);

const MAX_PULL_BACKOFF: Duration = Duration::from_secs(30);

impl Replication {
    pub(super) fn plan_pulls(self: &Rc<Self>, turn: &mut Turn) {
        let (mut holders, interval) = (self.holders.borrow_mut(), self.node.core.config.push_pull_interval);
        // Pull from a random holder periodically. The regular push/pull is not enough, because it rarely
        // picks a holder if few members have the map open.
        if !interval.is_zero() && !holders.all.is_empty() && turn.has_reached(self.next_repair.get()) {
            self.next_repair.set(after(interval));
            turn.has_reached(self.next_repair.get());
            if let Some(holder) =
                holders.pick(&self.node.shared.core, |_| true).and_then(|id| holders.all.get_mut(&id))
            {
                holder.is_pull_due = true;
            }
        }
        for (id, holder) in holders.all.iter_mut().filter(|(_, holder)| holder.is_member()) {
            let is_notice_due = holder.is_notice_due() && self.is_filled();
            if (holder.is_pull_due || holder.pulls_fail_since.is_some() || is_notice_due)
                && let Some(attempt) = holder.pull.try_start(turn, MAX_PULL_BACKOFF)
            {
                holder.is_pull_due = false;
                let id = id.clone();
                self.spawn(attempt, async move |this| _ = this.pull(&id).await);
            }
        }
    }

    /// Schedules a fetch of missing writes from member `id`, which is known to have the map open.
    pub(super) fn pull_later(&self, id: &NodeId) {
        if let Some(mut holder) = self.learn(id) {
            holder.is_pull_due = true;
            self.replica.schedule();
        }
    }

    /// Fetches from member `from` every write that this node's copy lacks, and merges those writes.
    pub(super) async fn pull(&self, from: &NodeId) -> Result<(), PullError> {
        let is_legacy =
            self.node.core.present(from).is_some_and(|member| !self.node.shared.both_have_version_4(&member));
        let opening = || self.holder(from).map(|holder| holder.opening());
        let opening_before = opening();
        let result = if is_legacy { self.pull_legacy(from).await } else { self.greet_and_fetch(from).await };
        match &result {
            Ok(()) => {
                if let Some(mut holder) = self.holder(from) {
                    holder.pulls_fail_since = None;
                    holder.pull.reset_backoff();
                }
            }
            // Version 0.1.2 never closes a map, but gives this response during its initial sync.
            Err(PullError::NotOpen) if is_legacy => {}
            // The member has opened the map and introduced itself after it sent this response.
            Err(PullError::NotOpen) if opening() != opening_before => {}
            Err(PullError::NotOpen) => self.forget(from),
            Err(error) => self.report_failed_pull(from, error),
        }
        self.replica.schedule();
        result
    }

    async fn greet_and_fetch(&self, from: &NodeId) -> Result<(), PullError> {
        let (own, greeting) = self.exchange_greetings(from).await?;
        let skew = self.compare_clocks(from, &greeting.profile, own.clock);
        let result = self.fetch_differences(from, &own, &greeting, skew).await;
        if let Err(PullError::Refused(MissingReason::Full)) = result {
            self.make_room();
        }
        if own.is_synced
            && let Err(PullError::Refused(reason)) = result
        {
            if greeting.profile.is_synced {
                self.lose_sync_if_at_fault(from, skew, reason).await;
            }
            // A flush on the peer may be waiting for this pull, and must not fail because of the refusal.
            if !self.is_filled() {
                self.exchange_greetings(from).await?;
            }
        }
        if own.is_synced
            && self.is_filled()
            && let Some(mut holder) = self.holder(from)
        {
            holder.needs_sync_notice = false;
        }
        result
    }

    /// Describes this copy to a peer. Returns that description and the peer's response.
    async fn exchange_greetings(&self, from: &NodeId) -> Result<(Profile, Greeting), PullError> {
        let (profile, wants_holders) = (self.profile(), !self.holders.borrow().are_many());
        let greet = Greet { name: self.name(), from: self.instance(), profile, wants_holders };
        // The greeting may arrive even if its response does not.
        if let Some(mut holder) = self.holder(from) {
            holder.needs_sync_notice |= !greet.profile.is_synced;
        }
        let greeting =
            self.node.messaging.ask(from, &greet, GREETING_TIMEOUT).await?.ok_or(PullError::NotOpen)?;
        let peer = &greeting.profile;
        if let Some(why) = self.learn_profile(from, peer) {
            return Err(PullError::OtherTypes { why, is_open: peer.is_open });
        }
        if let Some(mut holder) = self.holder(from) {
            holder.needs_sync_notice |= !greet.profile.is_synced;
            holder.was_synced_first = peer.is_synced && (holder.was_synced_first || !self.is_filled());
            holder.expired_before = Some(u64::MAX);
            // The peer's own greetings may have overtaken this response, and waiting in vain is the safe error.
            if peer.is_synced || holder.is_synced.is_none() {
                holder.set_synced(peer.is_synced);
            }
        }
        greeting.holders.iter().for_each(|holder| drop(self.learn(&holder.id())));
        Ok((greet.profile, greeting))
    }

    /// Fetches the writes in which the copies differ. `sent` describes this copy, as it was sent to the peer.
    async fn fetch_differences(
        &self,
        from: &NodeId,
        sent: &Profile,
        Greeting { profile: peer, checksum, .. }: &Greeting,
        skew: Option<ClockSkew>,
    ) -> Result<(), PullError> {
        // One side would regard all entries of the other side as expired, so the copies would appear equal.
        if skew.is_some() && (sent.ttl.is_some() || peer.ttl.is_some()) {
            return Err(PullError::Refused(MissingReason::Expired));
        }
        let cutoff = (peer.is_synced && skew.is_none()).then(|| self.learn_cutoff(from, peer));
        let compared_since = sent.expired_before.max(peer.expired_before);
        self.replica.highest_cutoff.fetch_max(compared_since, Relaxed);
        let compared = self.compare(from, compared_since).await?;
        let (cutoffs, checksum) = compared
            .map_or((Cutoffs::default(), *checksum), |compared| (compared.cutoffs, compared.checksum));
        let _permits = self.acquire_permits().await;
        let (own, retention) = (self.replica.contents().history, self.replica.retention());
        // If this copy started empty while an older copy existed, treat it as new and fill it from the older
        // copy.
        let is_filling = !(self.replica.is_open() && self.replica.sync_state().is_synced())
            || peer.history.origin < own.origin;
        let provisional_before = own.yields_to(&peer.history, retention);
        let peer_provisional_before = peer.history.yields_to(&own, retention);
        let is_equal = self.replica.update(|contents, _| {
            // Update the history before merging entries, so that a copy with provisional entries never
            // appears fresh.
            if provisional_before.is_none() && peer_provisional_before.is_none() {
                contents.set_history(History { gap: own.gap.max(peer.history.gap), ..own });
            }
            contents.checksum_within(compared_since, cutoffs) == checksum
        });
        if !is_equal || provisional_before.is_some() {
            let transfer = Transfer {
                since: compared_since.max(peer_provisional_before.unwrap_or(0)),
                cutoffs,
                trusts_timestamps: is_filling && cutoff.is_some(),
                lists_keys: provisional_before.is_some(),
            };
            let keys = self
                .transfer(from, &transfer, async |digest, after| {
                    let (opening, max_message) = (peer.opening, self.node.shared.max_message() as u64);
                    let fetch = Fetch {
                        name: self.name(),
                        opening,
                        since: transfer.since,
                        gap: peer.history.gap,
                        digest,
                        after,
                        max_message,
                    };
                    let fetched = match compared {
                        Some(_) => {
                            self.node.messaging.ask(from, &FetchKept(fetch, cutoffs), PAGE_TIMEOUT).await?
                        }
                        None => self.node.messaging.ask(from, &fetch, PAGE_TIMEOUT).await?,
                    };
                    fetched.ok_or(PullError::Interrupted)
                })
                .await?;
            self.drop_provisional(from, provisional_before, keys).await;
        }
        if peer.is_synced && self.replica.options.eviction.is_some() {
            compared.inspect(|compared| self.record_source(from, compared.capacity.cutoffs));
            self.check_capacity(compared.map(|compared| compared.capacity))?;
        }
        self.merge_history(peer.history, provisional_before.is_some());
        if is_filling && peer.is_synced {
            self.record_fill(sent.expired_before.max(cutoff.unwrap_or(0)));
        }
        Ok(())
    }

    async fn pull_legacy(&self, from: &NodeId) -> Result<(), PullError> {
        let fetch = async |digest, after| {
            let pull = Pull { name: self.name(), types: self.replica.types.to_bytes(), digest, after };
            let (fingerprint, result) = match self.node.messaging.ask(from, &pull, PAGE_TIMEOUT).await? {
                Pulled::Page(fingerprint, page) => (fingerprint, Ok(Fetched { page, oversized: 0 })),
                Pulled::OtherTypes(fingerprint, why) => {
                    (fingerprint, Err(PullError::OtherTypes { why, is_open: true }))
                }
                Pulled::Unknown => return Err(PullError::NotOpen),
            };
            self.holders.borrow_mut().remember_types(fingerprint, result.is_ok());
            if let Some(mut holder) = self.learn(from) {
                holder.has_other_types = result.is_err();
            }
            result
        };
        // Version 0.1.2 has no greeting. Requesting the end of the key range is a cheap way to learn whether
        // the member is a holder.
        let is_known = self.holder(from).is_some();
        if !is_known {
            fetch(self.replica.peek(|map| map.digest(1)), Some(vec![u8::MAX; 16])).await?;
        }
        let _permits = self.acquire_permits().await;
        let (own, since) =
            self.replica.update(|contents, _| (contents.history, contents.map.expired_before()));
        let is_filling = !self.is_filled();
        // Version 0.1.2 accepts any timestamp, so deferring writes during the initial sync would lose them in
        // an upgrade.
        let transfer = Transfer {
            since,
            cutoffs: Cutoffs::default(),
            trusts_timestamps: is_filling,
            lists_keys: own.gap.is_some(),
        };
        let keys = self.transfer(from, &transfer, fetch).await?;
        // The peer has no history. Only an old write proves that its copy did not start empty during the gap.
        let gap = own.gap.filter(|gap| {
            keys.values().any(|time| (DEFAULT_TIME + 1..gap.provisional_before).contains(time))
        });
        self.drop_provisional(from, gap.map(|gap| gap.replicated_before()), keys).await;
        self.merge_history(History { gap: None, ..own }, gap.is_some());
        if is_filling {
            self.record_fill(since);
        }
        Ok(())
    }

    /// Acquires the semaphore permits that are needed to fetch entries from a peer. During the initial sync,
    /// only one transfer runs at a time, so that the same entries are not fetched from several peers.
    async fn acquire_permits(&self) -> Option<tokio::sync::SemaphorePermit<'_>> {
        let is_first = || !self.replica.is_open() && self.fill.get() == Fill::Incomplete;
        let mut permits = self.pulls.acquire_many(if is_first() { MAX_PULLS } else { 1 }).await.ok()?;
        if !is_first() {
            drop(permits.split(permits.num_permits() - 1));
        }
        Some(permits)
    }

    /// Updates this copy's history after all of a peer's writes have been fetched. `peer` is the history of
    /// that peer's copy.
    fn merge_history(&self, peer: History, has_yielded: bool) {
        self.replica.update(|contents, _| {
            let own = contents.history;
            let gap = if has_yielded { peer.gap } else { own.gap };
            contents.set_history(History { origin: own.origin.min(peer.origin), gap });
        });
    }

    fn report_failed_pull(&self, from: &NodeId, error: &PullError) {
        let failed_before =
            self.holder(from).map(|mut holder| *holder.pulls_fail_since.get_or_insert_with(now));
        let (name, peer, subject) = (&*self.replica.name, logs::node(from), self.subject_with(from));
        match error {
            PullError::OtherTypes { why, .. } => {
                self.node.core.counters.drop(DropReason::Undecodable);
                let (line, why) = (LogLine::TypesDiffer.of(subject), logs::text(why));
                log!(
                    self.node.core, line, warn, name, %peer, %why,
                    "a member has a shared value with incompatible types"
                );
            }
            // Refusals have their own log lines.
            PullError::Refused(_) | PullError::NotOpen => {}
            PullError::Ask(_) | PullError::Interrupted
                if failed_before.is_none_or(|since| now() < since + FAILURE_WARNING_DELAY) =>
            {
                log!(
                    self.node.core, LogLine::PushPullFailed, debug, name, %peer, %error,
                    "pull of a shared value failed"
                );
            }
            PullError::Ask(_) | PullError::Interrupted | PullError::Endless => {
                let line = LogLine::MapNotPulled.of(subject);
                log!(self.node.core, line, warn, name, %peer, %error, "pull of a shared value failed");
            }
        }
    }
}
