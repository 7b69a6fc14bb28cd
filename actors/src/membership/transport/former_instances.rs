//! Tracks this node's previous instances.
//!
//! After this node restarts, peers keep encrypting packets for its previous instance until they learn of the
//! restart. This node cannot decrypt those packets, but should not report them as forged.

use std::time::{Duration, Instant};

use memberlist_protocol::wire::packet::PacketCodec;

/// How long peers are expected to take to learn that this node has restarted. After this period, a packet
/// addressed to the previous instance is treated as a replay.
const PROPAGATION_PERIOD: Duration = Duration::from_secs(60);

/// How long after startup this node may still learn of its previous instances from peers.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Maximum number of this node's previous instances to remember. More than one is needed because, during a
/// crash loop, peers may still address any of the last few instances.
const MAX_INSTANCES: usize = 4;

/// The intended recipient of a packet that cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Addressee {
    /// The packet is for a previous instance of this node.
    Former,
    /// The packet may be for a previous instance of this node. This node has only just started, so it may not
    /// have learned of all its previous instances yet.
    PossiblyFormer,
    /// The packet is not for any known instance of this node.
    Nobody,
}

/// This node's previous instances, that is, its earlier starts.
pub(crate) struct FormerInstances {
    /// The time at which this node started.
    start: Instant,
    /// Oldest first.
    instances: Vec<FormerInstance>,
}

struct FormerInstance {
    /// The instance number.
    run: u64,
    /// The time at which this node learned of the instance.
    learned_at: Instant,
}

impl FormerInstances {
    pub(crate) fn new(start: Instant) -> Self {
        Self { start, instances: Vec::new() }
    }

    /// Records that `run` is the number of a previous instance.
    pub(crate) fn note(&mut self, run: u64, now: Instant) {
        if self.instances.iter().any(|instance| instance.run == run) {
            return;
        }

        if self.instances.len() == MAX_INSTANCES {
            self.instances.remove(0);
        }
        self.instances.push(FormerInstance { run, learned_at: now });
    }

    /// Returns the intended recipient of a packet that cannot be decrypted.
    pub(crate) fn addressee(&mut self, codec: &PacketCodec, packet: &mut [u8], now: Instant) -> Addressee {
        self.instances
            .retain(|instance| now.saturating_duration_since(instance.learned_at) < PROPAGATION_PERIOD);

        if self.instances.iter().any(|instance| codec.is_for(instance.run, packet)) {
            Addressee::Former
        } else if now.saturating_duration_since(self.start) < STARTUP_PERIOD {
            Addressee::PossiblyFormer
        } else {
            Addressee::Nobody
        }
    }
}
