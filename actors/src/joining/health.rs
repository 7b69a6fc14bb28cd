//! The diagnosis of whether a node has joined its cluster, with advice for each fault. The log, the metrics and the
//! CLI's `doctor` command all present this diagnosis.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::membership::Name;

/// The time within which correctly configured replicas find their cluster. It allows for a DNS cache of 30 s, the
/// pause between two searches, and the search period.
pub const START_PERIOD: Duration = Duration::from_secs(60);

/// The remedy for a lookup that has failed without saying that the name does not exist.
pub const DNS_ADVICE: &str =
    "Check the DNS servers of that replica, and the network to them. Leave the seeds as they are.";

/// Whether a node is in its cluster, and if not, why not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinHealth {
    /// The node has joined its peers, or is alone without any sign of a fault.
    Healthy,
    /// The node is still searching, and nothing shows that the search will fail.
    Starting,
    /// The node has left.
    Left,
    /// Seeds have another key, label, version or TLS setting.
    Mismatch {
        /// The side whose settings are probably wrong.
        odd_side: OddSide,
        /// The seeds that refuse the node.
        seeds: Vec<SocketAddr>,
        /// The reason for the first refusal.
        why: String,
    },
    /// A member already has the node's name.
    NameTaken,
    /// The named seed or member of its cluster runs a release that is too old.
    TooOld(Name),
    /// A seed refuses the node for another reason, or refuses one of its peers.
    Refused,
    /// Peers cannot reach the node.
    Unreachable,
    /// A seed's name does not exist, and no other seed lists the node.
    NotInDns,
    /// The lookup of a seed's name has failed, so it is unknown which replicas are running.
    DnsFails,
    /// Too few seeds respond. Contains the addresses that have failed.
    SeedsDown(Vec<SocketAddr>),
    /// The node is alone, because its peers are dead.
    PeersDead,
}

/// The side of a mutual refusal whose settings are probably wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OddSide {
    /// This node and the members that it sees.
    Own,
    /// The nodes that refuse this node.
    Other,
    /// Nothing distinguishes the sides.
    Unknown,
}

impl OddSide {
    /// Returns the side with fewer nodes.
    pub fn by_size(own_size: usize, other_size: usize) -> Self {
        match own_size.cmp(&other_size) {
            Ordering::Less => Self::Own,
            Ordering::Equal => Self::Unknown,
            Ordering::Greater => Self::Other,
        }
    }

    /// Returns the remedy, in which `own` and `other` name the nodes of the two sides. A refusal does not reveal
    /// whether its sender is ready, so the operator must check that.
    pub fn advice(self, own: &str, other: &str) -> String {
        match self {
            Self::Own => {
                format!("Correct the key, label or version of {own}. Do not change the other members.")
            }
            Self::Other => format!(
                "Correct the key, label or version of {other}, unless `/readyz` passes there. In that case, run \
                 `memberlist doctor` there. Never return to a leaked key."
            ),
            Self::Unknown => format!(
                "If `/readyz` passes on {other}, correct the key, label or version of {own}. Otherwise, correct the \
                 side that differs from your intended settings. Never return to a leaked key."
            ),
        }
    }
}

impl JoinHealth {
    /// Returns the remedy for a fault that needs no comparison of two sides.
    pub fn advice(&self) -> Option<&'static str> {
        match self {
            Self::NameTaken => Some("Stop this node, or give it a unique name."),
            Self::TooOld(_) => {
                Some("Upgrade the old node to 0.1.7, or stop it. This node then joins by itself.")
            }
            Self::Refused => Some("The log of the refusing seed names the reason."),
            Self::NotInDns => Some(
                "Check the spelling of the seeds, and that DNS also lists unready replicas \
                 (`publishNotReadyAddresses: true` in Kubernetes). For a cluster without these seeds, run \
                 `memberlist bootstrap` (or start once with MEMBERLIST_BOOTSTRAP=true).",
            ),
            Self::DnsFails => Some(DNS_ADVICE),
            Self::SeedsDown(_) => Some(
                "If replicas are running at the seeds, check the firewall, the port and their `cidrs_allowed`. If they \
                 are gone for good, remove them from the seeds (`kubectl delete pod --force` for a pod on a lost \
                 machine), or run `memberlist bootstrap` (or start once with MEMBERLIST_BOOTSTRAP=true). List every \
                 replica as a seed.",
            ),
            _ => None,
        }
    }
}
