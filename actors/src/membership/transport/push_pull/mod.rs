//! Push/pull, the exchange of full membership states and shared application states over a stream. The
//! accepting side is in [`serving`].
//!
//! ```text
//! dialler  -> acceptor:  state
//! acceptor -> dialler:   state, or a refusal
//! dialler  -> acceptor:  confirmation (empty), or a refusal   (only for a tentative join)
//! ```
//!
//! Both sides must consent to a join. The accepting side therefore waits for the joining node's confirmation
//! before it merges that node's state. Otherwise, the cluster would list the joining node as a member even if
//! that node's application had refused the join.
//!
//! A push/pull that exchanges only the [`differences`] between two membership tables takes two round trips on
//! one stream.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::membership::table::UpdateDropReason;
use memberlist_protocol::membership::{Member, MemberState, NodeId, Versions};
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
use crate::context::NodeLocal;
use crate::context::actor_messages::{JoinFailure, PushPull, ToDelegates, ToState};
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, count, dial};
use crate::joining::advertise::route;
use crate::membership::transport::TransportNode;
use crate::membership::transport::join_check::JoinCheck;
use crate::membership::transport::other_keys;
use crate::metrics::{DropReason, up};
use crate::network::fault::{TlsFault, TlsFaultKind};
use crate::public_types::JoinError;
use crate::runtime::{Core, InboxRefusal, LogLine, Subject, log, now};
use crate::security::mismatch::{labelled, refused};

/// Number of member records that are read before yielding to other tasks.
const READ_PER_TURN: usize = 1024;

/// Maximum number of previously unknown dead members that are collected from one peer's state.
const MAX_UNKNOWN_DEAD: usize = 256;

/// Runs a push/pull with the node at `addr`, and returns that node's ID once its state is merged. If the peer
/// rejects this node's current encryption key, this node tries its [other keys](other_keys). A searching node must run
/// the returned check.
pub(super) async fn push_pull(
    node: &Rc<TransportNode>,
    permit: StreamPermit,
    addr: SocketAddr,
    why: PushPull,
) -> Result<(NodeId, Option<JoinCheck<'_>>), JoinFailure> {
    let (join, start) = (matches!(why, PushPull::Join | PushPull::Rejoin), Instant::now());
    up(&node.core.counters.states_dialled);
    let connection = dial(&node.local, addr, node.core.config.tcp_timeout).await;
    let mut stream =
        FramedStream::new(&node.local, connection.map_err(|failure| dial_error(&node.local, addr, failure))?);
    // Choose the address only after connecting, so that an unreachable seed has no influence.
    let mut chosen = route::follow(&node.joining, addr, join).await;
    // Take the state only after connecting. A busy peer may be slow to accept, and the state would be stale
    // by then.
    let (own, tentative) = own_part(node, why, join).await?;
    let key = node.local.codec().seals().primary();
    let answer = exchange(node, &mut stream, addr, own, why).await;
    if matches!(answer, Err(StreamError::Refused(Refusal::Key)))
        && other_keys::try_other_keys(node, &permit, addr, key).await
    {
        drop(stream);
        return Box::pin(push_pull(node, permit, addr, why)).await;
    }
    let peer = answer.map_err(|failure| exchange_error(node, addr, failure))?.map_err(JoinError::Refused)?;
    if peer.header.members as usize <= peer.namesakes().len()
        && node.core.config.wire.answers_while_starting()
    {
        // HashiCorp's memberlist listens before it has its own record. Its state is then empty, or lists only
        // this node from an earlier attempt.
        return Err(JoinError::Unreachable(addr, "the peer is still starting".into()).into());
    }
    if peer.header.from == node.core.view.borrow().local().id {
        return Err(JoinError::Oneself.into());
    }
    let (id, user, versions) = (named(&peer, addr), peer.user.clone(), peer.header.versions);
    let advertised = peer.sender().ok().flatten().map(|sender| sender.alive.addr);

    // Keep the stream open only if a confirmation or a check must follow.
    let needs_check = join && node.joining.attempts.is_searching();
    let mut open = (tentative || needs_check).then_some((stream, permit));
    let merged = merge(node, peer, addr, why, start).await?;
    node.core.counters.push_pull.observe(start.elapsed());
    if tentative && let Some((stream, _)) = &mut open {
        confirm(stream, merged.as_ref().err()).await;
    }
    merged.map_err(|refusal| refusal_error(&node.core, refusal, &id, addr, versions))?;
    merge_shared(node, id.clone(), join, user);
    if join && chosen.is_none() {
        route::warn_of_ipv6_seed(&node.joining, addr).await;
        // A seed that was reached over loopback shows by its advertised address which network its peers use.
        if let Some(advertised) = advertised {
            chosen = route::follow(&node.joining, advertised, false).await;
        }
    }
    route::settle(&node.joining, chosen).await;

    let check = open.and_then(|(stream, permit)| JoinCheck::begin(node, stream, permit, &id, addr));
    Ok((id, check))
}

