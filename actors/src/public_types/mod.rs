//! Public data types: errors, events, join states, and requests to the application.

pub(crate) mod address;
pub(crate) mod delegate_requests;
pub(crate) mod display;
pub(crate) mod embedded;
pub(crate) mod errors;
pub(crate) mod events;
pub(crate) mod handler_span;
pub(crate) mod join_state;
pub(crate) mod json;
pub(crate) mod leave_report;
pub(crate) mod link_observer;
pub(crate) mod message_type;
pub(crate) mod peer_message;
pub(crate) mod readable;
pub(crate) mod readiness;
pub(crate) mod replication;
pub(crate) mod serialize;
pub(crate) mod trace_hook;
pub(crate) mod upload;

pub(crate) use self::delegate_requests::*;
pub(crate) use self::errors::*;
pub(crate) use self::events::*;
pub(crate) use self::join_state::*;
pub(crate) use self::replication::*;
