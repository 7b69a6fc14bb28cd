//! The responses of a follower while its disk is stalled, or while its leader has a lease.

use std::pin::pin;
use std::time::Duration;

use actix_memberlist::Peer;
use actix_memberlist::internal::{at_handler, upload_at};
use actix_memberlist_raft::Rows;
use actix_memberlist_raft::internal::testing::openraft::raft::{
    AppendEntriesRequest, VoteRequest, VoteResponse,
};
use actix_memberlist_raft::internal::testing::openraft::{Snapshot, SnapshotMeta, Vote};
use actix_memberlist_raft::internal::testing::{
    Append, Appended, Heartbeat, Install, RequestVote, encode, handler_id,
};
use futures_util::{poll, stream};
use memberlist_tests::{ms, paused, secs};
use tokio::task::yield_now;
use tokio::time::advance;

use crate::group::{Entry, Group, entry, read, swap};

/// Runs `work` for at most `limit`. Advances the clock explicitly, because a stalled disk stops virtual time.
async fn drive<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    for _ in 0..limit.as_millis() {
        for _ in 0..4 {
            if let std::task::Poll::Ready(result) = poll!(&mut work) {
                return Some(result);
            }
            yield_now().await;
        }
        advance(ms(1)).await;
    }
    None
}

#[test]
fn stalled_disks_of_the_followers_cost_neither_reads_nor_the_leader() {
    paused(async {
        let group: Group = Group::bootstrapped(1, 3).await;
        let ([_, a, b], client) = (group.roles().await, group.client());
        assert_eq!(swap(&client, "a", 0, "x").await, Ok(true));
        let before = group.settle().await;
        let stalls = [a, b].map(|i| group.disks[i].stall());
        let mut write = pin!(swap(&client, "a", 1, "y"));
        assert_eq!(drive(secs(2), &mut write).await, None);
        assert_eq!(drive(ms(500), read(&client, "a")).await, Some(Ok((1, "x".into()))));
        drop(stalls);
        assert_eq!(write.await, Ok(true));
        let after = group.settle().await;
        assert_eq!((after.leader, after.term), (before.leader, before.term));
    });
}

/// Plays the leader of a single follower, with entry 0 as the only entry so far.
struct Leader {
    group: Group,
    follower: Peer,
    id: u64,
}

impl Leader {
    async fn start() -> Self {
        let mut group: Group = Group::new(1, 2, 0).await;
        group.start_voter(0).await;
        let status = group.until(|status| status.voters[0].id.is_some()).await;
        let id = u64::from_str_radix(status.voters[0].id.as_ref().unwrap(), 16).unwrap();
        let follower =
            at_handler(&group.processes[1].node.peers().remove(0), handler_id(group.client().voters()));
        let leader = Self { group, follower, id };
        assert!(matches!(leader.append(None, entry(0, 1)).await, Appended::All));
        leader
    }

    fn request(&self, term: u64, previous: Option<u64>, entries: Vec<Entry>) -> Append {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, 1),
            prev_log_id: previous.map(|index| entry(index, 0).log_id),
            leader_commit: entries.last().map(|entry| entry.log_id),
            entries,
        };
        Append::new(self.id, &request)
    }

    /// Sends an entry that other followers have already committed.
    async fn append(&self, previous: Option<u64>, entry: Entry) -> Appended {
        self.follower.ask(&self.request(1, previous, vec![entry]), secs(60)).await.unwrap().unwrap()
    }

    /// Returns `None` if the follower does not respond.
    async fn heartbeat(&self, term: u64, previous: u64) -> Option<Result<Appended, String>> {
        let heartbeat = Heartbeat(self.request(term, Some(previous), Vec::new()));
        drive(ms(200), self.follower.ask(&heartbeat, secs(1))).await.map(|answer| answer.unwrap())
    }
}

#[test]
fn heartbeat_is_acknowledged_early_only_for_a_stored_vote_and_entry_and_not_forever() {
    paused(async {
        let leader = Leader::start().await;
        let stall = leader.group.disks[0].stall();
        let mut append = pin!(leader.append(Some(0), entry(1, 1)));
        assert!(drive(ms(200), &mut append).await.is_none());
        assert!(matches!(leader.heartbeat(1, 0).await, Some(Ok(Appended::All))));
        assert!(matches!(leader.heartbeat(1, 5).await, Some(Ok(Appended::Conflict))));
        assert!(matches!(leader.heartbeat(0, 0).await, Some(Ok(Appended::Outvoted(_)))));

        assert!(drive(secs(9), &mut append).await.is_none());
        assert!(matches!(leader.heartbeat(1, 0).await, Some(Ok(Appended::All))));
        assert!(drive(secs(1), &mut append).await.is_none());
        let refusal = leader.heartbeat(1, 0).await.and_then(Result::err);
        assert_eq!(refusal.as_deref(), Some("its disk has not completed a write for 10s"));
        assert!(matches!(leader.heartbeat(0, 0).await, Some(Ok(Appended::Outvoted(_)))));

        drop(stall);
        assert!(matches!(append.await, Appended::All));
        assert!(matches!(leader.heartbeat(1, 1).await, Some(Ok(Appended::All))));

        let _stall = leader.group.disks[0].stall();
        assert!(leader.heartbeat(2, 1).await.is_none(), "the new vote is not on disk");
    });
}

#[test]
fn snapshot_of_entries_in_the_log_is_acknowledged_only_after_they_are_flushed() {
    paused(async {
        let leader = Leader::start().await;
        let stall = leader.group.disks[0].stall();
        let mut append = pin!(leader.append(Some(0), entry(1, 1)));
        assert!(drive(ms(200), &mut append).await.is_none());

        let meta = SnapshotMeta { last_log_id: Some(entry(1, 1).log_id), ..SnapshotMeta::default() };
        let snapshot = Snapshot { meta, snapshot: encode(&Rows::default()).unwrap() };
        let head =
            Install { to: leader.id, vote: Vote::new_committed(1, 1).into(), meta: (&snapshot).into() };
        let (id, body) = (handler_id(leader.group.client().voters()), stream::iter([Ok(snapshot.snapshot)]));
        let mut upload = pin!(upload_at(&leader.follower, id, &head, body));
        assert!(drive(secs(1), &mut upload).await.is_none(), "acknowledged before the flush");
        drop(stall);
        assert!(upload.await.unwrap().is_ok());
    });
}

/// The follower has missed the leader's own message about the transfer, which would have ended the lease.
#[test]
fn vote_is_granted_during_the_lease_only_for_a_transfer() {
    paused(async {
        let leader = Leader::start().await;
        let is_granted = async |leadership_transfer_from| {
            let last_log_id = Some(entry(0, 1).log_id);
            let request = VoteRequest { vote: Vote::new(2, 2), last_log_id, leadership_transfer_from };
            let ballot = leader.follower.ask(&RequestVote::new(leader.id, false, &request), secs(1)).await;
            VoteResponse::from(ballot.unwrap().unwrap()).vote_granted
        };

        assert!(!is_granted(None).await);
        assert!(is_granted(Some(Vote::new_committed(1, 1))).await);
    });
}
