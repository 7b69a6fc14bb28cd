//! Push/pull: the exchange of full states over a stream, with the applications' shared states. The side
//! that is dialled is in [`serving`].
//!
//! ```text
//! there:  state        back:  state, or a refusal
//! there:  nothing, or a refusal          (the confirmation, only of a joiner that may still refuse)
//! ```
//!
//! A join needs the consent of both sides: without the confirmation, a joiner whose application
//! refuses would be a member of a cluster that it is not in. Until it arrives, the joiner is not
//! merged.
//!
//! An exchange of [`differences`] has two such rounds on one stream.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{Member, MemberState, NodeId};
use memberlist_protocol::sync::{differences, push_pull};
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::message::{Alive, Remembered};
use memberlist_protocol::wire::state::{OwnBytes, Question, Refusal, State, StateHeader};
use memberlist_protocol::wire::stream::StreamKind;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;

mod admission;
mod serving;

use self::admission::{admit, is_of_former_cluster, member};
pub(crate) use self::serving::{Joiner, serve};
use crate::actor_messages::{PushPull, ToDelegates, ToState};
use crate::metrics::{DropReason, up};
use crate::public_types::JoinError;
use crate::runtime::{InboxRefusal, LogLine, Subject, log, now};
use crate::security::mismatch::{labelled, refused};
use crate::streams::limits::StreamPermit;
use crate::streams::{FramedStream, StreamError, count, dial};
use crate::transport::TransportNode;
use crate::transport::other_keys;

/// Members of a state that are read before other tasks get their turn.
const READ_PER_TURN: usize = 1024;

/// Dead members that are taken from one answer.
const MAX_UNKNOWN_DEAD: usize = 256;

/// Does a push/pull with the node at `addr`, and returns its id once its state is merged. If it
/// refuses the key of this node, the node's other keys are [tried](other_keys).
pub(crate) async fn push_pull(
    node: &Rc<TransportNode>,
    permit: StreamPermit,
    addr: SocketAddr,
    why: PushPull,
) -> Result<NodeId, JoinError> {
    let (join, start) = (matches!(why, PushPull::Join | PushPull::Rejoin), Instant::now());
    up(&node.counters.states_dialled);
    let connection = dial(node, addr, node.config.tcp_timeout).await;
    let mut stream = FramedStream::new(node, connection.map_err(|failure| not_dialled(node, addr, failure))?);
    // Only now: a busy peer may take long to accept, and the state would be old by then.
    let (own, tentative) = own_part(node, why, join).await?;
    let key = node.codec().seals().primary();
    let answer = exchange(node, &mut stream, addr, own, why).await;
    if matches!(answer, Err(StreamError::Refused(Refusal::Key)))
        && other_keys::is_one_accepted(node, &permit, addr, key).await
    {
        drop(stream);
        return Box::pin(push_pull(node, permit, addr, why)).await;
    }
    let peer = answer.map_err(|failure| not_exchanged(node, addr, failure))?.map_err(JoinError::Refused)?;
    if peer.header.members as usize <= peer.namesakes().len() && node.config.wire.answers_while_starting() {
        // memberlist listens before it has its own record: its state is empty, or has only this
        // node, from an earlier try.
        return Err(JoinError::Unreachable(addr, "it is still starting".into()));
    }
    if peer.header.from == node.view.borrow().local().id {
        return Err(JoinError::Oneself);
    }
    let (id, user, versions) = (named(&peer, addr), peer.user.clone(), peer.header.versions);
    // Without a confirmation the stream is done.
    let open = tentative.then_some((stream, permit));
    let merged = merge(node, peer, addr, why, start).await?;
    node.counters.push_pull.observe(start.elapsed());
    if let Some((mut stream, permit)) = open {
        let confirmation = merged.as_ref().err().map(|refusal| State::refuse(refusal.clone()));
        let sent = stream.write(&[confirmation.as_deref().unwrap_or_default()]).await;
        if let Err(failure) = sent {
            count(node, &failure);
        }
        drop((stream, permit));
    }
    merged.map_err(|refusal| {
        refused(node, &refusal, &id, addr, Some(versions));
        JoinError::Refused(refusal)
    })?;
    merge_shared(node, id.clone(), join, user);
    Ok(id)
}

/// The state that this node sends first in a push/pull, in parts, and whether a confirmation has to
/// follow the answer.
async fn own_part(
    node: &Rc<TransportNode>,
    why: PushPull,
    join: bool,
) -> Result<([Bytes; 3], bool), JoinError> {
    let is_alone = node.view.borrow().members().len() == 1;
    let mut own = match why {
        // The peer knows the members already, or nearly all.
        PushPull::FollowUp { .. } | PushPull::Differences => introduction(node, join),
        // A busy seed has no time for a joiner whose first frame takes long.
        PushPull::Join | PushPull::Rejoin if is_alone => introduction(node, join),
        _ => ask(node, |reply| ToState::OwnState { join, reply }).await.map_err(|_| JoinError::Lost)?,
    };
    let tentative = (join && node.gated || why == PushPull::Rejoin) && node.config.wire.has_tentative_joins();
    own.header.tentative = tentative;
    let question = match why {
        PushPull::FollowUp { lists: true } => Question::Known(push_pull::known(&node.view.borrow())),
        PushPull::Differences => Question::Summary(differences::summary(node.view.borrow().members())),
        _ => {
            let shared = export(node, join).await;
            let head = State::head_on(node.config.wire, &own.header, shared.len());
            return Ok(([head.into(), own.members, shared], tentative));
        }
    };
    Ok((State::asking(own, question, &[]), tentative))
}

