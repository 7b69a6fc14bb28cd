//! The other keys of this node, which are tried when other nodes refuse the one in use.
//!
//! The key in use is what the last rotation has brought to this node. The rotation may have gone on
//! without it, and the configuration may have been corrected since, or have got the key of a
//! rotation that the node has missed. The others decide: a node that is alone and refused sends an
//! encrypted ping under each other key, and only a node that has that key can answer it. Until then
//! nothing else is sent under the key of the configuration, and nothing accepted. A key that was
//! replaced on this node is not tried, since it may be a stolen one.

use std::net::SocketAddr;
use std::rc::Rc;

use memberlist_protocol::keyring::{Key, KeyId};
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::stream::StreamKind;

use crate::runtime::{LogLine, Subject, log, logs};
use crate::security::Keyring;
use crate::streams::limits::StreamPermit;
use crate::streams::{FramedStream, StreamError, answers_ping, dial};
use crate::transport::TransportNode;

/// The other keys that are tried: none if the node knows other members, since it has the key of the
/// cluster then.
pub(crate) fn tried(node: &TransportNode) -> Vec<Key> {
    let ring = node.credentials.keyring.as_ref();
    let ring = ring.filter(|_| node.credentials.encrypts() && node.view.borrow().alive_count() == 1);
    ring.map(Keyring::others).unwrap_or_default()
}

/// Tries the other keys of this node on the node at `addr`, which refuses the key `refused`. The
/// first one that it has is used from then on. Returns true if another attempt is worthwhile.
pub(crate) async fn is_one_accepted(
    node: &Rc<TransportNode>,
    _permit: &StreamPermit,
    addr: SocketAddr,
    refused: Option<KeyId>,
) -> bool {
    for key in tried(node) {
        let is_there = matches!(ping_under(node, addr, &key).await, Ok(true));
        // Another attempt may have found out meanwhile.
        let is_refused = node.codec().seals().primary() == refused && node.view.borrow().alive_count() == 1;
        if is_there && is_refused {
            use_key(node, addr, key).await;
        }
        if is_there || !is_refused {
            break;
        }
    }
    node.codec().seals().primary() != refused
}

/// Uses the key that the node at `addr` has.
async fn use_key(node: &Rc<TransportNode>, addr: SocketAddr, key: Key) {
    let Some(ring) = &node.credentials.keyring else { return };
    let (line, id) = (LogLine::OtherKey.of(Subject::At(addr)), key.id());
    match ring.replace_all(key).await {
        Ok(()) => log!(
            node, line, warn, %addr, key = %id,
            "the others refuse the key that was in use, and have another one of this node: it is used and kept from now on"
        ),
        Err(error) => {
            let error = logs::text(error);
            log!(node, line, warn, %addr, key = %id, %error, "the others have another key, which cannot be used");
        }
    }
}

/// Sends a ping under a key to the node at that address, whatever its name. Returns true if it is
/// answered.
async fn ping_under(node: &Rc<TransportNode>, addr: SocketAddr, key: &Key) -> Result<bool, StreamError> {
    let mut stream = FramedStream::new(node, dial(node, addr, node.config.tcp_timeout).await?);
    stream.open_under(StreamKind::Ping, key).await?;
    answers_ping(&mut stream, 0, NodeId::anybody()).await
}
