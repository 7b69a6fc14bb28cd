//! Passes a leader's requests to openraft, and corrects when they are acknowledged. The pinned version of
//! openraft acknowledges some snapshots too early, and heartbeats too late. openraft 0.10.2 fixes both.
//!
//! In openraft, a `Vote` is a term together with the voter that leads or stands for election in that term. Each
//! request carries the vote of its leader.

use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::session::Session;
use super::types::{LogId, Snapshot, Types, Vote};

/// How long a follower keeps acknowledging heartbeats while its disk completes no write. After this time, the
/// leader must see that the follower is unavailable. The limit also bounds the responses queued in openraft.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(10);

type Response = Result<AppendEntriesResponse<Types>, String>;

/// Appends entries. A successful response is returned only after all earlier writes are on disk.
pub(super) async fn append(session: &Session, request: AppendEntriesRequest<Types>) -> Response {
    let response = session.raft.append_entries(request).await.map_err(|error| error.to_string())?;
    if response.is_success() {
        session.last_flushed.set(Instant::now());
    }
    Ok(response)
}

/// Handles a heartbeat without waiting for unrelated writes. Otherwise, slow disks on the followers would
/// block reads and cost the leader its quorum.
pub(super) async fn heartbeat(session: &Session, request: AppendEntriesRequest<Types>) -> Response {
    let vote = request.vote;
    let previous = request.prev_log_id;
    let is_empty = request.entries.is_empty();

    // If `is_following` returns `false`, its branch is disabled, and openraft's response is awaited.
    tokio::select! {
        // openraft must receive the heartbeat first, because the heartbeat resets the election timer.
        biased;
        response = append(session, request) => response,
        true = is_following(session, vote, previous), if is_empty => Ok(AppendEntriesResponse::Success),
    }
}

/// Returns `true` if this voter still follows the leader with `vote`, and has the entry `previous`.
///
/// A heartbeat's acknowledgement claims nothing more. `previous` is already on disk, because it is the last
/// entry that this voter has acknowledged to that leader.
async fn is_following(session: &Session, vote: Vote, previous: Option<LogId>) -> bool {
    current_vote(session).await == Some(vote)
        && session.store.log.has(vote, previous)
        && session.last_flushed.get().elapsed() < DISK_STALL_TIMEOUT
}

/// Returns the vote in openraft's memory, or `None` if openraft has stopped.
async fn current_vote(session: &Session) -> Option<Vote> {
    let (sender, vote) = oneshot::channel();
    // `with_raft_state` would log an error whenever this future is cancelled.
    let request = session.raft.external_request(move |state| {
        let _ = sender.send(*state.vote_ref());
    });
    request.await.ok()?;
    vote.await.ok()
}

/// Installs a snapshot, and returns this voter's vote once the entries that the snapshot covers are on disk.
pub(super) async fn install(session: &Session, vote: Vote, snapshot: Snapshot) -> Result<Vote, String> {
    let last = snapshot.meta.last_log_id;
    let response = session.raft.install_full_snapshot(vote, snapshot).await;
    let local_vote = response.map_err(|error| error.to_string())?.vote;
    if local_vote != vote {
        // This voter does not follow the sender, and has rejected the snapshot.
        return Ok(local_vote);
    }

    // If the log already has the snapshot's entries, openraft responds although they may not be flushed. An
    // empty append waits for the flush.
    let request = AppendEntriesRequest { vote, prev_log_id: last, entries: Vec::new(), leader_commit: None };
    match append(session, request).await? {
        AppendEntriesResponse::Success => Ok(vote),
        AppendEntriesResponse::HigherVote(higher) => Ok(higher),
        _ => Err("the log does not match the installed snapshot".to_owned()),
    }
}
