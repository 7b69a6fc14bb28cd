//! The messages between callers and hosts of keyed actors. All messages except [`Answer`] are addressed to a
//! specific host, identified by its registration number.

use actix::Message;
use actix_memberlist::internal::{Embedded, encode_message};
use actix_memberlist::peer_messages::Lane;
use actix_memberlist::{Json, PeerMessage, from_bytes, to_bytes};
use bytes::Bytes;
use ecow::EcoString;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::payload::Payload;
use crate::placement::hashing::HostId;

/// A bit in a request's ticket, which is set if a keyed actor has sent the request.
pub(crate) const IS_NESTED: u64 = 1 << 63;

/// A request for the actor of a key. It has the same `KIND` as the application's message.
#[derive(Serialize, Deserialize)]
#[serde(bound = "M: PeerMessage")]
pub(crate) struct Deliver<M> {
    pub(crate) key: EcoString,
    /// The ID that matches an [`Answer`] to this request.
    pub(crate) ticket: u64,
    pub(crate) body: Payload,
    /// Always `None`. The field only adds `M` to the message schema. The link can then check that `body` has
    /// the handler's message type. The box keeps the size of `M` out of the envelope.
    pub(crate) of: Option<Box<Embedded<M>>>,
}

impl<M: PeerMessage> Message for Deliver<M> {
    type Result = Reply<M>;
}

impl<M: PeerMessage> PeerMessage for Deliver<M> {
    const KIND: &'static str = M::KIND;
    const IS_LIBRARY: bool = true;
    const LANE: Lane = M::LANE;
    const IS_ENVELOPE: bool = true;
    const DERIVED_IN: Option<&'static str> = M::DERIVED_IN;
}

/// A request that the key's host handles itself. The result is whether the key had a state.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "bool")]
#[peer_message(library, kind = "services.delete-state/1")]
pub(crate) struct DeleteState;

/// The response to [`Deliver`].
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub(crate) struct Reply<M: PeerMessage> {
    /// The outcome of the request, or `None` if it will be sent later in an [`Answer`].
    pub(crate) outcome: Option<Outcome>,
    /// Always `None`. As in [`Deliver`], the field exists only to include the result type in the message
    /// schema.
    pub(crate) of: Option<Box<Embedded<M, M::Result>>>,
}

/// The outcome of a request, sent separately if the [`Reply`] did not include it.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(library, kind = "services.answer/1")]
pub(crate) struct Answer {
    pub(crate) ticket: u64,
    pub(crate) outcome: Outcome,
}

/// The outcome of a request to a keyed actor, as reported by the key's host.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The actor's encoded result.
    Done(Payload),
    /// The actor started handling the request, but the handler did not produce a result.
    Interrupted,
    /// The actor's result cannot be sent to the caller. The string gives the reason.
    Unsendable(String),
    /// The host rejected the request before any actor started handling it.
    Refused(Refusal),
}

/// The reason why a host did not pass a request to an actor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// The key's slot belongs to another host. Contains the ID of that host, or `None` if the responding host
    /// does not know the owner.
    Elsewhere(Option<HostId>),
    /// The key's slot is moving to this host, and its previous owners have not released it yet.
    Moving,
    /// The host has no lease. The string gives the reason.
    NoLease(String),
    /// The host has lost contact with its peers, which may have taken over the key.
    OutOfTouch,
    /// The actor or its host is overloaded.
    Busy,
    /// The actor was still starting when the request expired.
    Starting,
    /// The actor could not be started. The string is the error or the panic message.
    Start(String),
    /// The host could not decode the application's message.
    Undecodable,
}

/// Wraps any value, so that the message codec can encode it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Value<T>(T);

impl<T> Message for Value<T> {
    type Result = ();
}

impl<T: Serialize + DeserializeOwned + Send + 'static> PeerMessage for Value<T> {
    const KIND: &'static str = "services.value/1";
}

pub(crate) fn encode<T: Serialize + DeserializeOwned + Send + 'static>(value: T) -> Result<Bytes, String> {
    to_bytes(&Value(value)).map_err(|error| error.to_string())
}

pub(crate) fn decode<T: Serialize + DeserializeOwned + Send + 'static>(bytes: &[u8]) -> Result<T, String> {
    from_bytes(bytes).map(|Value(value)| value)
}

/// Encodes an actor's result. If the message is sent as JSON, so is its result.
#[inline]
pub(crate) fn encode_result<M: PeerMessage>(result: M::Result) -> Result<Payload, String> {
    let encoded =
        if M::IS_JSON { encode_message(&Value(Json(result))) } else { encode_message(&Value(result)) };
    encoded.map(Payload).map_err(|error| error.to_string())
}
