//! Sends and executes key rotation commands, which tell another node to change its keys, labels or encryption
//! mode.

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

use crate::context::actor_messages::{Answer, MemberCommand};
use crate::context::streams::limits::{StreamLimits, StreamPermit, StreamUse};
use crate::context::streams::{FramedStream, StreamCredentials, StreamError, count, dial};
use crate::membership::transport::{TransportNode, answer, push_pull};
use crate::metrics::{DropReason, up};
use crate::runtime::{LogLine, log, logs};

/// Sends `request` to `member`. The request is either a key rotation command or a query for the list of dead
/// members. It is cancelled if the requester stops waiting for the reply.
pub(crate) async fn run(
    node: Rc<TransportNode>,
    permit: StreamPermit,
    member: Arc<Member>,
    request: MemberCommand,
) {
    match request {
        MemberCommand::Rotation(command, reply) => {
            answer(reply, send(&node, &permit, member.id.clone(), member.addr, command, None)).await;
        }
        MemberCommand::Dead(reply) => {
            let dead = push_pull::unknown_dead(&node, &permit, member.addr);
            answer(reply, async { dead.await.map_err(|failure| failure.to_string()) }).await;
        }
    }
}

/// Sends a key rotation command to the node at `addr`, and returns that node's rotation status.
pub(crate) async fn send(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    to: NodeId,
    addr: SocketAddr,
    command: RotationCommand,
    credentials: Option<StreamCredentials>,
) -> Answer<RotationStatus> {
    let sent = async {
        let (key, label) = match &credentials {
            Some(credentials) => (credentials.key, credentials.label.as_ref()),
            None => (node.local.codec().seals().primary().ok_or(WireError::Unsealed)?, None),
        };
        let from = node.core.view.borrow().local().id.clone();
        let mut stream =
            FramedStream::new(&node.local, dial(&node.local, addr, node.core.config.tcp_timeout).await?);
        stream.open_sealed(StreamKind::Order, key, label).await?;
        let bytes = native::encode_order(&AddressedCommand { from, to: to.clone(), order: command });
        stream.write(&[&bytes]).await?;
        let status = native::decode_standing(&stream.answer(MAX_STANDING).await?)?;
        Ok::<_, StreamError>(status)
    };
    match sent.await {
        Ok(status) if status.id == to => Ok(status),
        Ok(status) => Err(format!("a different node answered: {}", logs::node(&status.id))),
        Err(failure) => {
            if matches!(failure, StreamError::Tls(_)) {
                count(&node.local.core, &failure);
            }
            Err(failure.to_string())
        }
    }
}

/// Receives a key rotation command from a peer and executes it.
pub(crate) async fn serve(
    node: &Rc<TransportNode>,
    stream: &mut FramedStream<'_>,
    from: SocketAddr,
) -> Result<(), StreamError> {
    if stream.key().is_none() {
        return Err(WireError::Unsealed.into());
    }
    let bytes = stream.frame(MAX_ORDER).await?;
    let decoded = native::decode_order(&bytes);
    // The command may contain a key.
    if let Ok(mut bytes) = bytes.try_into_mut() {
        zeroize::Zeroize::zeroize(&mut bytes[..]);
    }
    let AddressedCommand { from: sender, to, order: command } = decoded?;
    stream.await_member_faults(from, &sender).await?;
    let id = node.core.view.borrow().local().id.clone();
    // Detect whether the command comes from a peer that is updating a newly joined node. Such a peer may open
    // this stream with the old key or label. In contrast, a peer that runs a cluster-wide rotation already
    // uses the new one.
    let handed_over = match &command {
        RotationCommand::Use(key) => stream.key() != Some(*key),
        RotationCommand::Say(label) => stream.label() != label.as_bytes(),
        _ => false,
    };
    let refused = if to != id {
        Some("the command is addressed to a different node".into())
    } else if handed_over && node.shared.credentials.is_ahead_of(&command) {
        None
    } else {
        node.shared.credentials.apply(&command).await.err()
    };
    if handed_over {
        node.shared.credentials.rotations().forget();
    }
    if command != RotationCommand::Tell {
        up(&node.core.counters.orders);
        let (by, refused) = (logs::node(&sender), refused.as_deref().unwrap_or("no"));
        let what = command.name();
        log!(node.core, LogLine::Order, info, %by, %from, what, refused, "received a key, label or encryption command");
    }
    let status = RotationStatus { refused, ..node.shared.credentials.status(id) };
    stream.write(&[&native::encode_standing(&status)]).await
}

