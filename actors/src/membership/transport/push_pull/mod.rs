//! Push/pull, the exchange of full membership states and shared application states over a stream. The
//! accepting side is in [`serving`].
//!
//! ```text
//! dialler  -> acceptor:  state
//! acceptor -> dialler:   state, or a refusal
//! dialler  -> acceptor:  confirmation (empty), or a refusal   (only for a tentative join)
//! ```
//!
//! Both sides must consent to a join. A join that the joining node may still refuse after it has seen the peer's state
//! is *tentative*, and the accepting side waits for the confirmation before it merges that node's state. Otherwise, the
//! cluster would list the joining node as a member even if that node's application had refused the join.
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
use memberlist_protocol::wire::state::{OwnBytes, Question, Refusal, State, StateHeader, Unchecked};
use memberlist_protocol::wire::stream::StreamKind;
use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::Instant;

mod admission;
mod serving;

use self::admission::{admit, is_of_former_cluster, to_member};
pub(crate) use self::serving::{Joiner, serve};
use crate::context::actor_messages::{JoinFailure, PushPull, ToDelegates, ToState};
use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, report_failure};
use crate::joining::advertise::route;
use crate::membership::transport::TransportContext;
use crate::membership::transport::join_check::JoinCheck;
use crate::membership::transport::other_keys;
use crate::metrics::{DropReason, increment};
use crate::network::fault::{TlsFault, TlsFaultKind};
use crate::public_types::JoinError;
use crate::runtime::{Core, InboxRefusal, LogLine, Subject, log, now};
use crate::security::mismatch::{describe_label, refused};

/// Number of member records that are read before yielding to other tasks.
const READ_PER_TURN: usize = 1024;

/// Maximum number of previously unknown dead members that are collected from one peer's state.
const MAX_UNKNOWN_DEAD: usize = 256;

/// A request of this node, in buffers that are written in order: a header, member records, and a final part such as
/// the application's states.
type Request = [Bytes; 3];

/// The peer's state, or its reason for refusing the push/pull.
type Response = Result<State, Refusal>;

/// Runs a push/pull with the node at `addr`, and returns that node's ID once its state is merged. If the peer
/// rejects this node's current encryption key, this node tries its [other keys](other_keys).
///
/// A node that is still searching for its cluster also gets a [`JoinCheck`], which it must run.
pub(super) async fn run(
    node: &Rc<TransportContext>,
    permit: StreamPermit,
    addr: SocketAddr,
    reason: PushPull,
) -> Result<(NodeId, Option<JoinCheck<'_>>), JoinFailure> {
    let is_join = is_join(reason);
    let start = Instant::now();
    increment(&node.core.counters.states_dialled);
    let mut stream = node.connect(addr).await.map_err(|failure| dial_error(&node.core, addr, failure))?;

    // Choose the advertised address only after connecting, so that an unreachable seed has no influence.
    let mut own_route = route::follow(&node.joining, addr, is_join).await;
    // Take the state only after connecting. A busy peer may be slow to accept, and the state would be stale
    // by then.
    let request = build_request(node, reason).await?;
    let used_key = other_keys::primary_key(node);
    let result = exchange(node, &mut stream, addr, request, reason).await;

    // Start again if the peer accepts another of this node's keys.
    if matches!(result, Err(StreamError::Refused(Refusal::Key))) {
        let has_switched_key = other_keys::try_other_keys(node, &permit, addr, used_key).await;
        if has_switched_key {
            drop(stream);
            return Box::pin(run(node, permit, addr, reason)).await;
        }
    }

    let peer_state = accept_response(node, addr, result)?;
    // The merge consumes the state, so copy the parts that are needed afterwards.
    let peer_id = sender_id(&peer_state, addr);
    let peer_versions = peer_state.header.versions;
    let peer_advertised_addr = peer_state.sender().ok().flatten().map(|sender| sender.alive.addr);
    let shared_states = peer_state.user.clone();

    // Keep the stream open only if a confirmation or a check must follow.
    let is_tentative = is_tentative(node, reason);
    let needs_check = is_join && node.joining.attempts.is_searching();
    let mut open_stream = Some((stream, permit));
    if !is_tentative && !needs_check {
        open_stream = None;
    }

    let merge_result = merge(node, peer_state, addr, reason, start).await?;
    node.core.counters.push_pull.observe(start.elapsed());
    if is_tentative && let Some((stream, _permit)) = &mut open_stream {
        confirm_or_refuse(stream, merge_result.as_ref().err()).await;
    }
    if let Err(refusal) = merge_result {
        report_own_refusal(&node.core, &refusal, &peer_id, addr, peer_versions);
        return Err(JoinError::Refused(refusal).into());
    }
    merge_shared_states(node, peer_id.clone(), is_join, shared_states);

    // The push/pull has succeeded, so make the advertised address final. If the route to a seed has suggested no
    // address, try the route to the address that the seed advertises.
    if is_join && own_route.is_none() {
        route::warn_of_ipv6_seed(&node.joining, addr).await;
        // A seed that was reached over loopback shows by its advertised address which network its peers use.
        if let Some(advertised_addr) = peer_advertised_addr {
            let is_seed = false;
            own_route = route::follow(&node.joining, advertised_addr, is_seed).await;
        }
    }
    route::settle(&node.joining, own_route).await;

    let check =
        open_stream.and_then(|(stream, permit)| JoinCheck::begin(node, stream, permit, &peer_id, addr));
    Ok((peer_id, check))
}

