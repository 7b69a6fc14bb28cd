//! The accepting side of a push/pull.
//!
//! This node reads the peer's state, and responds with its own state or with a refusal. Two cases need a further step:
//!
//! - If the peer sends only a *summary* of its table, this node responds with a comparison of the two tables. A second
//!   round trip then exchanges the records that differ.
//! - If the peer's join is tentative, this node merges the peer's state only after the peer has confirmed the join.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use memberlist_protocol::membership::{NodeId, canonical};
use memberlist_protocol::sync::differences;
use memberlist_protocol::wire::WireError;
use memberlist_protocol::wire::state::{OwnBytes, Question, Refusal, State};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::admission::admit;
use super::{
    ask_node_state, export_shared_states, merge_shared_states, own_record_only, parse_state, sender_id,
};
use crate::context::actor_messages::ToState;
use crate::context::streams::{FramedStream, StreamCredentials, StreamError};
use crate::joining::advertise::route::{self, Route};
use crate::membership::transport::{BYTES_PER_MEMORY_PERMIT, TransportContext};
use crate::metrics::DropReason;
use crate::runtime::{Core, LogLine, Subject, log, logs};
use crate::security::mismatch::refused;

/// Maximum size of the message that rejects a push/pull, in bytes. The message consists of an error code and
/// a reason.
const MAX_REFUSAL: usize = 1024;

/// Size threshold for push/pull responses that list only the differences between two membership tables, in
/// bytes. Up to this size, such a response needs no reservation from the memory budget for responses.
const MAX_UNRESERVED_RESPONSE: usize = 64 << 10;

/// Approximate size of a member record with a short name and no tags, in bytes.
const SHORT_RECORD: usize = 40;

/// A node that has just joined, together with the encryption key and cluster label that it used. Streams to
/// that node must use the same key and label, even if those values are outdated.
pub(crate) struct Joiner {
    pub(crate) id: NodeId,
    pub(crate) addr: SocketAddr,
    pub(crate) credentials: Option<StreamCredentials>,
}

/// A peer's request to which this node has responded with its own state.
struct AnsweredRequest {
    peer_state: State,
    /// The peer's advertised address.
    peer_addr: SocketAddr,
    /// Whether the application has admitted the peer as a member.
    is_admitted: bool,
    /// The address that this node has chosen to advertise to the peer, if its own address is not settled yet.
    own_route: Option<Route>,
}