/// Opens the stream, sends `own`, and returns the peer's records, or its refusal.
async fn exchange(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    own: [Bytes; 3],
    why: PushPull,
) -> Result<Result<State, Refusal>, StreamError> {
    stream.open(StreamKind::PushPull).await?;
    match send_and_receive(node, stream, addr, own).await? {
        Ok(compared) if why == PushPull::Differences => {
            let (own, wanted) =
                differences::find(&node.view.borrow(), &compared.user, &mut *node.rng.borrow_mut())?;
            drop(compared);
            let own = State::asking(own, Question::Wanted(wanted), &export(node, false).await);
            send_and_receive(node, stream, addr, own).await
        }
        answer => Ok(answer),
    }
}

/// Sends this node's state, in parts, to a peer that it has dialled, and reads the peer's state, or
/// its refusal.
async fn send_and_receive(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    own: [Bytes; 3],
) -> Result<Result<State, Refusal>, StreamError> {
    let written = stream.write(&own.each_ref().map(|part| &part[..])).await;
    // The answer may take its time; nodes that start together all wait for one seed.
    drop(own);
    if let Err(StreamError::Broken(error)) = written {
        // A peer that does not understand the first byte may answer, and close, before all is written.
        return match stream.answer(0).await {
            Err(refused @ (StreamError::OtherWire | StreamError::Refused(_) | StreamError::Tls(_))) => {
                Err(refused)
            }
            Err(tls @ StreamError::Wire(WireError::Tls)) => Err(tls),
            _ => Err(StreamError::Broken(error)),
        };
    }
    written?;
    let bytes = stream.answer(node.config.max_state_size).await?;
    let len = bytes.len() as u64;
    let answer = read(node, bytes, addr).await?;
    if let Ok(peer) = &answer {
        node.counters.size_remote.observe_value(len);
        peer.sender()?;
    }
    Ok(answer)
}

/// Merges the state of a peer, unless the application or this node refuses the peer.
async fn merge(
    node: &Rc<TransportNode>,
    peer: State,
    addr: SocketAddr,
    why: PushPull,
    start: Instant,
) -> Result<Result<NodeId, Refusal>, JoinError> {
    let admitted = match why {
        PushPull::Rejoin if !is_of_former_cluster(node, &peer).await => Err(Refusal::NotMe),
        _ => admit(node, &peer, addr).await,
    };
    match admitted {
        Ok(admitted) => {
            let (peer, millis) = (Box::new(peer), start.elapsed().as_millis() as u32);
            let merged = ask(node, |reply| ToState::Merge { peer, admitted, why, millis, reply }).await;
            merged.map_err(|_| JoinError::Lost)
        }
        Err(refusal) => Ok(Err(refusal)),
    }
}

/// The error of a join for a connection that could not be made.
fn not_dialled(node: &Rc<TransportNode>, addr: SocketAddr, failure: StreamError) -> JoinError {
    match failure {
        StreamError::Timeout => JoinError::Timeout,
        StreamError::Tls(ref fault) => {
            count(node, &failure);
            JoinError::Tls(addr, fault.to_string())
        }
        failure => JoinError::Unreachable(addr, failure.to_string()),
    }
}

/// The error of a join for an exchange that has failed on its connection.
fn not_exchanged(node: &Rc<TransportNode>, addr: SocketAddr, failure: StreamError) -> JoinError {
    count(node, &failure);
    if let StreamError::Refused(refusal) = &failure {
        refused_by(node, addr, refusal);
    }
    match failure {
        StreamError::OtherWire => JoinError::Refused(Refusal::Wire),
        StreamError::Refused(refusal) => JoinError::Refused(refusal),
        StreamError::Timeout => JoinError::Timeout,
        StreamError::Tls(fault) => JoinError::Tls(addr, fault.to_string()),
        StreamError::Wire(WireError::Tls) => {
            JoinError::Tls(addr, "it speaks TLS, and this node does not".into())
        }
        StreamError::Broken(_) | StreamError::Wire(WireError::Truncated) => JoinError::NoAnswer(addr),
        failure => JoinError::Garbled(addr, failure.to_string()),
    }
}

/// The state that this node sends when only the peer's state matters: its own record alone.
fn introduction(node: &TransportNode, join: bool) -> OwnBytes {
    let local = node.view.borrow().local().clone();
    let (from, versions) = (local.id.clone(), local.versions);
    let header = StateHeader { from, versions, join, tentative: false, members: 1, user_len: 0 };
    let mut members = Vec::new();
    let own = Remembered { alive: Alive::of(&local), state: local.state };
    node.config.wire.append_remembered(&own, &mut members);
    OwnBytes { header, members: members.into() }
}

