//! The actor that receives a voter's messages and passes them to its session.

use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Context, Handler, MessageResult, ResponseFuture, Supervised};
use actix_memberlist::internal::LibraryHandlers;
use actix_memberlist::peer_messages::{Body, Upload};
use actix_memberlist::supervisor::{Child, RestartPolicy, Supervisor};
use actix_memberlist::{BeforeLeave, Cluster, Request, Stopped, Subscription};
use bytes::Bytes;
use futures_util::{FutureExt, TryStreamExt};
use openraft::raft::TransferLeaderRequest;
use tokio::time::{Instant, timeout_at};

use super::changes::{change, wait_for_rejoining_voters};
use super::machine::MAX_SNAPSHOT;
use super::rpc::{Append, Appended, Ballot, HasSeenGroup, Heartbeat, Install, RequestVote, Transfer};
use super::session::Session;
use super::types::{Snapshot, Vote};
use super::{VoterBuilder, records};
use crate::messages::{Call, Describe, Failure, Inquiry, Reply, State};
use crate::schemas::Part;
use crate::status::Role;

/// The timeout for a client request that arrives without a deadline.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a follower keeps acknowledging heartbeats while one write to its disk is pending. After this time, the
/// leader must see that the follower is unavailable.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The default capacity of an actor's mailbox.
const MAILBOX: usize = 16;

/// The voter's running `Session`, which the supervisor replaces after each failure.
pub(super) type Current = Rc<RefCell<Result<Rc<Session>, NotRunning>>>;

/// The status that a voter reports while it has no session.
pub(super) struct NotRunning {
    /// The voter id of the last session.
    pub(super) id: u64,
    pub(super) reason: String,
}

/// The actor. It outlives the sessions, so that it can report why the voter is not running.
#[derive(Clone)]
pub(super) struct Server {
    current: Current,
    /// The schemas of the state machine's types, which are the response to `Describe`.
    descriptions: Vec<Bytes>,
}

/// A guard for the voter's actor. Until the guard is dropped, the actor keeps running and its message
/// handlers stay registered.
pub(super) struct Serving {
    _subscriptions: Vec<Subscription>,
    supervisor: Supervisor,
}

impl Drop for Serving {
    fn drop(&mut self) {
        // The first poll requests the stop. Without that request, the supervisor would log a warning.
        let _ = self.supervisor.stop().now_or_never();
    }
}

impl Server {
    /// Starts the voter's actor and registers it as the handler for the group's messages. The actor stops
    /// when the returned guard is dropped.
    pub(super) fn serve(
        node: &Cluster,
        settings: &VoterBuilder,
        current: Current,
    ) -> Result<Serving, Stopped> {
        let group = settings.group.name.clone();
        let policy = RestartPolicy::forever();
        let supervisor = Supervisor::start(policy, move |event| {
            tracing::error!(group = &*group, ?event, "the voter's message handler panicked; restarting it");
        });

        let descriptions = Part::ALL.map(|part| settings.types.schemas.description(part)).into();
        let server = Self { current, descriptions };
        let server = supervisor.supervise("voter", MAILBOX, move || server.clone());
        LibraryHandlers(node).before_leave(server.clone().recipient());

        let library = LibraryHandlers(node);
        let number = settings.group.number;
        let subscriptions = vec![
            library.serve_at::<Describe>(number, server.clone().recipient())?,
            library.serve_at::<HasSeenGroup>(number, server.clone().recipient())?,
            library.serve_at::<Append>(number, server.clone().recipient())?,
            library.serve_at::<Heartbeat>(number, server.clone().recipient())?,
            library.serve_at::<RequestVote>(number, server.clone().recipient())?,
            library.serve_at::<Transfer>(number, server.clone().recipient())?,
            library.serve_upload_at::<Install>(number, server.clone().recipient())?,
            library.serve_requests_at::<Call>(number, server.clone().recipient())?,
            // Registered last, so that a voter which responds to `Inquiry` handles all other messages.
            library.serve_at::<Inquiry>(number, server.recipient())?,
        ];
        Ok(Serving { _subscriptions: subscriptions, supervisor })
    }

