//! The capabilities of the two wire formats.
//!
//! A cluster uses a single format. Code outside [`wire`](super) checks for a capability rather than for a
//! format. Features that HashiCorp's memberlist cannot express are disabled with that format.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::hashicorp;
use crate::config::parse::{ParseError, choose};
use crate::membership::{VersionRange, Versions};

/// The wire format of a cluster. All nodes must use the same format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Wire {
    /// This library's own format.
    #[default]
    Native,
    /// The format of HashiCorp's memberlist, which Consul, Nomad, Serf and Alertmanager also use.
    ///
    /// Protocol versions 1 to 5 are supported. `docs/reference/hashicorp.md` has the main limitations. These are
    /// the remaining differences from the native format:
    ///
    /// - A message has at most 20 MiB, or slightly less with a key. It does not identify its sender, so
    ///   `UserBytes::from` contains only an address. The messages of Consul servers and of Alertmanager arrive as
    ///   untyped bytes.
    /// - A node can have either tags or opaque metadata, but not both. Tags use Serf's encoding. `serf rtt` and
    ///   `serf reachability` have no information about the node.
    /// - A join is refused if a member at another address has the joining node's name. The name becomes available
    ///   when that member has left, or has been dead for `dead_node_reclaim_time`.
    /// - A joining node cannot withdraw. If its `admit` actor rejects a merge, `join` fails, but the seed has
    ///   already added the node, and the two sides merge seconds later. Reject each unwanted member as well, or run
    ///   the check on the seeds.
    /// - A push/pull carries only the first of the application's shared states.
    /// - The settings `own_verdicts`, `early_verdicts`, `weigh_accusers` and `frozen_host_limit` have no effect.
    /// - There are no packet streams, so a node in TCP-only mode fails to start.
    /// - Cluster-wide commands, such as `rotate_cluster`, are refused.
    /// - Peers do not report that they have rejected a key. A node therefore does not fall back from the key in its
    ///   keyring file to its configured key.
    /// - With protocol version 1, all nodes must use the same port.
    HashiCorp,
}

impl FromStr for Wire {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        choose(text, "wire", &[("native", Self::Native), ("hashicorp", Self::HashiCorp)])
    }
}

/// Generates one method per row. A row has a doc comment, a method name, and the value for each format.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $name:ident: $native:literal $hashicorp:literal)*) => {
        impl Wire {
            $($(#[$doc])*
            pub const fn $name(self) -> bool {
                match self {
                    Self::Native => $native,
                    Self::HashiCorp => $hashicorp,
                }
            })*
        }
    };
}

// Columns: native, HashiCorp.
capabilities! {
    /// Returns whether this format identifies each start of a node as a distinct instance, with a random ID
    /// and a start time.
    ///
    /// Without instances, a node is identified only by its name. A message about the node may then date from
    /// before a restart.
    has_instances: true false
    /// Returns whether suspect and dead messages include the evidence for the suspicion.
    has_evidence: true false
    /// Returns whether application messages include a kind, which identifies their type.
    has_typed_messages: true false
    /// Returns whether tags have their own field. Otherwise they are stored in the metadata, in Serf's
    /// encoding.
    has_tags: true false
    /// Returns whether a push/pull carries multiple application states, identified by key. Otherwise it
    /// carries a single state.
    has_keyed_states: true false
    /// Returns whether a joining node can inspect the peer's push/pull response first, and then decide
    /// whether to join the cluster.
    has_tentative_joins: true false
    /// Returns whether a joining node can ask the peer whether that peer was ever ready, and whether it can dial the
    /// node.
    has_join_checks: true false
    /// Returns whether a push/pull can request only the member records that the node lacks.
    has_partial_states: true false
    /// Returns whether members [relay](super::relay) broadcasts along a tree.
    has_relays: true false
    /// Returns whether packets can travel over [streams](super::packet_stream).
    has_packet_streams: true false
    /// Returns whether messages between two nodes use links, which order and acknowledge them. Otherwise each
    /// message opens its own connection.
    has_links: true false
    /// Returns whether streams consist of length-prefixed frames.
    has_framed_streams: true false
    /// Returns whether one node can change the keys and labels of the whole cluster.
    has_key_rotation: true false
    /// Returns whether only the intended receiver accepts an encrypted packet. Otherwise every node that has
    /// the key accepts the packet.
    encrypts_for_one_receiver: true false
    /// Returns whether encryption nonces start at a random value. This is necessary if all nodes encrypt with
    /// the same key, because their nonces would otherwise collide.
    has_random_nonces: false true
    /// Returns whether an undecodable message is skipped. Otherwise the rest of its packet is dropped too.
    skips_bad_messages: false true
    /// Returns whether a node may omit itself from the member list in its push/pull response while it is
    /// still starting.
    answers_while_starting: false true
    /// Returns whether addresses must keep their original encoding (4 or 16 bytes). This is necessary if
    /// nodes compare addresses byte by byte.
    keeps_address_form: false true
    /// Returns whether an address may omit its port, in which case the receiver uses its own port.
    has_default_port: false true
    /// Returns whether nodes forget a dead member after `gossip_to_the_dead_time`. If so, a later message
    /// about that member is treated as if the member had never been seen.
    forgets_the_dead_early: false true
    /// Returns whether one member with incompatible versions causes a whole push/pull state to be rejected,
    /// even if that member is dead.
    checks_versions_of_the_dead: false true
}

impl Wire {
    /// Returns the range of protocol versions that this wire format supports. The result also includes the
    /// version that the node uses. With the HashiCorp format, the node uses version `chosen`. The native
    /// format ignores `chosen`.
    pub fn protocol_versions(self, chosen: u8) -> VersionRange {
        match self {
            Self::Native => Versions::CURRENT.protocol,
            Self::HashiCorp => VersionRange {
                min: *hashicorp::PROTOCOLS.start(),
                max: *hashicorp::PROTOCOLS.end(),
                current: chosen,
            },
        }
    }

    /// Returns the maximum size of an application message on a stream, in bytes. Memberlist silently drops
    /// larger messages. `protocol` is the memberlist protocol version that this node uses.
    #[inline]
    pub fn max_message(self, protocol: u8, has_keys: bool) -> usize {
        match self {
            Self::Native => usize::MAX,
            Self::HashiCorp => hashicorp::packet::max_message(protocol, has_keys),
        }
    }

    /// Returns the maximum size of the application state in a push/pull, in bytes.
    pub fn max_state(self) -> usize {
        match self {
            Self::Native => usize::MAX,
            Self::HashiCorp => hashicorp::packet::MAX_TAKEN,
        }
    }
}