fn is_join(reason: PushPull) -> bool {
    matches!(reason, PushPull::Join | PushPull::Rejoin)
}

/// Returns whether this node must confirm the join after the peer has responded.
fn is_tentative(node: &TransportContext, reason: PushPull) -> bool {
    let has_admission_control = node.membership.has_admission_control;
    let may_refuse = reason == PushPull::Rejoin || (reason == PushPull::Join && has_admission_control);
    may_refuse && node.core.config.wire.has_tentative_joins()
}

/// Builds the first message that this node sends in a push/pull.
async fn build_request(node: &TransportContext, reason: PushPull) -> Result<Request, JoinError> {
    let is_join = is_join(reason);
    let is_alone = !node.core.view.borrow().has_met_peers();

    // Choose the member records to send.
    let mut own_state = match reason {
        // The peer already knows all or nearly all members.
        PushPull::FollowUp | PushPull::Differences => own_record_only(&node.core, is_join),
        // Send the first frame without delay, because a busy seed drops slow streams.
        PushPull::Join | PushPull::Rejoin if is_alone => own_record_only(&node.core, is_join),
        _ => {
            let result =
                ask_node_state(node, |responder| ToState::OwnState { join: is_join, responder }).await;
            result.map_err(|_| JoinError::Lost)?
        }
    };
    own_state.header.tentative = is_tentative(node, reason);

    // Add either a question that limits the peer's response, or the application's states.
    match reason {
        PushPull::FollowUp if node.core.config.wire.has_partial_states() => {
            let known_members = push_pull::known(&node.core.view.borrow());
            Ok(State::asking(own_state, Question::Known(known_members), &[]))
        }
        PushPull::Differences => {
            let summary = differences::summary(node.core.view.borrow().members());
            Ok(State::asking(own_state, Question::Summary(summary), &[]))
        }
        _ => {
            let shared_states = export_shared_states(node, is_join).await;
            let header = State::head_on(node.core.config.wire, &own_state.header, shared_states.len());
            Ok([header.into(), own_state.members, shared_states])
        }
    }
}

/// Returns a membership state that contains only this node's own member record. Used for push/pulls in which
/// this node only needs to receive the peer's state.
fn own_record_only(core: &Core, is_join: bool) -> OwnBytes {
    let local = core.view.borrow().local().clone();
    let header = StateHeader {
        from: local.id.clone(),
        versions: local.versions,
        join: is_join,
        tentative: false,
        members: 1,
        user_len: 0,
    };

    let record = Remembered { alive: Alive::of(&local), state: local.state };
    let mut members = Vec::new();
    core.config.wire.append_remembered(&record, &mut members);
    OwnBytes { header, members: members.into() }
}

/// Performs the stream handshake, sends `request`, and returns the peer's final response.
async fn exchange(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    request: Request,
    reason: PushPull,
) -> Result<Response, StreamError> {
    stream.open(StreamKind::PushPull).await?;
    let comparison = match send_and_receive(node, stream, addr, request).await? {
        Ok(comparison) if reason == PushPull::Differences => comparison,
        // Any other push/pull, and any refusal, ends after one round trip.
        response => return Ok(response),
    };

    // The peer has compared the two tables. The second round trip exchanges the records that differ.
    let (own_records, wanted) = {
        let view = node.core.view.borrow();
        differences::find(&view, &comparison.user, &mut *node.local.rng.borrow_mut())?
    };
    drop(comparison);

    let is_join = false;
    let shared_states = export_shared_states(node, is_join).await;
    let request = State::asking(own_records, Question::Wanted(wanted), &shared_states);
    drop(shared_states);
    send_and_receive(node, stream, addr, request).await
}