    fn session(&self) -> Result<Rc<Session>, String> {
        match &*self.current.borrow() {
            Ok(session) => Ok(session.clone()),
            Err(not_running) => Err(not_running.reason.clone()),
        }
    }

    /// Runs `work` for a message that is addressed to the voter with id `to`. Fails if the voter is not running, or
    /// has another id.
    fn respond<T>(
        &self,
        to: u64,
        work: impl AsyncFnOnce(&Session) -> Result<T, String> + 'static,
    ) -> ResponseFuture<Result<T, String>> {
        let session = self.session();
        Box::pin(async move {
            let session = session?;
            if session.store.id != to {
                // The sender knows a previous file of this node, so the group exists and must not be bootstrapped
                // again.
                session.has_seen_group.set(true);
                return Err("voter id mismatch: the node has a different file".to_owned());
            }
            work(&session).await
        })
    }
}

impl Actor for Server {
    type Context = Context<Self>;
}

impl Supervised for Server {}

impl Child for Server {}

impl Handler<Describe> for Server {
    type Result = MessageResult<Describe>;

    fn handle(&mut self, _: Describe, _: &mut Context<Self>) -> Self::Result {
        tracing::debug!("describing the state machine's types to a peer");
        MessageResult(self.descriptions.clone())
    }
}

impl Handler<HasSeenGroup> for Server {
    type Result = bool;

    fn handle(&mut self, _: HasSeenGroup, _: &mut Context<Self>) -> bool {
        self.session().is_ok_and(|session| session.has_seen_group.get())
    }
}

impl Handler<Append> for Server {
    type Result = ResponseFuture<Result<Appended, String>>;

    fn handle(&mut self, append: Append, _: &mut Context<Self>) -> Self::Result {
        self.respond(append.to, async |session| session.append(append).await)
    }
}

impl Handler<Heartbeat> for Server {
    type Result = ResponseFuture<Result<Appended, String>>;

    fn handle(&mut self, Heartbeat(append): Heartbeat, _: &mut Context<Self>) -> Self::Result {
        self.respond(append.to, async |session| {
            // openraft receives the heartbeat in any case, because the heartbeat resets the election timer.
            let appended = session.append(append).await?;
            if matches!(appended, Appended::All) && session.store.disk.busy_for() >= DISK_STALL_TIMEOUT {
                return Err(format!("its disk has not completed a write for {DISK_STALL_TIMEOUT:?}"));
            }
            Ok(appended)
        })
    }
}

impl Handler<RequestVote> for Server {
    type Result = ResponseFuture<Result<Ballot, String>>;

    fn handle(&mut self, request_vote: RequestVote, _: &mut Context<Self>) -> Self::Result {
        self.respond(request_vote.to, async move |session| {
            let raft = &session.raft;
            let request = request_vote.request(session.metrics(|metrics| metrics.vote));
            let response = if request_vote.is_pre_vote {
                raft.pre_vote(request).await
            } else {
                raft.vote(request).await
            };
            response.map(Into::into).map_err(|error| error.to_string())
        })
    }
}

impl Handler<Transfer> for Server {
    type Result = ResponseFuture<Result<(), String>>;

    fn handle(
        &mut self,
        Transfer { to, vote, successor, last }: Transfer,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let request = TransferLeaderRequest::new(vote.into(), successor, last.map(Into::into));
        self.respond(to, async |session| {
            let response = session.raft.handle_transfer_leader(request).await;
            let result = response.map_err(|fatal| fatal.to_string())?;
            result.map_err(|error| error.to_string())
        })
    }
}

impl Handler<Upload<Install>> for Server {
    type Result = ResponseFuture<Result<records::Vote, String>>;