/// Serves a push/pull that a peer has initiated. If the peer joined the cluster, returns its identity and
/// the credentials of an encrypted stream.
pub(crate) async fn serve(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<Option<Joiner>, StreamError> {
    let mut request = respond_to_request(node, stream, from).await?;
    let was_summary = request
        .as_ref()
        .is_some_and(|first| matches!(first.peer_state.question(), Some(Question::Summary(_))));
    if was_summary {
        // The peer now sends the records that differ. Only that second request is used below.
        drop(request);
        request = respond_to_request(node, stream, from).await?;
    }
    let Some(AnsweredRequest { peer_state, peer_addr, is_admitted, own_route }) = request else {
        return Ok(None);
    };

    let is_join = peer_state.header.join;
    let shared_states = peer_state.user.clone();
    let id = sender_id(&peer_state, from);

    // Except in a tentative join, NodeState has already queued the state for merging when it built the response.
    if peer_state.header.tentative {
        if let Some(refusal) = read_confirmation(stream).await? {
            node.core.counters.count_drop(DropReason::JoinRefused);
            let subject = Subject::node(&id, peer_addr);
            let peer = logs::node(&id);
            let why = logs::text(refusal);
            log!(node.core, LogLine::Refused.of(subject), warn, %peer, %from, %why, "joining node refused this node");
            return Ok(None);
        }
        node.shared.command(ToState::MergeJoiner { peer: Box::new(peer_state), admitted: is_admitted });
    }

    let joiner =
        is_join.then(|| Joiner { id: id.clone(), addr: peer_addr, credentials: stream.credentials() });
    merge_shared_states(node, id, is_join, shared_states);
    route::settle(&node.joining, own_route).await;
    Ok(joiner)
}

/// Reads the peer's decision on its tentative join. Returns the peer's refusal, or `None` if it confirms the join.
async fn read_confirmation(stream: &mut FramedStream<'_>) -> Result<Option<Refusal>, StreamError> {
    let frame = stream.read_frame(MAX_REFUSAL).await?;
    if frame.is_empty() {
        return Ok(None);
    }
    match State::begin(frame)? {
        Err(refusal) => Ok(Some(refusal)),
        Ok(_unexpected_state) => Err(WireError::Kind.into()),
    }
}

/// Reads a peer's membership state from the stream and sends this node's response. Returns `None` if this node
/// rejected the push/pull.
async fn respond_to_request(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<Option<AnsweredRequest>, StreamError> {
    let (peer_state, peer_addr) = read_request(node, stream, from).await?;
    let is_admitted = match admit(node, &peer_state, from).await {
        Ok(is_admitted) => is_admitted,
        Err(refusal) => {
            refuse(&node.core, stream, refusal, &peer_state, from, peer_addr).await?;
            return Ok(None);
        }
    };

    // Choose the advertised address before NodeState checks for name conflicts. After a restart, the peer lists this
    // node's previous instance at the address that this node is about to choose.
    let has_same_name = peer_state.header.from.name() == node.core.view.borrow().local().name();
    let own_route =
        if has_same_name { None } else { route::follow_caller(&node.joining, peer_addr, from).await };

    // Wait for memory before a full state is encoded. A response that lists only differences is usually small, so it
    // does not queue behind full states.
    let may_be_full_state = matches!(peer_state.question(), None | Some(Question::Known(_)));
    let mut reservation = None;
    if may_be_full_state {
        let len = estimate_state_size(&node.core);
        reservation = Some(reserve_memory(node, len).await?);
    }

    let peer = Box::new(peer_state.clone());
    let response =
        ask_node_state(node, |responder| ToState::PushPull { peer, admitted: is_admitted, responder })
            .await?;
    match response {
        Ok(own_state) => {
            send_state(node, stream, &own_state, &peer_state, reservation).await?;
            Ok(Some(AnsweredRequest { peer_state, peer_addr, is_admitted, own_route }))
        }
        Err(refusal) => {
            refuse(&node.core, stream, refusal, &peer_state, from, peer_addr).await?;
            Ok(None)
        }
    }
}

/// Reads a peer's state, and returns it with the peer's advertised address.
async fn read_request(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(State, SocketAddr), StreamError> {
    let bytes = stream.read_frame(node.core.config.max_state_size).await?;
    let len = bytes.len() as u64;
    // Only the peer's host is known so far, which port 0 expresses.
    let peer_host = SocketAddr::new(from.ip(), 0);
    let Ok(peer_state) = parse_state(node, bytes, peer_host).await? else {
        return Err(WireError::Kind.into());
    };

    let peer_addr = match peer_state.sender()? {
        Some(sender) => canonical(sender.alive.addr),
        None => from,
    };
    // This waits while a test has injected a fault for the peer.
    stream.await_faults(from, peer_addr).await?;
    node.core.counters.size_remote.observe_value(len);
    Ok((peer_state, peer_addr))
}

/// Sends this node's member records. They are followed by the application's states, or by the comparison that a
/// summary asks for. `reservation` is the memory that has already been reserved for the response.
async fn send_state<'a>(
    node: &'a TransportContext,
    stream: &mut FramedStream<'_>,
    own_state: &OwnBytes,
    peer_state: &State,
    mut reservation: Option<SemaphorePermit<'a>>,
) -> Result<(), StreamError> {
    let (final_part, len_to_reserve) = if let Some(Question::Summary(summary)) = peer_state.question() {
        let comparison = differences::compare(node.core.view.borrow().members(), summary)?;
        let len = comparison.len();
        (comparison, len)
    } else {
        let shared_states = export_shared_states(node, peer_state.header.join).await;
        (shared_states, own_state.members.len())
    };

    // A response that lists only differences has no reservation yet, and needs one if it turns out to be large.
    if reservation.is_none() && len_to_reserve > MAX_UNRESERVED_RESPONSE {
        reservation = Some(try_reserve_memory(node, len_to_reserve)?);
    }

    let header = State::head_on(node.core.config.wire, &own_state.header, final_part.len());
    stream.write(&[&header, &own_state.members, &final_part]).await?;
    drop(reservation);
    Ok(())
}

/// Records that this node refuses a push/pull, and sends the refusal.
async fn refuse(
    core: &Core,
    stream: &mut FramedStream<'_>,
    refusal: Refusal,
    peer_state: &State,
    from: SocketAddr,
    peer_addr: SocketAddr,
) -> Result<(), StreamError> {
    refused(core, &refusal, &sender_id(peer_state, from), peer_addr, Some(peer_state.header.versions));
    let response = encode_refusal(core, refusal, peer_state);
    stream.write(&[&response]).await
}

/// Encodes the response to a push/pull that this node refuses.
///
/// If a lone node is joined by a node with the same name, neither has the better right to the name, so both should
/// report the conflict. A refusal does not identify the name's holder. The lone node therefore responds with its own
/// record, which the joining node refuses for the same reason.
fn encode_refusal(core: &Core, refusal: Refusal, peer_state: &State) -> Bytes {
    let view = core.view();
    let wire = core.config.wire;
    let peer_header = &peer_state.header;

    let is_alone = !view.has_met_peers() && view.local().state.is_present();
    let has_same_name = refusal == Refusal::NameTaken && peer_header.from.name() == view.local().name();
    // In a tentative join, the peer applies other checks first, and could report another reason.
    let is_plain_join = peer_header.join && !peer_header.tentative && wire.has_instances();
    if !(is_alone && has_same_name && is_plain_join) {
        return State::refuse_on(wire, refusal);
    }

    let own_state = own_record_only(core, peer_header.join);
    let header = State::head_on(wire, &own_state.header, 0);
    [&header[..], &own_state.members].concat().into()
}

/// Estimates the size of this node's full state, in bytes.
fn estimate_state_size(core: &Core) -> usize {
    let last_encoded_size = core.counters.size_local.load(Relaxed) as usize;
    // The table may have grown since the state was last encoded, for example through a join.
    let min_size = SHORT_RECORD * core.view.borrow().members().len();
    last_encoded_size.max(min_size)
}

/// Waits until `len` bytes can be reserved from the memory budget for push/pull responses.
///
/// Each join changes the membership table, so each joining node needs a separately encoded response. Without the
/// budget, a seed would keep hundreds of responses in memory when thousands of nodes join through it.
async fn reserve_memory(node: &TransportContext, len: usize) -> Result<SemaphorePermit<'_>, StreamError> {
    let permits = memory_permits(&node.core, len);
    // Time out before the peer does.
    let max_wait = node.core.config.tcp_timeout / 2;
    match timeout(max_wait, node.state_response_memory.acquire_many(permits)).await {
        Ok(Ok(reservation)) => Ok(reservation),
        Ok(Err(_)) | Err(_) => Err(out_of_memory(&node.core)),
    }
}

/// Like [`reserve_memory`], but fails instead of waiting.
fn try_reserve_memory(node: &TransportContext, len: usize) -> Result<SemaphorePermit<'_>, StreamError> {
    let permits = memory_permits(&node.core, len);
    node.state_response_memory.try_acquire_many(permits).map_err(|_| out_of_memory(&node.core))
}

/// Returns how many permits to reserve from the memory budget for a response of `len` bytes. The result is capped so
/// that any single response fits into the budget.
fn memory_permits(core: &Core, len: usize) -> u32 {
    len.min(core.config.max_state_size).div_ceil(BYTES_PER_MEMORY_PERMIT) as u32
}

/// Counts a response for which the memory budget has no room, and returns the error for its stream.
fn out_of_memory(core: &Core) -> StreamError {
    core.counters.count_drop(DropReason::TooManyStates);
    StreamError::Unserved
}
