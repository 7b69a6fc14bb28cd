//! The operations that are counted, and the processes that take part in each.

use crate::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Send,
    SendJson,
    SendToFunction,
    Ask,
    Keyed,
    KeptState,
    Topic,
    SessionRead,
    SessionChange,
    RateLimit,
}

impl Operation {
    pub(crate) const ALL: [Self; 10] = [
        Self::Send,
        Self::SendJson,
        Self::SendToFunction,
        Self::Ask,
        Self::Keyed,
        Self::KeptState,
        Self::Topic,
        Self::SessionRead,
        Self::SessionChange,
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
            Self::SendToFunction => "send-function",
            Self::Ask => "ask",
            Self::Keyed => "keyed",
            Self::KeptState => "kept-state",
            Self::Topic => "topic",
            Self::SessionRead => "session-read",
            Self::SessionChange => "session-change",
            Self::RateLimit => "rate-limit",
        }
    }

    /// Returns whether the caller gets no response from the handler.
    pub(crate) fn is_one_way(self) -> bool {
        matches!(self, Self::Send | Self::SendJson | Self::SendToFunction | Self::Topic)
    }

    /// Returns the processes that run. Each role is also the name of its node.
    pub(crate) fn roles(self) -> &'static [&'static str] {
        match self {
            Self::KeptState => &[CALLER, HANDLER, BACKUP],
            _ => &[CALLER, HANDLER],
        }
    }

    /// Returns the processes that work for each call.
    pub(crate) fn counted_roles(self) -> &'static [&'static str] {
        match self {
            Self::SessionRead => &[CALLER],
            _ => self.roles(),
        }
    }
}

pub(crate) const CALLER: &str = "caller";

/// The process with the actor, the subscriber, the other copy of the sessions, or the keys of the rate limiter.
pub(crate) const HANDLER: &str = "handler";

pub(crate) const BACKUP: &str = "backup";