/// Dead members that the member at `addr` knows and this node has never met. Updates about the dead
/// do not reach nodes that join later, but a full state includes them. Nothing of this one is
/// merged.
pub(crate) async fn unknown_dead(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    addr: SocketAddr,
) -> Result<Vec<Arc<Member>>, StreamError> {
    let own = introduction(node, false);
    let mut stream = FramedStream::new(node, dial(node, addr, node.config.tcp_timeout).await?);
    stream.open(StreamKind::PushPull).await?;
    stream.write(&[&State::head_on(node.config.wire, &own.header, 0), &own.members]).await?;
    let answer = stream.answer(node.config.max_state_size).await?;
    let mut state = read(node, answer, addr).await?.map_err(StreamError::Refused)?;
    let (mut unknown, view) = (Vec::new(), node.view.borrow().clone());
    while unknown.len() < MAX_UNKNOWN_DEAD
        && let Some(remembered) = state.next_member()
    {
        if remembered.state == MemberState::Dead && view.get(remembered.alive.id.name()).is_none() {
            unknown.push(Arc::new(member(remembered, now())));
        }
    }
    Ok(unknown)
}

/// Logs that a peer has refused this node, with the label or key that this node has used: the
/// refusal does not repeat it.
fn refused_by(node: &Rc<TransportNode>, addr: SocketAddr, refusal: &Refusal) {
    let (own, who) = (node.credentials.read(), Subject::At(addr));
    let said = match refusal {
        Refusal::Label => labelled(own.labels.own.as_bytes()),
        _ if own.sealing == EncryptionMode::Off => "what is not sealed".to_owned(),
        _ => own.keys.first().map_or("what is not sealed".to_owned(), |key| {
            let tried =
                other_keys::tried(node).iter().map(|key| format!(" or {}", key.id())).collect::<String>();
            format!("key {}{tried}", key.id())
        }),
    };
    log!(
        node,
        LogLine::RefusedBy.of(who.clone()),
        warn,
        %addr,
        member = node.logs.member(&who),
        why = %refusal,
        "a node refuses this one, which uses {said}. The log of the other node says what that one has: give this one the \
         same in its configuration, and start it again"
    );
}

/// The sender of a state. One that does not give its name gets its address as a name.
fn named(peer: &State, addr: SocketAddr) -> NodeId {
    match &peer.header.from {
        id if id.is_anybody() => NodeId::new(addr.to_string(), NodeId::ANY_RUN),
        id => id.clone(),
    }
}

/// Reads a full state, in parts, so that a large one does not keep the node from its other tasks.
/// Records that this node has already are left out, except in a join, since the application may
/// want to see all of those.
async fn read(
    node: &Rc<TransportNode>,
    bytes: Bytes,
    at: SocketAddr,
) -> Result<Result<State, Refusal>, WireError> {
    let own = node.view.borrow().local().id.clone();
    let mut unchecked = match State::begin_on(node.config.wire, bytes, at)? {
        Ok(unchecked) => unchecked,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let joining = unchecked.header().join;
    loop {
        let mut known = 0;
        let checked = {
            let view = node.view.borrow();
            unchecked.check_unknown(READ_PER_TURN, own.name(), |member| {
                let is_known = !joining && member.state == MemberState::Alive && view.is_echo(&member.alive);
                if is_known {
                    node.hooks.count_news("told-alive", || "alive");
                    known += 1;
                }
                is_known
            })?
        };
        node.counters.drop_many(UpdateDropReason::Stale, known);
        match checked {
            Ok(state) => {
                let mut former_instances = node.former_instances.borrow_mut();
                let namesakes = state.namesakes().iter().map(|held| held.alive.id.run());
                namesakes.filter(|run| *run != own.run()).for_each(|run| former_instances.note(run, now()));
                return Ok(Ok(state));
            }
            Err(rest) => unchecked = rest,
        }
        yield_now().await;
    }
}

/// Sends a request to NodeState and waits for the answer.
async fn ask<T>(
    node: &Rc<TransportNode>,
    question: impl FnOnce(oneshot::Sender<T>) -> ToState,
) -> Result<T, StreamError> {
    let (reply, answer) = oneshot::channel();
    node.mailboxes.state.command(question(reply)).map_err(|refused| {
        if refused == InboxRefusal::Busy {
            node.counters.drop(DropReason::InboxControl);
        }
        StreamError::Unserved
    })?;
    answer.await.map_err(|_| StreamError::Unserved)
}

/// The states that the application shares; none if the request is lost.
async fn export(node: &Rc<TransportNode>, joining: bool) -> Bytes {
    if node.shares.load(Relaxed) == 0 {
        return Bytes::new();
    }
    let (reply, shared) = oneshot::channel();
    node.command(ToDelegates::Export { joining, reply });
    shared.await.unwrap_or_default()
}

fn merge_shared(node: &Rc<TransportNode>, from: NodeId, joining: bool, shared: Bytes) {
    if !shared.is_empty() {
        node.command(ToDelegates::MergeShared { from, joining, shared });
    }
}
