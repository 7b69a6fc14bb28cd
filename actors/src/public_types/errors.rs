//! The errors that a program can get, one type for each kind of call.

use std::io;
use std::net::SocketAddr;

pub use memberlist_protocol::config::ConfigError;
use memberlist_protocol::gossip::queue::TooLarge;
pub use memberlist_protocol::membership::member::MemberError;
use memberlist_protocol::util::text::Shown;
pub use memberlist_protocol::wire::state::Refusal;

/// The error of a start. Nothing of the node is left running or bound.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An invalid setting.
    #[error("bad setting: {0}")]
    Config(#[from] ConfigError),
    /// The keyring file cannot be used. The node does not start with its configured key instead, which may be an old one.
    #[error("the keyring file {file} {why}")]
    KeyringFile {
        /// The path of the file.
        file: String,
        /// The reason, and the remedy. It contains no key.
        why: String,
    },
    /// The address could not be bound.
    #[error("cannot bind {0}: {1}; choose a free port on an address of this host")]
    Bind(SocketAddr, #[source] io::Error),
    /// Never returned: a start needs no actix system.
    #[doc(hidden)]
    #[error("no actix system runs on this thread")]
    NoSystem,
    /// A value cannot be shared: its key, and the reason.
    #[error("cannot share {0:?}: {1}")]
    Share(&'static str, #[source] ShareError),
    /// An actor that was given to the builder does not run: the messages or events that it was for.
    #[error(
        "the actor for {0} has stopped; start it in an actix system that keeps running, for example with #[actix::main]"
    )]
    ActorStopped(String),
    /// Two types of messages that are to be served have the same [`KIND`](crate::PeerMessage::KIND) and other fields.
    #[error("{} and {} are both called {kind:?}: give one of them a KIND of its own", .types[0], .types[1])]
    SameKind {
        /// Their KIND.
        kind: &'static str,
        /// Their names.
        types: [&'static str; 2],
    },
    /// The node's thread could not be started, or has stopped.
    #[error("the node's thread could not be started: {0}")]
    Thread(#[source] io::Error),
}

memberlist_protocol::debug_as_display!(StartError);

/// The error of joining one seed, or all of them.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// There were no seeds.
    #[error("no seeds were given")]
    NoSeeds,
    /// A seed is not `host:port`, `host` or `name/host:port`.
    #[error("bad seed {seed:?}: {}", why(.seed, .reason))]
    BadSeed {
        /// The seed, cut to 300 characters.
        seed: String,
        /// The mistake in it.
        reason: &'static str,
    },
    /// A source of seeds returned none.
    #[error("the seed source returned no seeds: {0}")]
    Source(String),
    /// The name could not be resolved.
    #[error("cannot resolve {0}")]
    Resolve(String),
    /// The address is outside [`Config::cidrs_allowed`](crate::Config::cidrs_allowed). It was not dialled.
    #[error("{0} is outside the networks that cidrs_allowed names")]
    NotAllowed(SocketAddr),
    /// The address could not be reached.
    #[error("{0} cannot be reached: {1}")]
    Unreachable(SocketAddr, String),
    /// The other node closed the connection without an answer, as nodes do that have another label or key.
    #[error("{0} closed the connection without an answer: check wire, label, key and version on both sides")]
    NoAnswer(SocketAddr),
    /// The answer was not understood.
    #[error("the answer of {0} was not understood: {1}")]
    Garbled(SocketAddr, String),
    /// There is no TLS between the two nodes: one of them does not use it, or does not accept the other's certificate.
    #[error("no TLS with {0}: {1}")]
    Tls(SocketAddr, String),
    /// The other node, or this one, has refused the join.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The seed is this node itself.
    #[error("the seed is this node itself")]
    Oneself,
    /// There was no answer in time.
    #[error("no answer in time")]
    Timeout,
    /// No seed could be joined; each with its error.
    #[error("no seed could be joined: {}", failures(.0))]
    NoneReached(Vec<(String, JoinError)>),
    /// The node is overloaded. Try again.
    #[error("the node is overloaded; retry later")]
    Busy,
    /// The request was lost when an actor of the node was restarted. Try again.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

memberlist_protocol::debug_as_display!(JoinError);

/// The reason why a seed is invalid, with the correct form.
pub(crate) fn why(seed: &str, reason: &str) -> String {
    match seed.parse::<memberlist_protocol::config::address::Seed>() {
        Err(error) if error.reason == reason => error.why(),
        // It has been cut.
        _ => reason.to_owned(),
    }
}

/// The first seeds and their errors, each cut where a log line would get too long.
pub(crate) fn failures(failed: &[(String, JoinError)]) -> String {
    /// Seeds that a line names.
    const MAX: usize = 10;
    /// Characters of a seed.
    const SEED: usize = 80;
    /// Characters of its error.
    const ERROR: usize = 200;
    let mut text: Vec<String> = failed
        .iter()
        .take(MAX)
        .map(|(seed, error)| match error.to_string() {
            // Most seeds are addresses, and some errors begin with theirs.
            error if error.starts_with(&format!("{seed} ")) => Shown(&error, ERROR).to_string(),
            error => format!("{}: {}", Shown(seed, SEED), Shown(&error, ERROR)),
        })
        .collect();
    if failed.len() > MAX {
        text.push(format!("and {} more", failed.len() - MAX));
    }
    text.join("; ")
}

/// The node has stopped.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped")]
pub struct Stopped;

memberlist_protocol::debug_as_display!(Stopped);

/// The error of a change of this node's own record, or of a dead member's.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// Metadata and tags together are too large, or a ping's payload is. Nothing has changed.
    #[error("the tags and metadata, or the ping payload, are too large: {len} bytes (max {max})")]
    TooLarge {
        /// Bytes on the wire.
        len: usize,
        /// Bytes allowed.
        max: usize,
    },
    /// The node has left. It can change its record once it has joined again.
    #[error("the node has left the cluster; join again first")]
    Left,
    /// There is no member of that name. Nothing has changed.
    #[error("there is no member of that name")]
    Unknown,
    /// The member is alive, may still refute, or is this node itself. Nothing has changed.
    #[error("the member has not been declared dead; stop it, and retry when it is dead")]
    StillAlive,
    /// The node is overloaded. Nothing has changed; try again.
    #[error("the node is overloaded; retry later")]
    Busy,
    /// The request was lost when an actor of the node was restarted. Nothing has changed; try again.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

memberlist_protocol::debug_as_display!(UpdateError);

/// The error of a message that was not queued.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The queue is full: back-pressure, not a failure. Try again.
    #[error("the send queue is full; retry later")]
    Full,
    /// The message is larger than ever allowed.
    #[error("the message has {len} bytes; at most {max} fit")]
    TooLarge {
        /// Bytes of the message.
        len: usize,
        /// Bytes allowed.
        max: usize,
    },
    /// The address is outside the networks of [`Config::cidrs_allowed`](crate::Config::cidrs_allowed).
    #[error("{0} is outside the networks in cidrs_allowed")]
    NotAllowed(SocketAddr),
    /// The message has a type, and the cluster uses HashiCorp's wire ([`Wire`](crate::Wire)), which has none. Send bytes.
    #[error("cannot send the typed message {0} over HashiCorp's wire protocol; send bytes instead")]
    Untyped(&'static str),
    /// The peer is not present any more.
    #[error("the peer is no longer a member of the cluster")]
    Gone,
    /// This node is leaving the cluster: only what was sent before is still delivered.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The message could not be encoded, with the error of its `Serialize`; or no node could decode it, with the reason.
    #[error("the message cannot be encoded: {0}")]
    Encode(String),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

memberlist_protocol::debug_as_display!(SendError);

impl From<TooLarge> for SendError {
    fn from(TooLarge { len, max }: TooLarge) -> Self {
        Self::TooLarge { len, max }
    }
}

/// The error of sharing a value or changing it. Nothing has changed then.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShareError {
    /// The value might not fit: see [`Shared`](crate::Shared). Or one entry of a map is too large.
    #[error("the shared value or its entry is too large: up to {len} bytes (max {max})")]
    TooLarge {
        /// The most bytes that the value and the change may take together.
        len: usize,
        /// Bytes allowed.
        max: usize,
    },
    /// The write would exceed the [budget](crate::MapOptions::max_bytes) of the map, or else
    /// [`Config::max_shared_state`](crate::Config::max_shared_state).
    #[error(
        "the shared value is full: its budget is {max} bytes, and {tombstones} removed keys count until their \
         tombstones expire; set a TTL, or raise max_bytes (max_shared_state for a value without options)"
    )]
    Full {
        /// Bytes allowed.
        max: usize,
        /// The number of removed keys that still take room.
        tombstones: usize,
    },
    /// The node has that many maps, sets, cells and counters already.
    #[error("too many shared maps, sets, cells and counters (max {0}); close or combine some")]
    TooMany(usize),
    /// The name is empty or too long.
    #[error("invalid name of a shared value: {len} bytes (allowed: 1 to {max})")]
    Name {
        /// Its bytes.
        len: usize,
        /// Bytes allowed.
        max: usize,
    },
    /// The value is shared by another node, or this node shares another one with the same [`KEY`](crate::SharedValue::KEY),
    /// or with the same name and other types.
    #[error(
        "this value is already shared, or its name is in use with other types or options; use another name"
    )]
    Taken,
    /// The change was made inside of [`Shared::read`](crate::Shared::read), which would wait for itself.
    #[error("a shared value cannot change while it is read")]
    Reading,
    /// The thread that merges could not be started.
    #[error("cannot start the thread of the shared value: {0}")]
    Thread(String),
    /// The holders of the map have incompatible key or value types.
    #[error(
        "cannot open the shared value {name:?}, because {holder} has incompatible types: {why}; wrap values in \
         `Json` before changing them, or use a new name"
    )]
    OtherTypes {
        /// The name of the map.
        name: String,
        /// One member that has the other types.
        holder: String,
        /// The first difference.
        why: String,
    },
    /// The map's [file](crate::MapOptions::persist) is damaged, foreign, locked or not writable.
    #[error("cannot use the file {path} for a shared value: {why}")]
    File {
        /// The path of the file.
        path: String,
        /// The cause.
        why: String,
    },
    /// The [options](crate::MapOptions) cannot be used, for the given reason.
    #[error("invalid options for a shared value: {0}")]
    Options(&'static str),
    /// The key type, which is named, contains a `HashMap` or a `HashSet`.
    #[error("equal keys of type {0} have different encodings; use BTreeMap or BTreeSet in keys")]
    UnorderedKey(&'static str),
    /// The value was [closed](crate::SharedMap::close) on this node.
    #[error("the shared value is closed on this node")]
    Closed,
    /// No later write time exists, because this node's clock is at the end of its range.
    #[error("cannot write to the shared value: this host's clock is out of range")]
    Clock,
    /// The change cannot be sent to the others.
    #[error(transparent)]
    Send(#[from] SendError),
}

memberlist_protocol::debug_as_display!(ShareError);

/// The error of a request without a response.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The request was not queued.
    #[error("the request was not sent: {0}")]
    Send(SendError),
    /// The request was queued, but not delivered.
    #[error(transparent)]
    NotSent(NotSent),
    /// There was no response in time. The request may have been handled all the same, or still be: a handler does not begin
    /// after the deadline, but what it has begun goes on.
    #[error("the request timed out; the peer may have handled it")]
    Timeout,
    /// The peer's handler stopped, or panicked, before it answered.
    #[error("the peer's handler stopped or panicked before it replied")]
    HandlerGone,
    /// The body of an upload failed, with its own error.
    #[error("the body cannot be read: {0}")]
    Body(String),
    /// The response is not a `Result` of the message's type here, with the reason.
    #[error("the answer cannot be read: {0}")]
    Reply(String),
    /// No node can have the name or the address. Nothing was sent.
    #[error("invalid target of the request: {0}")]
    Target(MemberError),
}

memberlist_protocol::debug_as_display!(AskError);

/// The error of a message that was queued, but not delivered.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The message was surely not delivered; a broadcast, not to each member.
    #[error("not sent: {0}")]
    Never(Cause),
    /// The message may have been delivered.
    #[error("delivery unknown: {0}")]
    Unknown(Cause),
}