    fn handle(&mut self, Upload { head, body, .. }: Upload<Install>, _: &mut Context<Self>) -> Self::Result {
        self.respond(head.to, async move |session| {
            let vote = Vote::from(head.vote);
            let local_vote = session.metrics(|metrics| metrics.vote);
            let is_from_former_leader = vote < local_vote;
            if is_from_former_leader {
                return Ok(local_vote.into());
            }

            // Receive one snapshot at a time. The newest wins, because the sender of an earlier snapshot may
            // be stalled indefinitely.
            session.next_snapshot.notify_waiters();
            let state = tokio::select! {
                biased;
                () = session.next_snapshot.notified() => return Err("superseded by a newer snapshot".to_owned()),
                state = receive(body, head.meta.len) => state?,
            };

            let snapshot = Snapshot { snapshot: state, meta: head.meta.try_into()? };
            let response = session.raft.install_full_snapshot(vote, snapshot).await;
            response.map(|response| response.vote.into()).map_err(|error| error.to_string())
        })
    }
}

/// Reads the body of a snapshot upload, which must be exactly `len` bytes long.
async fn receive(body: Body, len: u64) -> Result<Bytes, String> {
    if len > MAX_SNAPSHOT as u64 {
        return Err("the snapshot is too large".to_owned());
    }

    let len = len as usize;
    let mut body = pin!(body);
    let mut state = Vec::new();
    // Keep reading after `len` bytes have arrived, in order to detect a body that is too long.
    while state.len() <= len
        && let Some(piece) = body.try_next().await.map_err(|error| error.to_string())?
    {
        state.extend_from_slice(&piece);
    }

    if state.len() != len {
        return Err("the snapshot's length differs from the announced length".to_owned());
    }
    state.shrink_to_fit();
    Ok(state.into())
}

impl Handler<Request<Call>> for Server {
    type Result = ResponseFuture<Reply>;

    fn handle(&mut self, request: Request<Call>, _: &mut Context<Self>) -> Self::Result {
        let session = self.session();
        let deadline = match request.deadline {
            Some(deadline) => Instant::from_std(deadline),
            None => Instant::now() + DEFAULT_CALL_TIMEOUT,
        };

        Box::pin(async move {
            // A timer cancels a call at its deadline. After a process pause, the actor may receive an expired
            // call before that timer fires. `NotLeader` tells the caller that the call had no effect.
            let session = match session {
                Ok(session) if Instant::now() < deadline => session,
                _ => return Reply { membership_index: 0, result: Err(Failure::NotLeader) },
            };

            let result = match timeout_at(deadline, execute(&session, request.msg, deadline)).await {
                Ok(result) => result,
                Err(_) => Err(Failure::Unknown("timed out waiting for a quorum".to_owned())),
            };
            Reply { membership_index: session.membership_index(), result }
        })
    }
}

async fn execute(session: &Session, call: Call, deadline: Instant) -> Result<Bytes, Failure> {
    match call {
        Call::Write(command) => session.write(command).await,
        Call::Read(query) => session.read(query).await,
        Call::Change { remove, add } => {
            // Boxed, because this future is large and rare, and would enlarge the future of every call.
            Box::pin(change(session, remove.as_deref(), add.as_deref(), deadline)).await?;
            Ok(Bytes::new())
        }
    }
}

impl Handler<Inquiry> for Server {
    type Result = MessageResult<Inquiry>;

    fn handle(&mut self, _: Inquiry, _: &mut Context<Self>) -> Self::Result {
        MessageResult(match &*self.current.borrow() {
            Ok(session) => session.state(),
            Err(NotRunning { id, reason }) => State {
                id: *id,
                group: None,
                initial_voters: Vec::new(),
                role: Role::Failed,
                is_leader: false,
                term: 0,
                log: None,
                voters: Vec::new(),
                membership_index: 0,
                problem: Some(reason.clone()),
            },
        })
    }
}

impl Handler<BeforeLeave> for Server {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, leave: BeforeLeave, _: &mut Context<Self>) -> Self::Result {
        let session = self.session();
        Box::pin(async move {
            let Ok(session) = session else { return };

            // Stop waiting for rejoining voters early enough to transfer the leadership before the node leaves.
            let reserved_for_transfer = (leave.within / 5).min(session.timing.response_timeout());
            let deadline = Instant::from_std(leave.deadline) - reserved_for_transfer;
            wait_for_rejoining_voters(&session, deadline).await;
            session.transfer_leadership(leave.within).await;
        })
    }
}