/// Sends a request to the dialled peer, and reads the peer's response.
async fn send_and_receive(
    node: &TransportContext,
    stream: &mut FramedStream<'_>,
    addr: SocketAddr,
    request: Request,
) -> Result<Response, StreamError> {
    let write_result = stream.write(&[&request[0], &request[1], &request[2]]).await;
    // Free the state before waiting. The response can be slow when many nodes start together and use one seed.
    drop(request);
    match write_result {
        Ok(()) => {}
        Err(broken @ StreamError::Broken(_)) => return Err(read_rejection(stream).await.unwrap_or(broken)),
        Err(failure) => return Err(failure),
    }

    let bytes = stream.read_response(node.core.config.max_state_size).await?;
    let len = bytes.len() as u64;
    let response = parse_state(node, bytes, addr).await?;
    if let Ok(peer_state) = &response {
        node.core.counters.size_remote.observe_value(len);
        // This fails if the state does not start with its sender's record.
        peer_state.sender()?;
    }
    Ok(response)
}

/// Returns the peer's rejection of a stream on which a write has failed, if it has sent one. A peer that rejects the
/// first byte may respond and close before the write completes.
async fn read_rejection(stream: &mut FramedStream<'_>) -> Option<StreamError> {
    // A rejection arrives as an error, so no content is expected.
    let max_size = 0;
    let failure = stream.read_response(max_size).await.err()?;
    match failure {
        StreamError::OtherWire
        | StreamError::Refused(_)
        | StreamError::Tls(_)
        | StreamError::Wire(WireError::Tls) => Some(failure),
        _ => None,
    }
}

/// Returns the peer's state, unless the exchange has failed or has not reached another running node. A state that
/// lists another node with this node's name is refused later, by its merge.
fn accept_response(
    node: &TransportContext,
    addr: SocketAddr,
    result: Result<Response, StreamError>,
) -> Result<State, JoinError> {
    let peer_state = match result {
        Ok(Ok(peer_state)) => peer_state,
        Ok(Err(refusal)) => return Err(JoinError::Refused(refusal)),
        Err(failure) => return Err(exchange_error(node, addr, failure)),
    };

    // On HashiCorp's wire an ID is only a name, so the address tells another node of that name from this node.
    let local = node.core.view.borrow().local().clone();
    if push_pull::rival(&local, &peer_state).is_some() {
        return Ok(peer_state);
    }

    // HashiCorp's memberlist listens before it has its own record. Its state is then empty, or lists only
    // this node from an earlier attempt.
    let records_with_own_name = peer_state.namesakes().len();
    let lists_no_other_node = peer_state.header.members as usize <= records_with_own_name;
    if lists_no_other_node && node.core.config.wire.answers_while_starting() {
        return Err(JoinError::Unreachable(addr, "the peer is still starting".into()));
    }
    if peer_state.header.from == local.id {
        return Err(JoinError::Oneself);
    }
    Ok(peer_state)
}

/// Merges a peer's state into the membership table. Returns a refusal if the application rejects the peer, or if the
/// peer fails this node's own checks. The outer error means that NodeState has not responded.
async fn merge(
    node: &TransportContext,
    peer_state: State,
    addr: SocketAddr,
    reason: PushPull,
    start: Instant,
) -> Result<Result<NodeId, Refusal>, JoinError> {
    if reason == PushPull::Rejoin && !is_of_former_cluster(&node.joining, &peer_state).await {
        return Ok(Err(Refusal::NotMe));
    }
    let admitted = match admit(node, &peer_state, addr).await {
        Ok(is_admitted) => is_admitted,
        Err(refusal) => return Ok(Err(refusal)),
    };

    let peer = Box::new(peer_state);
    let millis = start.elapsed().as_millis() as u32;
    let request = |responder| ToState::Merge { peer, admitted, purpose: reason, millis, responder };
    ask_node_state(node, request).await.map_err(|_| JoinError::Lost)
}

/// Confirms a tentative join with an empty frame, or sends the reason why this node refuses it.
async fn confirm_or_refuse(stream: &mut FramedStream<'_>, refusal: Option<&Refusal>) {
    let frame = match refusal {
        Some(refusal) => State::refuse(refusal.clone()),
        None => Bytes::new(),
    };
    if let Err(failure) = stream.write(&[&frame]).await {
        report_failure(&stream.local.core, &failure);
    }
}

