//! Sends and executes key rotation commands, which tell another node to change its keys, labels or encryption
//! mode.
//!
//! Each command uses an encrypted stream of its own, on which the receiver responds with its status. A node sends
//! commands during a cluster-wide rotation, and to update a node that has joined with an outdated key or label. Such
//! an update is called a *hand-over*.
//!
//! The wire format calls a command an *order*, and a status a *standing*. An encrypted stream is *sealed*.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use memberlist_protocol::keyring::KeyId;
use memberlist_protocol::membership::{Member, NodeId};
use memberlist_protocol::wire::key_rotation::{
    AddressedCommand, MAX_ORDER, MAX_STANDING, RotationCommand, RotationStatus,
};
use memberlist_protocol::wire::stream::StreamKind;
use memberlist_protocol::wire::{WireError, native};
use zeroize::Zeroize;

use crate::context::actor_messages::{MemberCommand, Response};
use crate::context::streams::limits::{StreamLimits, StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, StreamCredentials, StreamError, report_failure};
use crate::membership::transport::{TransportContext, other_keys, push_pull, respond_with};
use crate::metrics::{DropReason, increment};
use crate::runtime::{LogLine, log, logs};

/// Sends `request` to `member`. The request is either a key rotation command or a query for the list of dead
/// members. It is cancelled if the requester stops waiting for the response.
pub(crate) async fn run(
    node: Rc<TransportContext>,
    permit: StreamPermit,
    member: Arc<Member>,
    request: MemberCommand,
) {
    match request {
        MemberCommand::Rotation(command, responder) => {
            let status = send(&node, &permit, member.id.clone(), member.addr, command, None);
            respond_with(responder, status).await;
        }
        MemberCommand::Dead(responder) => {
            let dead_members = async {
                let result = push_pull::fetch_unknown_dead(&node, &permit, member.addr).await;
                result.map_err(|failure| failure.to_string())
            };
            respond_with(responder, dead_members).await;
        }
    }
}

/// Sends a key rotation command to the node `to` at `addr`, and returns that node's rotation status. Without
/// `credentials`, the stream uses this node's current key and label.
async fn send(
    node: &TransportContext,
    _permit: &StreamPermit,
    to: NodeId,
    addr: SocketAddr,
    command: RotationCommand,
    credentials: Option<StreamCredentials>,
) -> Response<RotationStatus> {
    match exchange(node, &to, addr, command, credentials.as_ref()).await {
        Ok(status) if status.id == to => Ok(status),
        Ok(status) => Err(format!("a different node answered: {}", logs::node(&status.id))),
        Err(failure) => {
            if matches!(failure, StreamError::Tls(_)) {
                report_failure(&node.core, &failure);
            }
            Err(failure.to_string())
        }
    }
}

/// Opens a stream, writes `command`, and reads the response.
async fn exchange(
    node: &TransportContext,
    to: &NodeId,
    addr: SocketAddr,
    command: RotationCommand,
    credentials: Option<&StreamCredentials>,
) -> Result<RotationStatus, StreamError> {
    let key = match credentials {
        Some(credentials) => credentials.key,
        None => other_keys::primary_key(node).ok_or(WireError::Unsealed)?,
    };
    let label = credentials.and_then(|credentials| credentials.label.as_ref());
    let from = node.core.view.borrow().local().id.clone();

    let mut stream = node.connect(addr).await?;
    stream.open_sealed(StreamKind::Order, key, label).await?;
    let request = native::encode_order(&AddressedCommand { from, to: to.clone(), order: command });
    stream.write(&[&request]).await?;

    let response = stream.read_response(MAX_STANDING).await?;
    Ok(native::decode_standing(&response)?)
}

/// Receives a key rotation command from a peer, executes it, and responds with this node's status.
pub(crate) async fn serve(
    node: &Rc<TransportContext>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    let AddressedCommand { from: sender, to, order: command } = read_command(stream).await?;
    // This waits while a test has injected a fault for the peer.
    stream.await_member_faults(from, &sender).await?;

    let credentials = &node.shared.credentials;
    let local_id = node.core.view.borrow().local().id.clone();
    let is_hand_over = is_hand_over(&command, stream);
    let refusal = if to != local_id {
        Some("the command is addressed to a different node".into())
    } else if is_hand_over && credentials.is_ahead_of(&command) {
        // The command would undo steps of a manual rotation, so it is ignored without a refusal.
        None
    } else {
        credentials.apply(&command).await.err()
    };
    if is_hand_over {
        // The commands so far were not part of a cluster-wide rotation.
        credentials.rotations().forget();
    }

    let is_status_query = command == RotationCommand::Tell;
    if !is_status_query {
        increment(&node.core.counters.orders);
        let by = logs::node(&sender);
        let what = command.name();
        let refused = refusal.as_deref().unwrap_or("no");
        log!(node.core, LogLine::SecurityCommand, info, %by, %from, what, refused, "received a key, label or encryption command");
    }

    let status = RotationStatus { refused: refusal, ..credentials.status(local_id) };
    stream.write(&[&native::encode_standing(&status)]).await
}