/// Updates a node that joined with an outdated encryption key or cluster label, by sending it the current
/// values. Other members would reject the outdated values.
///
/// During a manual rotation, the operator configures both the old and the new value. A joining node that has
/// both values configured keeps its setting.
pub(crate) fn hand_over(
    node: &Rc<TransportNode>,
    open: &Rc<StreamLimits>,
    to: NodeId,
    addr: SocketAddr,
    credentials: StreamCredentials,
) {
    let admitted = node.shared.credentials.read();
    let mut commands = Vec::new();
    if let Some(primary) = admitted.keys.first().filter(|key| key.id() != credentials.key) {
        // Never send a manually installed key under a key that may be compromised.
        if !node.shared.credentials.may_be_sent(primary.id()) {
            return warn_if_key_is_missing(node, open, to, addr, credentials, primary.id());
        }
        commands.extend([RotationCommand::Install(primary.clone()), RotationCommand::Use(primary.id())]);
    }
    if credentials.label.as_ref().is_some_and(|label| label.label() != admitted.labels.own.as_bytes()) {
        commands.extend([
            RotationCommand::Hear(admitted.labels.own.clone()),
            RotationCommand::Say(admitted.labels.own),
        ]);
    }
    if commands.is_empty() {
        return;
    }
    let Some(permit) = open.permit(StreamUse::Own, None) else {
        return node.core.counters.drop(DropReason::TooManyStreams);
    };
    let (node, task) = (node.clone(), node.clone());
    task.local.spawn("hand over", async move {
        for command in commands {
            let what = command.name();
            let answer = send(&node, &permit, to.clone(), addr, command, Some(credentials.clone())).await;
            let refused = answer.and_then(|status| status.refused.map_or(Ok(()), Err));
            if let Err(error) = refused {
                let (to, error) = (logs::node(&to), logs::text(error));
                log!(
                    node.core, LogLine::Order, warn, %to, what, %error,
                    "failed to send the current key or label to a joining node"
                );
                return;
            }
        }
        up(&node.core.counters.handed_over);
    });
}

/// Asks a joining node that encrypts with another key whether it accepts `key`, and warns if it does not.
///
/// During a rotation by rollouts, both nodes have both keys, and neither node can tell which key is the newer one.
fn warn_if_key_is_missing(
    node: &Rc<TransportNode>,
    open: &Rc<StreamLimits>,
    to: NodeId,
    addr: SocketAddr,
    credentials: StreamCredentials,
    key: KeyId,
) {
    let Some(permit) = open.permit(StreamUse::Own, None) else {
        return node.core.counters.drop(DropReason::TooManyStreams);
    };

    let asking = node.clone();
    node.local.spawn("hand over", async move {
        let status = send(&asking, &permit, to.clone(), addr, RotationCommand::Tell, Some(credentials)).await;
        // Without a response, nothing is known. A node that lacks the key also logs the packets that it drops.
        if status.is_ok_and(|status| !status.keys.contains(&key)) {
            let to = logs::node(&to);
            log!(
                asking.core, LogLine::Order, warn, %to, %key,
                "joining node lacks this node's primary key, which was installed manually and is never sent; \
                    check whether one of the two nodes has missed a step of a key rotation"
            );
        }
    });
}
