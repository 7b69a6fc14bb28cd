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
//! respond to such a ping. Until a peer responds, a configured key is used only for these pings. A key that was
//! replaced on this node is never tried, because it may have been stolen. For the same reason, a node without a keyring
//! file tries only the keys that were installed after its start.

use std::net::SocketAddr;
use std::rc::Rc;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::stream::StreamKind;

use crate::context::streams::limits::StreamPermit;
use crate::context::streams::{StreamError, responds_to_ping};
use crate::membership::transport::TransportContext;
use crate::runtime::{LogLine, Subject, log, logs};

/// Returns the keys to try after a peer has rejected this node's current key. Returns no keys if this node
/// has live peers, because the current key must then be correct.
pub(crate) fn candidate_keys(node: &TransportContext) -> Vec<Key> {
    let credentials = &node.shared.credentials;
    match &credentials.keyring {
        Some(keyring) if credentials.encrypts() && is_alone(node) => keyring.fallback_keys(),
        _ => Vec::new(),
    }
}

/// Tries this node's remaining encryption keys after the node at `addr` has rejected `refused_key`.
/// Switches to the first key that the peer accepts. Returns true if the primary key has changed, in which
/// case the rejected operation should be retried.
pub(crate) async fn try_other_keys(
    node: &Rc<TransportContext>,
    _permit: &StreamPermit,
    addr: SocketAddr,
    refused_key: Option<KeyId>,
) -> bool {
    for key in candidate_keys(node) {
        let is_accepted = ping_with_key(node, addr, &key).await.unwrap_or(false);

        // A concurrent attempt may already have found the right key.
        let still_needs_key = primary_key(node) == refused_key && is_alone(node);
        if !still_needs_key {
            break;
        }
        if is_accepted {
            switch_to_key(node, addr, key).await;
            break;
        }
    }

    // Either this attempt or a concurrent attempt may have switched the key.
    primary_key(node) != refused_key
}

/// Returns the ID of the key with which this node currently encrypts.
pub(super) fn primary_key(node: &TransportContext) -> Option<KeyId> {
    node.local.codec().seals().primary()
}

fn is_alone(node: &TransportContext) -> bool {
    node.core.view.borrow().alive_count() == 1
}

/// Switches to the key that the node at `addr` accepts.
async fn switch_to_key(node: &Rc<TransportContext>, addr: SocketAddr, key: Key) {
    let Some(keyring) = &node.shared.credentials.keyring else { return };
    let line = LogLine::OtherKey.of(Subject::At(addr));
    let id = key.id();

    match keyring.fall_back_to(key).await {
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
async fn ping_with_key(
    node: &Rc<TransportContext>,
    addr: SocketAddr,
    key: &Key,
) -> Result<bool, StreamError> {
    let mut stream = node.connect(addr).await?;
    stream.open_under(StreamKind::Ping, key).await?;
    let seq = 0;
    responds_to_ping(&mut stream, seq, NodeId::anybody()).await
}
