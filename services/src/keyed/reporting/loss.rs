//! The reasons why the state of an actor can be lost.

/// The reason for a loss. [`advice`](Self::advice) explains each variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Loss {
    NoSuccessor,
    SlowActor,
    Incompatible,
    Unencodable,
    TooLarge,
    Panic,
    FailedStart,
    Conflict,
    LostLease,
    HostStopped,
    /// The count is an upper bound, because the unsaved requests may have changed nothing.
    Unsaved,
    /// The count is an upper bound, because a silent store may have the states, or another leaving host may count them too.
    Unconfirmed,
}

impl Loss {
    pub(crate) const ALL: [Self; 12] = [
        Self::NoSuccessor,
        Self::SlowActor,
        Self::Incompatible,
        Self::Unencodable,
        Self::TooLarge,
        Self::Panic,
        Self::FailedStart,
        Self::Conflict,
        Self::LostLease,
        Self::HostStopped,
        Self::Unsaved,
        Self::Unconfirmed,
    ];

    /// Returns the value of the metric label `reason`.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::NoSuccessor => "no_successor",
            Self::SlowActor => "slow_actor",
            Self::Incompatible => "incompatible",
            Self::Unencodable => "unencodable",
            Self::TooLarge => "too_large",
            Self::Panic => "panic",
            Self::FailedStart => "failed_start",
            Self::Conflict => "conflict",
            Self::LostLease => "lost_lease",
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
            Self::SlowActor => {
                "their actors did not stop in time; allow a longer leave, `stop_within` or lease"
            }
            Self::Incompatible => {
                "this release cannot read them; add `migrate_from`, and use `Json` for types that change"
            }
            Self::Unencodable => {
                "they cannot be encoded; change the type of `hand_over`, or wrap it in `Json`"
            }
            Self::TooLarge => "the states of one slot must fit into 4 MiB and into `max_message_size`",
            Self::Panic => "their actors panicked",
            Self::FailedStart => "their actors could not be resumed within the idle timeout",
            Self::Conflict => "another host had the same keys, so they may be outdated",
            Self::Unsaved => {
                "with `back_up_every`, at most this many have lost the changes since their last save"
            }
            Self::Unconfirmed => {
                "no staying host has confirmed a copy, so at most this many are gone; allow a longer leave"
            }
            Self::LostLease => "the lease expired",
            Self::HostStopped => {
                "the host stopped without a handoff, after a panic, a hung thread or a shutdown \
                    without `leave`"
            }
        }
    }
}