/// Returns the dead members that are known to the node at `addr` but unknown to this node.
///
/// Gossip about a death does not reach nodes that join later. So this function reads the dead members from
/// the peer's full membership state. It does not merge that state.
pub(crate) async fn fetch_unknown_dead(
    node: &TransportContext,
    _permit: &StreamPermit,
    addr: SocketAddr,
) -> Result<Vec<Arc<Member>>, StreamError> {
    let is_join = false;
    let own_state = own_record_only(&node.core, is_join);
    let mut stream = node.connect(addr).await?;
    stream.open(StreamKind::PushPull).await?;
    let header = State::head_on(node.core.config.wire, &own_state.header, 0);
    stream.write(&[&header, &own_state.members]).await?;

    let bytes = stream.read_response(node.core.config.max_state_size).await?;
    let response = parse_state(node, bytes, addr).await?;
    let mut peer_state = response.map_err(StreamError::Refused)?;

    let view = node.core.view();
    let mut unknown_dead = Vec::new();
    while unknown_dead.len() < MAX_UNKNOWN_DEAD
        && let Some(record) = peer_state.next_member()
    {
        if record.state == MemberState::Dead && view.get(record.alive.id.name()).is_none() {
            unknown_dead.push(to_member(record, now()));
        }
    }
    Ok(unknown_dead)
}

/// Parses the state or the refusal of the peer at `addr`, yielding between batches so that a large state does not
/// block other tasks. Also records any former instances of this node that the state lists.
async fn parse_state(node: &TransportContext, bytes: Bytes, addr: SocketAddr) -> Result<Response, WireError> {
    let local_id = node.core.view.borrow().local().id.clone();
    let mut unchecked = match State::begin_on(node.core.config.wire, bytes, addr)? {
        Ok(unchecked) => unchecked,
        Err(refusal) => return Ok(Err(refusal)),
    };

    loop {
        match check_batch(node, unchecked, &local_id)? {
            Ok(state) => {
                note_former_instances(node, &state, &local_id);
                return Ok(Ok(state));
            }
            Err(remainder) => unchecked = remainder,
        }
        yield_now().await;
    }
}

/// Validates one batch of member records. Returns the state if no records remain, and otherwise the remainder as the
/// inner error.
///
/// Member records that this node already has are normally skipped. During a join they are kept, because the
/// application may want to see all records.
fn check_batch(
    node: &TransportContext,
    unchecked: Unchecked,
    local_id: &NodeId,
) -> Result<Result<State, Unchecked>, WireError> {
    let is_join = unchecked.header().join;
    let view = node.core.view.borrow();

    let mut skipped = 0;
    let progress = unchecked.check_unknown(READ_PER_TURN, local_id.name(), |record| {
        let is_known = !is_join && record.state == MemberState::Alive && view.is_echo(&record.alive);
        if is_known {
            node.core.hooks.count_update("told-alive", || "alive");
            skipped += 1;
        }
        is_known
    })?;
    drop(view);

    node.core.counters.count_drops(UpdateDropReason::Stale, skipped);
    Ok(progress)
}

/// Records the earlier instances of this node that a peer still lists under this node's name.
fn note_former_instances(node: &TransportContext, peer_state: &State, local_id: &NodeId) {
    let mut former_instances = node.former_instances.borrow_mut();
    for record in peer_state.namesakes() {
        let run = record.alive.id.run();
        if run != local_id.run() {
            former_instances.note(run, now());
        }
    }
}

/// Returns the ID of the node that sent `peer_state`. If the state does not include the sender's name, the sender's
/// address is used as the name.
fn sender_id(peer_state: &State, addr: SocketAddr) -> NodeId {
    let id = &peer_state.header.from;
    if id.is_anybody() { NodeId::new(addr.to_string(), NodeId::ANY_RUN) } else { id.clone() }
}

/// Sends a request to NodeState and waits for the response.
async fn ask_node_state<T>(
    node: &TransportContext,
    make_request: impl FnOnce(oneshot::Sender<T>) -> ToState,
) -> Result<T, StreamError> {
    let (responder, response) = oneshot::channel();
    if let Err(refusal) = node.shared.mailboxes.state.command(make_request(responder)) {
        if refusal == InboxRefusal::Busy {
            node.core.counters.count_drop(DropReason::InboxControl);
        }
        return Err(StreamError::Unserved);
    }
    response.await.map_err(|_| StreamError::Unserved)
}

