//! The operations that are counted, and the processes that take part in each.

use crate::Error;
use crate::workload::{LANES, Size};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Send,
    SendJson,
    SendEnums,
    SendToFunction,
    SendConcurrent,
    SendStruct,
    SendEncrypted,
    SendRecipient,
    SendTo,
    Ask,
    AskLoopback,
    AskAddress,
    AskThread,
    AskRefused,
    AskEncrypted,
    Keyed,
    KeptState,
    KeyedRead,
    KeptRead,
    Topic,
    MapRead,
    MapWrite,
    CellRead,
    SessionRead,
    SessionChange,
    SessionCreate,
    RateLimit,
}

impl Operation {
    pub(crate) const ALL: [Self; 27] = [
        Self::Send,
        Self::SendJson,
        Self::SendEnums,
        Self::SendToFunction,
        Self::SendConcurrent,
        Self::SendStruct,
        Self::SendEncrypted,
        Self::SendRecipient,
        Self::SendTo,
        Self::Ask,
        Self::AskLoopback,
        Self::AskAddress,
        Self::AskThread,
        Self::AskRefused,
        Self::AskEncrypted,
        Self::Keyed,
        Self::KeptState,
        Self::KeyedRead,
        Self::KeptRead,
        Self::Topic,
        Self::MapRead,
        Self::MapWrite,
        Self::CellRead,
        Self::SessionRead,
        Self::SessionChange,
        Self::SessionCreate,
        Self::RateLimit,
    ];

    pub(crate) fn parse(name: &str) -> Result<Self, Error> {
        let known = Self::ALL.into_iter().find(|operation| operation.name() == name);
        let names = Self::ALL.map(Self::name).join(", ");
        Ok(known.ok_or(format!("unknown operation {name:?}; choose from {names}"))?)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::SendJson => "send-json",
            Self::SendEnums => "send-enums",
            Self::SendToFunction => "send-function",
            Self::SendConcurrent => "send-concurrent",
            Self::SendStruct => "send-struct",
            Self::SendEncrypted => "send-encrypted",
            Self::SendRecipient => "send-recipient",
            Self::SendTo => "send-to",
            Self::Ask => "ask",
            Self::AskLoopback => "ask-loopback",
            Self::AskAddress => "ask-address",
            Self::AskThread => "ask-thread",
            Self::AskRefused => "ask-refused",
            Self::AskEncrypted => "ask-encrypted",
            Self::Keyed => "keyed",
            Self::KeptState => "kept-state",
            Self::KeyedRead => "keyed-read",
            Self::KeptRead => "kept-read",
            Self::Topic => "topic",
            Self::MapRead => "map-read",
            Self::MapWrite => "map-write",
            Self::CellRead => "cell-read",
            Self::SessionRead => "session-read",
            Self::SessionChange => "session-change",
            Self::SessionCreate => "session-create",
            Self::RateLimit => "rate-limit",
        }
    }

    /// Returns whether the caller gets no response from the handler.
    pub(crate) fn is_one_way(self) -> bool {
        matches!(
            self,
            Self::Send
                | Self::SendJson
                | Self::SendEnums
                | Self::SendToFunction
                | Self::SendConcurrent
                | Self::SendStruct
                | Self::SendEncrypted
                | Self::SendRecipient
                | Self::SendTo
                | Self::Topic
        )
    }

    /// Returns whether each call sends at least 64 bytes to every counted peer.
    pub(crate) fn has_payload(self) -> bool {
        !matches!(self, Self::KeyedRead | Self::KeptRead | Self::RateLimit)
    }

    pub(crate) fn is_encrypted(self) -> bool {
        matches!(self, Self::SendEncrypted | Self::AskEncrypted)
    }

    /// Expensive operations make fewer calls, which keeps a run short.
    pub(crate) fn size(self) -> Size {
        let (lanes, warm_up_rounds, counted_rounds) = match self {
            Self::SendRecipient | Self::SendTo => (1, 80 * LANES as u64, 64 * LANES as u64),
            Self::AskLoopback | Self::AskAddress | Self::AskThread => (1, 128, 1024),
            Self::AskRefused | Self::CellRead => (1, 16, 256),
            Self::AskEncrypted => (1, 16, 128),
            Self::KeyedRead | Self::KeptRead => (16, 4, 32),
            Self::SessionCreate => (LANES, 8, 64),
            // The warm-up fills a topic's buffer of 4,096 recent messages.
            _ => (LANES, 80, 64),
        };
        Size { lanes, warm_up_rounds, counted_rounds }
    }

    /// Returns the processes that run. Each role is also the name of its node.
    pub(crate) fn roles(self) -> &'static [&'static str] {
        match self {
            Self::KeptState | Self::KeptRead | Self::SessionCreate => &[CALLER, HANDLER, BACKUP],
            _ => &[CALLER, HANDLER],
        }
    }

    /// Returns the processes that work for each call.
    pub(crate) fn counted_roles(self) -> &'static [&'static str] {
        match self {
            Self::AskLoopback | Self::AskRefused => &[CALLER],
            Self::MapRead | Self::CellRead | Self::SessionRead => &[CALLER],
            Self::KeptRead => &[CALLER, HANDLER],
            _ => self.roles(),
        }
    }
}

pub(crate) const CALLER: &str = "caller";

/// The process with the actor, the subscriber, the other copy of a map, or the keys of the rate limiter.
pub(crate) const HANDLER: &str = "handler";

/// The process with the backup of a kept state, or with the third copy of the sessions.
pub(crate) const BACKUP: &str = "backup";