memberlist_protocol::debug_as_display!(NotSent);

/// The reason why a message was not delivered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// A queue was full.
    #[error("a queue is full")]
    Busy,
    /// The peer has no handler for such messages; or only handlers that need the sender
    /// ([`Cluster::serve_from`](crate::Cluster::serve_from)), and it has had no answer from this node at the address
    /// that the messages come from.
    #[error("the peer has no handler for the message, or none that accepts it from this address")]
    NoHandler,
    /// The handler there has another type, which the bytes do not fit.
    #[error("the peer cannot decode the message; check that both nodes use compatible types")]
    Undecodable,
    /// The peer could not be reached, or the connection broke.
    #[error("the connection to the peer is lost")]
    LinkLost,
    /// The peer has left.
    #[error("the peer has left")]
    PeerLeft,
    /// The peer is dead.
    #[error("the peer is dead")]
    PeerDead,
    /// Another instance of the peer has taken its place.
    #[error("the peer has restarted")]
    Replaced,
    /// The message is larger than the peer allows: its limits are lower than this node's.
    #[error("the message exceeds the peer's size limit")]
    TooLarge,
    /// The deadline of the message has passed.
    #[error("the deadline of the message has passed")]
    Expired,
    /// The network did not take the message.
    #[error("the network rejected the message")]
    Network,
    /// A newer broadcast has replaced the message.
    #[error("a newer broadcast has replaced the message")]
    Invalidated,
    /// The message was lost when an actor was restarted.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The peer is unreachable: see [`View::is_unreachable`](crate::View::is_unreachable).
    #[error("the peer is unreachable: its host is silent")]
    Unreachable,
}

memberlist_protocol::debug_as_display!(Cause);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_error_names_each_seed_with_its_reason_and_is_cut() {
        let resolve = JoinError::Resolve("db: no such name".into());
        let refused = JoinError::Unreachable("10.0.0.2:7".parse().unwrap(), "refused".into());
        let some = vec![
            ("db:1".to_owned(), resolve),
            ("10.0.0.1".to_owned(), JoinError::Timeout),
            ("10.0.0.2:7".to_owned(), refused),
        ];
        assert_eq!(
            JoinError::NoneReached(some).to_string(),
            "no seed could be joined: db:1: cannot resolve db: no such name; 10.0.0.1: no answer in time; \
             10.0.0.2:7 cannot be reached: refused"
        );
        let long = || ("x ".repeat(10_000), JoinError::Resolve("y".repeat(10_000)));
        let text = JoinError::NoneReached((0..1000).map(|_| long()).collect()).to_string();
        assert!(text.len() < 3200 && text.ends_with("; and 990 more"), "{} bytes: {text}", text.len());
    }
}