/// Asks the Delegates actor for the application's encoded shared states. Returns an empty buffer if no state
/// is shared. Also returns an empty buffer if the actor does not respond.
async fn export_shared_states(node: &TransportContext, is_join: bool) -> Bytes {
    let shared_state_count = node.membership.shared_state_count.load(Relaxed);
    if shared_state_count == 0 {
        return Bytes::new();
    }

    let (responder, response) = oneshot::channel();
    node.shared.command(ToDelegates::Export { joining: is_join, responder });
    response.await.unwrap_or_default()
}

/// Passes a peer's encoded shared states to the Delegates actor.
fn merge_shared_states(node: &TransportContext, from: NodeId, is_join: bool, states: Bytes) {
    if !states.is_empty() {
        node.shared.command(ToDelegates::MergeShared { from, joining: is_join, shared: states });
    }
}

/// Records that this node has refused the state of the dialled `peer`.
fn report_own_refusal(core: &Core, refusal: &Refusal, peer: &NodeId, addr: SocketAddr, versions: Versions) {
    // A lone seed with this node's name has already recorded the refusal; see `serving::encode_refusal`.
    let has_same_name = *refusal == Refusal::NameTaken && peer.name() == core.view.borrow().local().name();
    let is_already_recorded = has_same_name && core.config.wire.has_instances();
    if !is_already_recorded {
        refused(core, refusal, peer, addr, Some(versions));
    }
}

/// Converts a failure to connect into a join error.
fn dial_error(core: &Core, addr: SocketAddr, failure: StreamError) -> JoinFailure {
    let error = match &failure {
        StreamError::Broken(error) if error.kind() == ErrorKind::ConnectionRefused => {
            let error = JoinError::Unreachable(addr, "connection refused".to_owned());
            return JoinFailure { error, is_absent: true };
        }
        StreamError::Timeout => JoinError::Timeout,
        StreamError::Tls(fault) => {
            report_failure(core, &failure);
            tls_error(addr, fault)
        }
        _ => JoinError::Unreachable(addr, failure.to_string()),
    };
    JoinFailure { error, is_absent: false }
}

/// Counts a failure on an established connection, and converts it into a join error.
fn exchange_error(node: &TransportContext, addr: SocketAddr, failure: StreamError) -> JoinError {
    report_failure(&node.core, &failure);
    match failure {
        StreamError::OtherWire => JoinError::Refused(Refusal::Wire),
        StreamError::Refused(refusal) => {
            log_refused_by_peer(node, addr, &refusal);
            JoinError::Refused(refusal)
        }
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
        TlsFaultKind::Truncated => JoinError::NoAnswer(addr),
        _ => JoinError::Tls(addr, fault.to_string()),
    }
}

/// Logs that a peer has rejected this node. The peer's rejection message does not say which label or key this
/// node used, so the log line adds that information.
fn log_refused_by_peer(node: &TransportContext, addr: SocketAddr, refusal: &Refusal) {
    let used = describe_own_credentials(node, refusal);

    let is_established = node.core.is_established.load(Relaxed);
    let has_peers = node.core.view.borrow().alive_count() > 1;
    let advice = if is_established && has_peers {
        "the other members accept this node, so correct the key or label of that peer"
    } else if is_established {
        "correct the key or label of the node whose settings were changed last, or that has missed a rotation"
    } else {
        "`memberlist doctor` shows which side differs; never return to a leaked key"
    };

    let peer = Subject::At(addr);
    log!(
        node.core,
        LogLine::RefusedBy.of(peer.clone()),
        warn[RefusedPeer],
        %addr,
        member = node.core.logs.member(&peer),
        why = %refusal,
        "peer refused this node, which uses {used}; {advice}"
    );
}

/// Describes this node's label if the peer has refused that label, and otherwise its keys.
fn describe_own_credentials(node: &TransportContext, refusal: &Refusal) -> String {
    let credentials = node.shared.credentials.read();
    if *refusal == Refusal::Label {
        return describe_label(credentials.labels.own.as_bytes());
    }

    match credentials.keys.first() {
        Some(primary) if credentials.sealing != EncryptionMode::Off => {
            let candidate_keys: String =
                other_keys::candidate_keys(node).iter().map(|key| format!(" or {}", key.id())).collect();
            format!("key {}{candidate_keys}", primary.id())
        }
        _ => "no encryption".to_owned(),
    }
}