/// Reads a command, provided that the stream is encrypted.
async fn read_command(stream: &mut FramedStream<'_>) -> Result<AddressedCommand, StreamError> {
    if stream.key().is_none() {
        return Err(WireError::Unsealed.into());
    }

    let bytes = stream.read_frame(MAX_ORDER).await?;
    let decoded = native::decode_order(&bytes);
    // The command may contain a key.
    if let Ok(mut bytes) = bytes.try_into_mut() {
        bytes[..].zeroize();
    }
    Ok(decoded?)
}

/// Returns whether `command` comes from a peer that is [updating](hand_over) this newly joined node. Such a peer
/// opens the stream with the old key or label. In contrast, a peer that runs a cluster-wide rotation already uses the
/// new one.
fn is_hand_over(command: &RotationCommand, stream: &FramedStream<'_>) -> bool {
    match command {
        RotationCommand::Use(key) => stream.key() != Some(*key),
        // `Say` switches the label that the node sends, as `Use` switches its key.
        RotationCommand::Say(label) => stream.label() != label.as_bytes(),
        _ => false,
    }
}

/// Updates a node that joined with an outdated encryption key or cluster label, by sending it the current
/// values. Other members would reject the outdated values. `credentials` are the values that the node used.
///
/// During a manual rotation, the operator configures both the old and the new value. A joining node that has
/// both values configured keeps its setting.
pub(crate) fn hand_over(
    node: &Rc<TransportContext>,
    limits: &Rc<StreamLimits>,
    joiner: NodeId,
    addr: SocketAddr,
    credentials: StreamCredentials,
) {
    let current = node.shared.credentials.read();
    let mut commands = Vec::new();

    if let Some(primary) = current.keys.first()
        && primary.id() != credentials.key
    {
        // Never send a manually installed key under a key that may be compromised.
        if !node.shared.credentials.may_be_sent(primary.id()) {
            warn_if_key_is_missing(node, limits, joiner, addr, credentials, primary.id());
            return;
        }
        commands.push(RotationCommand::Install(primary.clone()));
        commands.push(RotationCommand::Use(primary.id()));
    }

    let current_label = current.labels.own;
    if credentials.label.as_ref().is_some_and(|used| used.label() != current_label.as_bytes()) {
        // The node must first accept the label (`Hear`), and then send it (`Say`).
        commands.push(RotationCommand::Hear(current_label.clone()));
        commands.push(RotationCommand::Say(current_label));
    }

    if !commands.is_empty() {
        start_hand_over(node, limits, joiner, addr, credentials, commands);
    }
}

/// Spawns a task that sends `commands` to a joining node, until one of them fails.
fn start_hand_over(
    node: &Rc<TransportContext>,
    limits: &Rc<StreamLimits>,
    joiner: NodeId,
    addr: SocketAddr,
    credentials: StreamCredentials,
    commands: Vec<RotationCommand>,
) {
    let Some(permit) = limits.permit(StreamUse::Own, None) else {
        node.core.counters.count_drop(DropReason::TooManyStreams);
        return;
    };

    let local = &node.local;
    let node = node.clone();
    local.spawn("hand over", async move {
        for command in commands {
            let what = command.name();
            let response =
                send(&node, &permit, joiner.clone(), addr, command, Some(credentials.clone())).await;
            let failure = match response {
                Ok(status) => status.refused,
                Err(error) => Some(error),
            };

            if let Some(failure) = failure {
                let to = logs::node(&joiner);
                let error = logs::text(failure);
                log!(
                    node.core, LogLine::SecurityCommand, warn, %to, what, %error,
                    "failed to send the current key or label to a joining node"
                );
                return;
            }
        }
        increment(&node.core.counters.handed_over);
    });
}

/// Asks a joining node that encrypts with another key whether it accepts `key`, and warns if it does not.
///
/// During a rotation by rollouts, both nodes have both keys, and neither node can tell which key is the newer one.
fn warn_if_key_is_missing(
    node: &Rc<TransportContext>,
    limits: &Rc<StreamLimits>,
    joiner: NodeId,
    addr: SocketAddr,
    credentials: StreamCredentials,
    key: KeyId,
) {
    let Some(permit) = limits.permit(StreamUse::Own, None) else {
        node.core.counters.count_drop(DropReason::TooManyStreams);
        return;
    };

    let local = &node.local;
    let node = node.clone();
    local.spawn("hand over", async move {
        let status_query = RotationCommand::Tell;
        let response = send(&node, &permit, joiner.clone(), addr, status_query, Some(credentials)).await;
        // Without a response, nothing is known. A node that lacks the key also logs the packets that it drops.
        let lacks_key = response.is_ok_and(|status| !status.keys.contains(&key));
        if lacks_key {
            let to = logs::node(&joiner);
            log!(
                node.core, LogLine::SecurityCommand, warn, %to, %key,
                "joining node lacks this node's primary key, which was installed manually and is never sent; \
                    check whether one of the two nodes has missed a step of a key rotation"
            );
        }
    });
}
