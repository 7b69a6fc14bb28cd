//! Removing a key on the other nodes cuts a voter off from all Raft traffic.

use std::time::Duration;

use actix_memberlist::internal::{at_handler, upload_at};
use actix_memberlist::{Config, Key, Peer};
use actix_memberlist_raft::internal::testing::openraft::raft::{AppendEntriesRequest, VoteRequest};
use actix_memberlist_raft::internal::testing::openraft::{Snapshot, SnapshotMeta, Vote};
use actix_memberlist_raft::internal::testing::{Append, Heartbeat, Install, RequestVote, encode, handler_id};
use actix_memberlist_raft::{Raft, Role, Rows, VoterStatus};
use futures_util::future::{join, join_all};
use futures_util::stream;
use memberlist_tests::{ms, paused, secs};
use tokio::time::{sleep, timeout};

use crate::group::{Group, name, read, swap};

/// A term that a voter adopts if it receives any message with that term.
const HIGH_TERM: u64 = 1000;

/// A voter as another node addresses it.
struct Target {
    peer: Peer,
    handler: u64,
    id: u64,
}

impl Target {
    async fn new(group: &Group, from: usize, to: usize) -> Self {
        let hex_id = own_status(group, to).await.id.unwrap();
        let id = u64::from_str_radix(&hex_id, 16).unwrap();
        let handler = handler_id(group.client().voters());
        let peers = group.processes[from].node.peers();
        let peer = peers.into_iter().find(|peer| peer.name() == name(to)).unwrap();
        Self { peer: at_handler(&peer, handler), handler, id }
    }

    /// Uploads a snapshot whose body follows after `delay`. Returns `true` if the voter responds.
    async fn upload(&self, term: u64, delay: Duration) -> bool {
        let snapshot =
            Snapshot { meta: SnapshotMeta::default(), snapshot: encode(&Rows::default()).unwrap() };
        let head =
            Install { to: self.id, vote: Vote::new_committed(term, 1).into(), meta: (&snapshot).into() };
        let body = Box::pin(stream::once(async move {
            sleep(delay).await;
            Ok(snapshot.snapshot)
        }));
        let upload = upload_at(&self.peer, self.handler, &head, body);
        matches!(timeout(delay + secs(1), upload).await, Ok(Ok(_)))
    }

    /// Sends an append, a heartbeat, a vote request and a snapshot. Returns which of them get a response.
    async fn send_each_kind(&self, term: u64) -> [bool; 4] {
        let vote = Vote::new_committed(term, 1);
        let append =
            AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
        let leadership_transfer_from = Some(vote);
        let ballot = VoteRequest { vote: Vote::new(term, 1), last_log_id: None, leadership_transfer_from };
        tokio::join!(
            async { self.peer.ask(&Append::new(self.id, &append), secs(1)).await.is_ok() },
            async { self.peer.ask(&Heartbeat(Append::new(self.id, &append)), secs(1)).await.is_ok() },
            async { self.peer.ask(&RequestVote::new(self.id, false, &ballot), secs(1)).await.is_ok() },
            self.upload(term, Duration::ZERO),
        )
        .into()
    }
}

/// Returns a voter's status as its own node reports it.
async fn own_status(group: &Group, i: usize) -> VoterStatus {
    let status = group.processes[i].raft.voters().status(ms(20)).await;
    status.voters.into_iter().find(|voter| voter.name == name(i)).unwrap()
}

async fn exclude_a_voter(is_leader: bool) {
    let [old, new] = [1, 2].map(|byte| Key::from_bytes(&[byte; 32]).unwrap());
    // Without probes, no node is declared dead, so only the removal of the key can end the connections.
    let config = Config { probe_interval: Duration::ZERO, ..Config::lan() };
    let mut group: Group =
        Group::with(1, 3, 1, |builder| builder.config(config.clone()).key(old.clone())).await;
    group.bootstrap().await;
    let [leader, follower, _] = group.roles().await;
    let excluded = if is_leader { leader } else { follower };
    let others: Vec<_> = (0..3).filter(|i| *i != excluded).collect();

    // Open every kind of connection in both directions, and let each handle cache the leader.
    let mut targets = Vec::new();
    for other in &others {
        targets.push(Target::new(&group, excluded, *other).await);
        targets.push(Target::new(&group, *other, excluded).await);
    }
    for target in &targets {
        assert_eq!(target.send_each_kind(0).await, [true; 4]);
    }
    let inside = group.client();
    let outside = group.processes[excluded].raft.clone();
    let outside_reader = Raft::new(&group.processes[excluded].node, &group.initial_voters);
    assert_eq!(swap(&inside, "a", 0, "x").await, Ok(true));
    assert_eq!(swap(&outside, "a", 1, "y").await, Ok(true));
    assert_eq!(read(&outside_reader, "a").await, Ok((2, "y".into())));

    // One upload to each voter is in flight when the key is removed. Its body follows a second later.
    let uploads = join_all(targets[..3].iter().map(|target| target.upload(HIGH_TERM, ms(1100))));
    let exclusion = async {
        sleep(ms(100)).await;
        let keyrings: Vec<_> =
            others.iter().chain(&[3]).map(|i| group.processes[*i].node.keyring().unwrap()).collect();
        for keyring in &keyrings {
            keyring.install(new.clone()).unwrap();
        }
        for keyring in &keyrings {
            keyring.use_key(&new).unwrap();
        }
        for keyring in &keyrings {
            keyring.remove(&old).unwrap();
        }

        sleep(secs(1)).await;
        let last = own_status(&group, excluded).await.log.unwrap().last;
        let (responses, written, answer, committed) = tokio::join!(
            join_all(targets.iter().map(|target| target.send_each_kind(HIGH_TERM))),
            // A leader would append its own node's command to its log.
            async { !is_leader && swap(&outside, "forwarded", 0, "z").await.is_ok() },
            read(&outside_reader, "a"),
            swap(&inside, "b", 0, "z"),
        );
        assert_eq!(responses, [[false; 4]; 4]);
        assert!(!written && answer.is_err(), "{written}, {answer:?}");
        // The client may have sent this write to the excluded leader, which it had cached.
        assert!(committed == Ok(true) || is_leader, "{committed:?}");
        last
    };
    let (uploaded, last) = join(uploads, exclusion).await;
    assert_eq!(uploaded, [false; 3]);

    for number in 2..12 {
        assert_eq!(swap(&inside, "a", number, "z").await, Ok(true));
        sleep(ms(500)).await;
    }
    // Requests did not arrive either, which missing responses alone would not prove.
    assert_eq!(read(&inside, "forwarded").await, Ok((0, "".into())));
    assert_eq!(own_status(&group, excluded).await.log.unwrap().last, last);
    for i in 0..3 {
        assert!(own_status(&group, i).await.term.unwrap() < HIGH_TERM, "voter {i}");
    }
    assert_eq!(group.status().await.voters[excluded].role, Role::Silent);
    let seen_from_outside = outside.voters().status(secs(1)).await;
    assert!(others.iter().all(|i| seen_from_outside.voters[*i].role == Role::Silent));
}

#[test]
fn no_message_passes_to_or_from_an_excluded_follower() {
    paused(exclude_a_voter(false));
}

#[test]
fn no_message_passes_to_or_from_an_excluded_leader() {
    paused(exclude_a_voter(true));
}
