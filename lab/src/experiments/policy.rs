//! The two sets of settings that each experiment compares.

use std::time::Duration;

use actix_memberlist::Config;

/// The configuration used by the nodes of an experiment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// The defaults of HashiCorp's memberlist 0.6, with this library's extensions disabled.
    Memberlist,
    /// This library's defaults.
    Ours,
}

impl Policy {
    /// All policies.
    pub const ALL: [Self; 2] = [Self::Memberlist, Self::Ours];

    /// Returns the name used in tables.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memberlist => "memberlist",
            Self::Ours => "ours",
        }
    }

    /// Returns the policy's LAN configuration.
    pub fn config(self) -> Config {
        match self {
            Self::Ours => Config::lan(),
            Self::Memberlist => Config {
                // In memberlist, a helper sends its nack only after the ping timeout, when the requester
                // stops waiting.
                early_nacks: false,
                own_verdicts: false,
                early_verdicts: false,
                count_refusals: false,
                gossip_at_once: false,
                measured_timeouts: false,
                weigh_accusers: false,
                compare_views: false,
                flap_probation: Duration::ZERO,
                flap_limit: 0,
                // In memberlist, a dead member is forgotten when gossip to the dead ends, and no node tries
                // to reconnect.
                dead_retention: Duration::from_secs(30),
                left_retention: Duration::from_secs(30),
                max_tombstones: 0,
                heal_interval: Duration::ZERO,
                ..Config::lan()
            },
        }
    }
}
