//! The accepting side of a push/pull.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::membership::{NodeId, canonical};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::{Question, Refusal, State};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::admission::admit;
use super::{ask, export, introduction, merge_shared, named, read};
use crate::context::actor_messages::ToState;
use crate::context::streams::{FramedStream, StreamCredentials, StreamError};
use crate::joining::advertise::route::{self, Route};
use crate::membership::transport::TransportNode;
use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::security::mismatch::refused;

/// Maximum size of the message that rejects a push/pull, in bytes. The message consists of an error code and
/// a reason.
const MAX_REFUSAL: usize = 1024;

/// Size threshold for push/pull replies that list only the differences between two membership tables, in
/// bytes. Up to this size, such a reply needs no reservation from the memory budget for replies.
const SHORT_ANSWER: usize = 64 << 10;

/// Approximate size of a member record with a short name and no tags, in bytes.
const SHORT_RECORD: usize = 40;

/// A node that has just joined, together with the encryption key and cluster label that it used. Streams to
/// that node must use the same key and label, even if those values are outdated.
pub(crate) struct Joiner {
    pub(crate) id: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) credentials: Option<StreamCredentials>,
}

/// The membership state that a peer sent in a push/pull, after this node has replied to it.
struct Answered {
    peer: State,
    /// The peer's advertised address.
    at: SocketAddr,
    /// Whether the application has admitted the peer as a member.
    admitted: bool,
    /// The address that this node has chosen for the peer, if its address is not settled yet.
    chosen: Option<Route>,
}