/// Confirms a tentative join, or sends the reason why this node refuses it.
async fn confirm(stream: &mut FramedStream<'_>, refusal: Option<&Refusal>) {
    let confirmation = refusal.map(|refusal| State::refuse(refusal.clone()));
    let sent = stream.write(&[confirmation.as_deref().unwrap_or_default()]).await;
    if let Err(failure) = sent {
        count(&stream.local.core, &failure);
    }
}

/// Builds the first message that this node sends in a push/pull, as three byte buffers. The returned flag is
/// true if this node must confirm the join after the peer has replied.
async fn own_part(
    node: &Rc<TransportNode>,
    why: PushPull,
    join: bool,
) -> Result<([Bytes; 3], bool), JoinError> {
    let is_alone = !node.core.view.borrow().has_met_peers();
    let mut own = match why {
        // The peer already knows all or nearly all members.
        PushPull::FollowUp { .. } | PushPull::Differences => introduction(&node.core, join),
        // Send the first frame without delay, because a busy seed drops slow streams.
        PushPull::Join | PushPull::Rejoin if is_alone => introduction(&node.core, join),
        _ => ask(node, |reply| ToState::OwnState { join, reply }).await.map_err(|_| JoinError::Lost)?,
    };
    let tentative = (join && node.membership.gated || why == PushPull::Rejoin)
        && node.core.config.wire.has_tentative_joins();
    own.header.tentative = tentative;
    let question = match why {
        PushPull::FollowUp { lists: true } => Question::Known(push_pull::known(&node.core.view.borrow())),
        PushPull::Differences => Question::Summary(differences::summary(node.core.view.borrow().members())),
        _ => {
            let shared = export(node, join).await;
            let head = State::head_on(node.core.config.wire, &own.header, shared.len());
            return Ok(([head.into(), own.members, shared], tentative));
        }
    };
    Ok((State::asking(own, question, &[]), tentative))
}

/// Performs the stream handshake and sends this node's state, `own`. Returns the peer's state, or the peer's
/// reason for refusing the push/pull.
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
            let (own, wanted) = differences::find(
                &node.core.view.borrow(),
                &compared.user,
                &mut *node.local.rng.borrow_mut(),
            )?;
            drop(compared);
            let own = State::asking(own, Question::Wanted(wanted), &export(node, false).await);
            send_and_receive(node, stream, addr, own).await
        }
        answer => Ok(answer),
    }
}

/// Sends this node's state to the dialled peer, and reads the peer's state or refusal.
async fn send_and_receive(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    own: [Bytes; 3],
) -> Result<Result<State, Refusal>, StreamError> {
    let written = stream.write(&own.each_ref().map(|part| &part[..])).await;
    // Free the state before waiting. The answer can be slow when many nodes start together and use one seed.
    drop(own);
    if let Err(StreamError::Broken(error)) = written {
        // A peer that rejects the first byte may answer and close before the write completes.
        return match stream.answer(0).await {
            Err(refused @ (StreamError::OtherWire | StreamError::Refused(_) | StreamError::Tls(_))) => {
                Err(refused)
            }
            Err(tls @ StreamError::Wire(WireError::Tls)) => Err(tls),
            _ => Err(StreamError::Broken(error)),
        };
    }
    written?;
    let bytes = stream.answer(node.core.config.max_state_size).await?;
    let len = bytes.len() as u64;
    let answer = read(node, bytes, addr).await?;
    if let Ok(peer) = &answer {
        node.core.counters.size_remote.observe_value(len);
        peer.sender()?;
    }
    Ok(answer)
}

