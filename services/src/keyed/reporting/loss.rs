//! The reasons why the state of an actor can be lost.

/// The reason for a loss. [`advice`](Self::advice) explains each variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    NoSuccessor,
    Incompatible,
    Conflict,
    HostStopped,
    /// The count is an upper bound, because the unsaved requests may have changed nothing.
    Unsaved,
    /// The count is an upper bound, because a silent store may have the states, or another leaving host may count them too.
    Unconfirmed,
}

impl Loss {
    pub(crate) const ALL: [Self; 6] = [
        Self::NoSuccessor,
        Self::Incompatible,
        Self::Conflict,
        Self::HostStopped,
        Self::Unsaved,
        Self::Unconfirmed,
    ];

    /// Returns the value of the metric label `reason`.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::NoSuccessor => "no_successor",
            Self::Incompatible => "incompatible",
            Self::Conflict => "conflict",
            Self::HostStopped => "host_stopped",
            Self::Unsaved => "unsaved",
            Self::Unconfirmed => "unconfirmed",
        }
    }

    /// Returns the explanation that is logged with the lost states.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::NoSuccessor => {
                "no successor fetched them in time; start the new replica first, or allow a longer leave"
            }
            Self::Incompatible => "their previous owner still used `hand_over`",
            Self::Conflict => "another host had the same keys, so they may be outdated",
            Self::Unsaved => {
                "with `back_up_every`, at most this many have lost the changes since their last save"
            }
            Self::Unconfirmed => {
                "no staying host has confirmed a copy, so at most this many are gone; allow a longer leave"
            }
            Self::HostStopped => "the node shut down without `leave`",
        }
    }
}
