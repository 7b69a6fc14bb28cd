//! Operations on all sessions. They yield after each page of the local copy, so they stall no thread.

use actix_memberlist::MapEvent;
use actix_memberlist::internal::Write;
use futures_util::FutureExt;
use tokio::task::{unconstrained, yield_now};

use super::error::SessionError;
use super::id::Hash;
use super::record::{State, Stored};
use super::revocations::Revocation;
use super::sessions::Sessions;

/// How often a search starts over because it has missed changes.
const MAX_ATTEMPTS: usize = 3;

impl Sessions {
    /// Calls `visit` with the key and one entry of each session. The entry is not a tombstone.
    pub(super) async fn scan(&self, mut visit: impl FnMut(Hash, &Write)) {
        let (mut after, mut last) = (None, None);
        loop {
            let page = self.copy.page(after.as_deref());
            for write in page.writes.iter().filter(|write| write.value().is_some()) {
                // The two entries of a session are adjacent.
                if let Some(key) = write.key().first_chunk().copied().filter(|key| last != Some(*key)) {
                    last = Some(key);
                    visit(key, write);
                }
            }
            after = page.next;
            if after.is_none() {
                return;
            }
            yield_now().await;
        }
    }

    pub(super) async fn count(&self) -> usize {
        let mut count = 0;
        let is_valid = |key, Stored { record, .. }| {
            self.now() < record.expires && !self.revocations.has_ended(key, record.id.as_ref())
        };
        self.scan(|key, _| {
            count += usize::from(
                Stored::merge(&self.copy, self.entries(key)).is_some_and(|stored| is_valid(key, stored)),
            );
        })
        .await;
        count
    }

    /// Calls `visit` with the key of each session, including the keys that renewals issue in the meantime. Returns
    /// false if some of those were missed.
    async fn search(&self, mut visit: impl FnMut(Hash)) -> bool {
        let (mut events, mut is_complete) = (self.records.events(), true);
        let mut visit_with_changes = |key: Option<Hash>| {
            key.into_iter().for_each(&mut visit);
            while let Some(Some(event)) = unconstrained(events.recv()).now_or_never() {
                match event {
                    MapEvent::Written((key, _)) => visit(key),
                    MapEvent::Lagged { .. } => is_complete = false,
                    _ => {}
                }
            }
        };
        self.scan(|key, _| visit_with_changes(Some(key))).await;
        visit_with_changes(None);
        is_complete
    }

    /// Ends the valid sessions whose state matches, and returns their number.
    pub(super) async fn end_matching(
        &self,
        mut matches: impl FnMut(&State) -> bool,
    ) -> Result<usize, SessionError> {
        let (mut count, mut revoked, mut is_complete) = (0, Ok(()), false);
        let mut visit = |key| {
            let Some(Stored { record, .. }) = Stored::merge(&self.copy, self.entries(key)) else { return };
            // During a renewal, the old entries are the only trace of the session.
            let is_renewing =
                || record.id.is_some_and(|id| self.revocations.was_just_renewed(id.session, id.lineage));
            if !matches(&record.state)
                || self.revocations.has_ended(key, record.id.as_ref()) && !is_renewing()
            {
                return;
            }
            // An expired session is ended too, because the other side of a partition may have extended it.
            count += usize::from(self.now() < record.expires);
            let revocation = record.id.map_or(Revocation::Session(key), |id| Revocation::Lineage(id.lineage));
            revoked = revoked.clone().and(self.revoke(revocation));
            self.remove(key, true);
        };
        for _ in 0..MAX_ATTEMPTS {
            is_complete = is_complete || self.search(&mut visit).await;
        }
        let (records, revocations) = tokio::join!(self.confirm_records(), self.confirm_revocations());
        records.and(revoked).and(revocations)?;
        if is_complete && !self.copy.may_lack_entries(true) {
            Ok(count)
        } else {
            Err(SessionError::Incomplete)
        }
    }
}