/// Merges a peer's state into the membership table. The state is not merged if the application rejects the
/// peer, or if the peer fails this node's own checks.
async fn merge(
    node: &Rc<TransportNode>,
    peer: State,
    addr: SocketAddr,
    why: PushPull,
    start: Instant,
) -> Result<Result<NodeId, Refusal>, JoinError> {
    let admitted = match why {
        PushPull::Rejoin if !is_of_former_cluster(&node.joining, &peer).await => Err(Refusal::NotMe),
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

/// Records that this node has refused the state of the dialled `peer`, and returns the join error.
fn refusal_error(
    core: &Core,
    refusal: Refusal,
    peer: &NodeId,
    addr: SocketAddr,
    versions: Versions,
) -> JoinError {
    // A lone seed with this node's name has already recorded the refusal; see `serving::encode_refusal`.
    let is_namesake = refusal == Refusal::NameTaken && peer.name() == core.view.borrow().local().name();
    if !(is_namesake && core.config.wire.has_instances()) {
        refused(core, &refusal, peer, addr, Some(versions));
    }
    JoinError::Refused(refusal)
}

/// Converts a failure to connect into a join error.
fn dial_error(local: &NodeLocal, addr: SocketAddr, failure: StreamError) -> JoinFailure {
    let is_absent =
        matches!(&failure, StreamError::Broken(error) if error.kind() == ErrorKind::ConnectionRefused);
    let error = match failure {
        _ if is_absent => JoinError::Unreachable(addr, "connection refused".to_owned()),
        StreamError::Timeout => JoinError::Timeout,
        StreamError::Tls(ref fault) => {
            count(&local.core, &failure);
            tls_error(addr, fault)
        }
        failure => JoinError::Unreachable(addr, failure.to_string()),
    };
    JoinFailure { error, is_absent }
}

/// Converts a failure on an established connection into a join error.
fn exchange_error(node: &Rc<TransportNode>, addr: SocketAddr, failure: StreamError) -> JoinError {
    count(&node.local.core, &failure);
    if let StreamError::Refused(refusal) = &failure {
        log_refused_by_peer(node, addr, refusal);
    }
    match failure {
        StreamError::OtherWire => JoinError::Refused(Refusal::Wire),
        StreamError::Refused(refusal) => JoinError::Refused(refusal),
        StreamError::Timeout => JoinError::Timeout,
        StreamError::Tls(fault) => tls_error(addr, &fault),
        StreamError::Wire(WireError::Tls) => {
            JoinError::Tls(addr, "the peer uses TLS, but this node does not".into())
        }
        StreamError::Broken(_) | StreamError::Revoked(_) | StreamError::Wire(WireError::Truncated) => {
            JoinError::NoAnswer(addr)
        }
        failure => JoinError::Garbled(addr, failure.to_string()),
    }
}

fn tls_error(addr: SocketAddr, fault: &TlsFault) -> JoinError {
    match fault.kind {
        // A proxy without a backend closes the connection, whereas a peer that refuses sends an alert.
        TlsFaultKind::Cut => JoinError::NoAnswer(addr),
        _ => JoinError::Tls(addr, fault.to_string()),
    }
}

/// Returns a membership state that contains only this node's own member record. Used for push/pulls in which
/// this node only needs to receive the peer's state.
fn introduction(core: &Core, join: bool) -> OwnBytes {
    let local = core.view.borrow().local().clone();
    let (from, versions) = (local.id.clone(), local.versions);
    let header = StateHeader { from, versions, join, tentative: false, members: 1, user_len: 0 };
    let mut members = Vec::new();
    let own = Remembered { alive: Alive::of(&local), state: local.state };
    core.config.wire.append_remembered(&own, &mut members);
    OwnBytes { header, members: members.into() }
}

/// Returns the dead members that are known to the node at `addr` but unknown to this node.
///
/// Gossip about a death does not reach nodes that join later. So this function reads the dead members from
/// the peer's full membership state. It does not merge that state.
pub(crate) async fn unknown_dead(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    addr: SocketAddr,
) -> Result<Vec<Arc<Member>>, StreamError> {
    let own = introduction(&node.core, false);
    let mut stream =
        FramedStream::new(&node.local, dial(&node.local, addr, node.core.config.tcp_timeout).await?);
    stream.open(StreamKind::PushPull).await?;
    stream.write(&[&State::head_on(node.core.config.wire, &own.header, 0), &own.members]).await?;
    let answer = stream.answer(node.core.config.max_state_size).await?;
    let mut state = read(node, answer, addr).await?.map_err(StreamError::Refused)?;
    let (mut unknown, view) = (Vec::new(), node.core.view.borrow().clone());
    while unknown.len() < MAX_UNKNOWN_DEAD
        && let Some(remembered) = state.next_member()
    {
        if remembered.state == MemberState::Dead && view.get(remembered.alive.id.name()).is_none() {
            unknown.push(Arc::new(member(remembered, now())));
        }
    }
    Ok(unknown)
}

/// Logs that a peer has rejected this node. The peer's rejection message does not say which label or key this
/// node used, so the log line adds that information.
fn log_refused_by_peer(node: &Rc<TransportNode>, addr: SocketAddr, refusal: &Refusal) {
    let (own, who) = (node.shared.credentials.read(), Subject::At(addr));
    let used = match refusal {
        Refusal::Label => labelled(own.labels.own.as_bytes()),
        _ if own.sealing == EncryptionMode::Off => "no encryption".to_owned(),
        _ => own.keys.first().map_or("no encryption".to_owned(), |key| {
            let candidate_keys = other_keys::candidate_keys(node)
                .iter()
                .map(|key| format!(" or {}", key.id()))
                .collect::<String>();
            format!("key {}{candidate_keys}", key.id())
        }),
    };
    let advice = if node.core.view.borrow().alive_count() > 1 && node.core.is_established.load(Relaxed) {
        "the other members accept this node, so correct the key or label of that peer"
    } else if node.core.is_established.load(Relaxed) {
        "correct the key or label of the node whose settings were changed last, or that has missed a rotation"
    } else {
        "`memberlist doctor` shows which side differs; never return to a leaked key"
    };
    log!(
        node.core,
        LogLine::RefusedBy.of(who.clone()),
        warn[RefusedPeer],
        %addr,
        member = node.core.logs.member(&who),
        why = %refusal,
        "peer refused this node, which uses {used}; {advice}"
    );
}

/// Returns the ID of the node that sent the membership state `peer`. If the state does not include the
/// sender's name, the sender's address is used as the name.
fn named(peer: &State, addr: SocketAddr) -> NodeId {
    match &peer.header.from {
        id if id.is_anybody() => NodeId::new(addr.to_string(), NodeId::ANY_RUN),
        id => id.clone(),
    }
}

/// Parses a peer's full membership state, yielding between batches so that a large state does not block other
/// tasks.
///
/// Member records that this node already has are normally skipped. During a join they are kept, because the
/// application may want to see all records.
async fn read(
    node: &Rc<TransportNode>,
    bytes: Bytes,
    at: SocketAddr,
) -> Result<Result<State, Refusal>, WireError> {
    let own = node.core.view.borrow().local().id.clone();
    let mut unchecked = match State::begin_on(node.core.config.wire, bytes, at)? {
        Ok(unchecked) => unchecked,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let joining = unchecked.header().join;
    loop {
        let mut known = 0;
        let checked = {
            let view = node.core.view.borrow();
            unchecked.check_unknown(READ_PER_TURN, own.name(), |member| {
                let is_known = !joining && member.state == MemberState::Alive && view.is_echo(&member.alive);
                if is_known {
                    node.core.hooks.count_update("told-alive", || "alive");
                    known += 1;
                }
                is_known
            })?
        };
        node.core.counters.drop_many(UpdateDropReason::Stale, known);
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
    node.shared.mailboxes.state.command(question(reply)).map_err(|refused| {
        if refused == InboxRefusal::Busy {
            node.core.counters.drop(DropReason::InboxControl);
        }
        StreamError::Unserved
    })?;
    answer.await.map_err(|_| StreamError::Unserved)
}

/// Asks the Delegates actor for the application's encoded shared states. Returns an empty buffer if no state
/// is shared. Also returns an empty buffer if the actor does not reply.
async fn export(node: &Rc<TransportNode>, joining: bool) -> Bytes {
    if node.membership.shares.load(Relaxed) == 0 {
        return Bytes::new();
    }
    let (reply, shared) = oneshot::channel();
    node.shared.command(ToDelegates::Export { joining, reply });
    shared.await.unwrap_or_default()
}

fn merge_shared(node: &Rc<TransportNode>, from: NodeId, joining: bool, shared: Bytes) {
    if !shared.is_empty() {
        node.shared.command(ToDelegates::MergeShared { from, joining, shared });
    }
}
