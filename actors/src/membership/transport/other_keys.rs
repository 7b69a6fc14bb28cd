//! Tries this node's other encryption keys when peers reject the key that it is currently using.
//!
//! The current key was set by the last key rotation that reached this node. That key may be wrong for several
//! reasons:
//!
//! - The rotation may have continued without this node.
//! - The operator may have corrected the configuration.
//! - The operator may have added the key from a rotation that this node missed.
//!
//! The correct key is the one that peers accept. If this node has no live peers and its current key is
//! rejected, it sends one encrypted ping with each of its other keys. Only a peer that has the same key can
//! answer such a ping. Until a peer answers, a configured key is used only for these pings. A key that was
//! replaced on this node is never tried, because it may have been stolen.

use std::net::SocketAddr;
use std::rc::Rc;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::stream::StreamKind;

use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{FramedStream, StreamError, answers_ping, dial};
use crate::membership::transport::TransportNode;
use crate::runtime::{LogLine, Subject, log, logs};
use crate::security::Keyring;

/// Returns the keys to try after a peer has rejected this node's current key. Returns no keys if this node
/// has live peers, because the current key must then be correct.
pub(crate) fn candidate_keys(node: &TransportNode) -> Vec<Key> {
    let ring = node.shared.credentials.keyring.as_ref();
    let ring =
        ring.filter(|_| node.shared.credentials.encrypts() && node.core.view.borrow().alive_count() == 1);
    ring.map(Keyring::others).unwrap_or_default()
}

/// Tries this node's remaining encryption keys after the node at `addr` has rejected the key `refused`.
/// Switches to the first key that the peer accepts. Returns true if the primary key has changed, in which
/// case the rejected operation should be retried.
pub(crate) async fn try_other_keys(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    addr: SocketAddr,
    refused: Option<KeyId>,
) -> bool {
    for key in candidate_keys(node) {
        let is_there = matches!(ping_under(node, addr, &key).await, Ok(true));
        // A concurrent attempt may already have found the right key.
        let is_refused =
            node.local.codec().seals().primary() == refused && node.core.view.borrow().alive_count() == 1;
        if is_there && is_refused {
            use_key(node, addr, key).await;
        }
        if is_there || !is_refused {
            break;
        }
    }
    node.local.codec().seals().primary() != refused
}

/// Switches to the key that the node at `addr` accepts.
async fn use_key(node: &Rc<TransportNode>, addr: SocketAddr, key: Key) {
    let Some(ring) = &node.shared.credentials.keyring else { return };
    let (line, id) = (LogLine::OtherKey.of(Subject::At(addr)), key.id());
    match ring.replace_all(key).await {
        Ok(()) => log!(
            node.core, line, warn[KeyInUse], %addr, key = %id,
            "peer refused the primary key but accepts another installed key; switched to that key \
                permanently"
        ),
        Err(error) => {
            let error = logs::text(error);
            log!(
                node.core, line, warn, %addr, key = %id, %error,
                "peer accepts another installed key, but switching to it failed"
            );
        }
    }
}

/// Sends a ping encrypted with `key` to whichever node is listening at `addr`. Returns true if the ping is
/// answered.
async fn ping_under(node: &Rc<TransportNode>, addr: SocketAddr, key: &Key) -> Result<bool, StreamError> {
    let mut stream =
        FramedStream::new(&node.local, dial(&node.local, addr, node.core.config.tcp_timeout).await?);
    stream.open_under(StreamKind::Ping, key).await?;
    answers_ping(&mut stream, 0, NodeId::anybody()).await
}