/// Serves a push/pull that a peer has initiated. If the peer joined the cluster, returns its identity and
/// the credentials of an encrypted stream.
pub(crate) async fn serve(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<Option<Joiner>, StreamError> {
    let mut answered = answer(node, stream, from).await?;
    if answered.take_if(|first| matches!(first.peer.question(), Some(Question::Summary(_)))).is_some() {
        answered = answer(node, stream, from).await?;
    }
    let Some(Answered { peer, at, admitted, chosen }) = answered else { return Ok(None) };
    let (joining, user, id) = (peer.header.join, peer.user.clone(), named(&peer, from));
    if peer.header.tentative {
        let confirmation = stream.frame(MAX_REFUSAL).await?;
        if !confirmation.is_empty() {
            let refusal = State::begin(confirmation)?.err().ok_or(WireError::Kind)?;
            node.core.counters.drop(DropReason::JoinRefused);
            let (peer, why) = (logs::node(&id), logs::text(refusal));
            let who = Subject::node(&id, at);
            log!(node.core, LogLine::Refused.of(who), warn, %peer, %from, %why, "joining node refused this node");
            return Ok(None);
        }
        node.shared.command(ToState::MergeJoiner { peer: Box::new(peer), admitted });
    }
    let joiner = joining.then(|| Joiner { id: id.clone(), addr: at, credentials: stream.credentials() });
    merge_shared(node, id, joining, user);
    route::settle(&node.joining, chosen).await;
    Ok(joiner)
}

/// Reads a peer's membership state from the stream and sends this node's reply. Returns `None` if this node
/// rejected the push/pull.
async fn answer(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<Option<Answered>, StreamError> {
    let bytes = stream.frame(node.core.config.max_state_size).await?;
    let len = bytes.len() as u64;
    let Ok(peer) = read(node, bytes, (from.ip(), 0).into()).await? else {
        return Err(WireError::Kind.into());
    };
    let at = peer.sender()?.map_or(from, |sender| canonical(sender.alive.addr));
    stream.met(from, at).await?;
    node.core.counters.size_remote.observe_value(len);
    // A differences reply is usually small, so it does not queue behind full states.
    let is_whole = matches!(peer.question(), None | Some(Question::Known(_)));
    let (mut room, mut chosen) = (None, None);
    let answer = match admit(node, &peer, from).await {
        Ok(admitted) => {
            // This precedes the check for name conflicts, because after a restart the peer lists the previous
            // instance at the address that this node is about to choose.
            if peer.header.from.name() != node.core.view.borrow().local().name() {
                chosen = route::follow_caller(&node.joining, at, from).await;
            }
            if is_whole {
                room = Some(reserve_memory(node, state_size(&node.core)).await?);
            }
            let peer = Box::new(peer.clone());
            ask(node, |reply| ToState::PushPull { peer, admitted, reply }).await?.map(|own| (own, admitted))
        }
        Err(refusal) => Err(refusal),
    };
    let (own, admitted) = match answer {
        Ok(answer) => answer,
        Err(refusal) => {
            refused(&node.core, &refusal, &named(&peer, from), at, Some(peer.header.versions));
            stream.write(&[&encode_refusal(&node.core, refusal, &peer)]).await?;
            return Ok(None);
        }
    };
    let (rest, len) = match peer.question() {
        Some(Question::Summary(summary)) => {
            let comparison = differences::compare(node.core.view.borrow().members(), summary)?;
            let len = comparison.len();
            (comparison, len)
        }
        _ => (export(node, peer.header.join).await, own.members.len()),
    };
    if room.is_none() && len > SHORT_ANSWER {
        room = Some(
            node.state_reply_memory
                .try_acquire_many(kib(&node.core, len))
                .map_err(|_| no_room(&node.core))?,
        );
    }
    stream
        .write(&[&State::head_on(node.core.config.wire, &own.header, rest.len()), &own.members, &rest])
        .await?;
    drop(room);
    Ok(Some(Answered { peer, at, admitted, chosen }))
}

/// Encodes the reply to a push/pull that this node refuses.
///
/// If a lone node is joined by its namesake, neither has the better right to the name, so both should report the
/// conflict. A refusal does not identify the name's holder. The lone node therefore replies with its own record,
/// which the joining node refuses for the same reason.
fn encode_refusal(core: &Core, refusal: Refusal, peer: &State) -> Bytes {
    let view = core.view();
    let wire = core.config.wire;
    let is_alone = !view.has_met_peers() && view.local().state.is_present();
    let is_namesake = refusal == Refusal::NameTaken && peer.header.from.name() == view.local().name();
    // In a tentative join, the peer applies other checks first, and could report another reason.
    let is_plain_join = peer.header.join && !peer.header.tentative && wire.has_instances();
    if !(is_alone && is_namesake && is_plain_join) {
        return State::refuse_on(wire, refusal);
    }

    let own = introduction(core, true);
    [&State::head_on(wire, &own.header, 0)[..], &own.members].concat().into()
}

/// Estimates the size of this node's full state, in bytes.
fn state_size(core: &Core) -> usize {
    // The table may have grown since the state was last encoded, for example through a join.
    (core.counters.size_local.load(Relaxed) as usize).max(SHORT_RECORD * core.view.borrow().members().len())
}

/// Waits until `len` bytes can be reserved from the memory budget for push/pull replies.
///
/// Each join changes the membership table, so each joining node needs a separately encoded reply. Without the
/// budget, a seed would keep hundreds of replies in memory when thousands of nodes join through it.
async fn reserve_memory(node: &TransportNode, len: usize) -> Result<SemaphorePermit<'_>, StreamError> {
    // Time out before the peer does.
    let room =
        timeout(node.core.config.tcp_timeout / 2, node.state_reply_memory.acquire_many(kib(&node.core, len)))
            .await;
    room.ok().and_then(Result::ok).ok_or_else(|| no_room(&node.core))
}

/// Returns how many KiB to reserve from the memory budget for a reply of `len` bytes. The result is capped so
/// that any single reply fits into the budget.
fn kib(core: &Core, len: usize) -> u32 {
    len.min(core.config.max_state_size).div_ceil(1024) as u32
}

fn no_room(core: &Core) -> StreamError {
    core.counters.drop(DropReason::TooManyStates);
    StreamError::Unserved
}
