//! The public error types, one for each kind of operation.

use std::io;
use std::net::SocketAddr;

pub use memberlist_protocol::config::ConfigError;
use memberlist_protocol::gossip::queue::TooLarge;
pub use memberlist_protocol::membership::member::MemberError;
use memberlist_protocol::util::text::Shown;
pub use memberlist_protocol::wire::state::Refusal;

/// An error from starting a node. No tasks or sockets are left behind.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A setting is invalid.
    #[error("bad setting: {0}")]
    Config(#[from] ConfigError),
    /// The keyring file cannot be used. The node does not fall back to the configured key, which may be
    /// outdated.
    #[error("the keyring file {file} {why}")]
    KeyringFile {
        /// The path of the file.
        file: String,
        /// A description of why the file cannot be used, and a suggested fix. It never contains a key.
        why: String,
        /// The I/O error, if the file could not be read or written. `why` includes its message.
        source: Option<io::Error>,
    },
    /// The address could not be bound.
    #[error("cannot bind {0}: {1}; choose a free port on an address of this host")]
    Bind(SocketAddr, #[source] io::Error),
    /// A [`Shared`](crate::shared_values::Shared) value cannot be replicated. Contains the value's key and the cause.
    #[error("cannot share {0:?}: {1}")]
    Share(&'static str, #[source] ShareError),
    /// An actor that was registered on the builder has stopped. Contains a description of what the actor was
    /// registered for, such as "member events".
    #[error(
        "the actor for {0} has stopped; start it in an actix system that keeps running, for example with #[actix::main]"
    )]
    ActorStopped(String),
    /// Handlers were registered for two message types that have the same [`KIND`](crate::PeerMessage::KIND)
    /// but different fields.
    #[error("{} and {} have the same KIND {kind:?}; give each type a unique KIND", .types[0], .types[1])]
    SameKind {
        /// The duplicate `KIND`.
        kind: &'static str,
        /// The names of the two types.
        types: [&'static str; 2],
    },
    /// The node's thread could not be started, or has stopped.
    #[error("the node's thread could not be started: {0}")]
    Thread(#[source] io::Error),
}

memberlist_protocol::debug_as_display!(StartError);

/// An error from joining a cluster. It describes either the failure of a single seed or the failure of the
/// whole operation.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// No seeds were given.
    #[error("no seeds were given")]
    NoSeeds,
    /// A seed does not have the form `host:port`, `host` or `name/host:port`.
    #[error("bad seed {seed:?}: {}", explain_bad_seed(.seed, .reason))]
    BadSeed {
        /// The seed, truncated to 300 characters.
        seed: String,
        /// The reason why the seed is invalid.
        reason: &'static str,
    },
    /// A seed source returned no seeds.
    #[error("the seed source returned no seeds: {0}")]
    Source(String),
    /// The name could not be resolved.
    #[error("cannot resolve {0}")]
    Resolve(String),
    /// The address is outside [`Config::cidrs_allowed`](crate::Config::cidrs_allowed), so no connection was
    /// attempted.
    #[error("{0} is outside the networks in cidrs_allowed")]
    NotAllowed(SocketAddr),
    /// The address could not be reached.
    #[error("{0} cannot be reached: {1}")]
    Unreachable(SocketAddr, String),
    /// The seed closed the connection without responding. This usually means that it has a different label or
    /// key, or that its `cidrs_allowed` excludes this node.
    #[error(
        "{0} closed the connection without responding; check that both nodes use the same wire protocol, \
        label, key and version, and that the seed's cidrs_allowed includes this node"
    )]
    NoAnswer(SocketAddr),
    /// The seed's response could not be decoded.
    #[error("cannot decode the response from {0}: {1}")]
    Garbled(SocketAddr, String),
    /// TLS could not be established. Either one node does not use TLS, or one node rejects the other node's
    /// certificate.
    #[error("cannot establish TLS with {0}: {1}")]
    Tls(SocketAddr, String),
    /// The seed or this node refused the join.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// The seed is this node itself.
    #[error("the seed is this node itself")]
    Oneself,
    /// The seed did not respond in time.
    #[error("timed out")]
    Timeout,
    /// No seed could be joined. Contains each seed with its error.
    #[error("no seed could be joined: {}", failures(.0))]
    NoneReached(Vec<(String, JoinError)>),
    /// The node is overloaded. Retry later.
    #[error("the node is overloaded; retry later")]
    Busy,
    /// The operation was lost when an internal actor restarted. It is safe to retry.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The peer admits this node, but was never ready, and one of its own seeds refuses it. This error occurs only in
    /// [`JoinState::Alone`](crate::discover::JoinState::Alone).
    #[error("a seed refuses this peer; see the log of that peer")]
    PeerIsRefused,
    /// The join was waiting for a leave to end when a further leave or a shutdown began.
    #[error("the join was cancelled by a later leave")]
    Left,
}

memberlist_protocol::debug_as_display!(JoinError);

/// Returns an explanation of why a seed address is invalid, including a suggested correction if one is known.
pub(crate) fn explain_bad_seed(seed: &str, reason: &str) -> String {
    // `JoinError::BadSeed` stores no correction, so parse the seed again to obtain the full error.
    match seed.parse::<memberlist_protocol::config::address::Seed>() {
        Err(error) if error.reason == reason => error.why(),
        // The seed was truncated, so parsing it again gives a different result.
        _ => reason.to_owned(),
    }
}

/// Formats the first few failed seeds with their join errors. The text is truncated to fit into a log line.
pub(crate) fn failures(failed: &[(String, JoinError)]) -> String {
    /// Maximum number of seeds to list.
    const MAX_SEEDS: usize = 10;
    const MAX_SEED_CHARS: usize = 80;
    const MAX_ERROR_CHARS: usize = 200;

    let mut parts = Vec::new();
    for (seed, error) in failed.iter().take(MAX_SEEDS) {
        let message = error.to_string();
        let shown_message = Shown(&message, MAX_ERROR_CHARS);
        // Some errors already begin with the seed's address. Do not repeat it.
        if message.starts_with(&format!("{seed} ")) {
            parts.push(shown_message.to_string());
        } else {
            parts.push(format!("{}: {shown_message}", Shown(seed, MAX_SEED_CHARS)));
        }
    }

    if failed.len() > MAX_SEEDS {
        parts.push(format!("and {} more", failed.len() - MAX_SEEDS));
    }
    parts.join("; ")
}

/// The error returned when an operation fails because the node has stopped.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped")]
pub struct Stopped;

memberlist_protocol::debug_as_display!(Stopped);

/// An error from updating this node's tags, metadata or ping payload, or from
/// [`Cluster::force_leave`](crate::Cluster::force_leave).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The tags and metadata, or the ping payload, exceed the size limit. Nothing was changed.
    #[error("the tags and metadata, or the ping payload, are too large: {len} bytes (max {max})")]
    TooLarge {
        /// The encoded size, in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// This node has left the cluster, and must join again first.
    #[error("the node has left the cluster; join again first")]
    Left,
    /// No member has that name. Nothing was changed.
    #[error("there is no member of that name")]
    Unknown,
    /// The member is alive or suspect, or is this node. Nothing was changed.
    #[error("the member has not been declared dead; stop it, and retry when it is dead")]
    StillAlive,
    /// The node is overloaded. Nothing was changed; retry later.
    #[error("the node is overloaded; retry later")]
    Busy,
    /// The operation was lost when an internal actor restarted. Nothing was changed, so it is safe to retry.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
}

memberlist_protocol::debug_as_display!(UpdateError);

/// An error from queueing a message. The message was not sent.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The send queue is full. This is backpressure: retry later, or use
    /// [`Peer::send_wait`](crate::Peer::send_wait).
    #[error("the send queue is full; retry later")]
    Full,
    /// The message exceeds the size limit.
    #[error("the message is too large: {len} bytes (max {max})")]
    TooLarge {
        /// The size of the message, in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The address is outside the networks of [`Config::cidrs_allowed`](crate::Config::cidrs_allowed).
    #[error("{0} is outside the networks in cidrs_allowed")]
    NotAllowed(SocketAddr),
    /// The cluster uses HashiCorp's [wire protocol](crate::Wire), which does not support typed messages.
    /// Contains the message's `KIND`. See `docs/reference/from-memberlist.md` for sending untyped bytes.
    #[error("cannot send the typed message {0} over HashiCorp's wire protocol; send bytes instead")]
    Untyped(&'static str),
    /// The peer is no longer a member: it has left, died or restarted.
    #[error("the peer is no longer a member of the cluster")]
    Gone,
    /// This node is leaving the cluster. Only messages that were queued earlier are still delivered.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The message's `Serialize` failed, or produced bytes that no node could decode. Contains the reason.
    #[error("the message cannot be encoded: {0}")]
    Encode(String),
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The message of an earlier [`send_wait`](crate::Peer::send_wait) has failed, and its [`Sent`](crate::Sent) was
    /// dropped. Contains the outcome of that earlier message.
    #[error("an earlier message has failed: {0}")]
    EarlierFailed(NotSent),
    /// The [address](crate::Address) has arrived before the gossip about its node. Only
    /// [`Remote::send`](crate::Remote::send) returns this error, because the other calls wait.
    #[error("the address's node is not known yet; use send_wait, which waits for it")]
    UnknownNode,
    /// The [`Ring`](crate::Ring) is empty.
    #[error("the key has no owner, because no serving member has the ring's tag")]
    NoOwner,
}

memberlist_protocol::debug_as_display!(SendError);

impl From<TooLarge> for SendError {
    fn from(TooLarge { len, max }: TooLarge) -> Self {
        Self::TooLarge { len, max }
    }
}

/// An error from opening or changing a shared value. The value is unchanged.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ShareError {
    /// A [`Shared`](crate::shared_values::Shared) value could exceed its size limit, or a single map entry is too large.
    #[error("the shared value or its entry is too large: up to {len} bytes (max {max})")]
    TooLarge {
        /// An upper bound on the size after the change, in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The write would exceed the map's [size limit](crate::MapOptions::max_bytes).
    #[error(
        "the shared value is full: its budget is {max} bytes, and {tombstones} removed keys count until their \
         tombstones expire; set a TTL, or raise max_bytes"
    )]
    Full {
        /// The limit, in bytes.
        max: usize,
        /// The number of removed keys that still count towards the limit.
        tombstones: usize,
    },
    /// The node has reached the maximum number of open maps, sets, cells and counters. Contains that maximum.
    #[error("too many shared maps, sets, cells and counters (max {0}); close or combine some")]
    TooMany(usize),
    /// The name is empty or too long.
    #[error("invalid name of a shared value: {len} bytes (allowed: 1 to {max})")]
    Name {
        /// The length of the name, in bytes.
        len: usize,
        /// The maximum length, in bytes.
        max: usize,
    },
    /// The value or its name is already in use. One of the following applies:
    ///
    /// - The `Shared` value is attached to another running node.
    /// - This node shares another value with the same [`KEY`](crate::SharedValue::KEY).
    /// - This node has the same name open with different types.
    #[error(
        "this value is already shared, or its name is in use with other types or options; use another name"
    )]
    Taken,
    /// The value was changed from inside [`Shared::read`](crate::shared_values::Shared::read), which would deadlock.
    #[error("cannot change a shared value from inside `read`")]
    Reading,
    /// The thread that merges changes could not be started.
    #[error("cannot start the thread of the shared value: {0}")]
    Thread(String),
    /// Other nodes have the map open with incompatible key or value types.
    #[error(
        "cannot open the shared value {name:?}, because {holder} has incompatible types: {why}; wrap values in \
         `Json` before changing them, or use a new name"
    )]
    OtherTypes {
        /// The name of the map.
        name: String,
        /// The member that has the map open with incompatible types.
        holder: String,
        /// A description of the first difference between that member's types and this node's types.
        why: String,
    },
    /// The map's [file](crate::MapOptions::persist) cannot be used. The file is damaged, is locked, is not
    /// writable, or does not belong to this map.
    #[error("cannot use the file {path} for a shared value: {why}")]
    File {
        /// The path of the file.
        path: String,
        /// The reason why the file cannot be used.
        why: String,
    },
    /// The [options](crate::MapOptions) are invalid. Contains the reason.
    #[error("invalid options for a shared value: {0}")]
    Options(&'static str),
    /// The key type contains a `HashMap` or a `HashSet`. Contains the name of the type.
    #[error("equal keys of type {0} have different encodings; use BTreeMap or BTreeSet in keys")]
    UnorderedKey(&'static str),
    /// This node cannot decode the stored value; see [`SharedMap::try_get`](crate::SharedMap::try_get).
    #[error(
        "cannot decode the stored value, which a newer release may have written; to replace it, remove it first"
    )]
    Unreadable,
    /// The value was [closed](crate::SharedMap::close) on this node.
    #[error("the shared value is closed on this node")]
    Closed,
    /// The write cannot be timestamped, because this node's clock has reached the largest supported value.
    #[error("cannot write to the shared value: this host's clock is out of range")]
    Clock,
    /// The change cannot be sent to peers.
    #[error(transparent)]
    Send(#[from] SendError),
}

memberlist_protocol::debug_as_display!(ShareError);

/// An error from a request, an upload or a ping.
///
/// Check [`is_outcome_unknown`](Self::is_outcome_unknown) before you retry an operation that is not
/// idempotent.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AskError {
    /// The request was not queued.
    #[error("the request was not sent: {0}")]
    Send(SendError),
    /// The request was queued, but delivery failed or could not be confirmed.
    #[error(transparent)]
    NotSent(NotSent),
    /// No response arrived in time. The handler may have run, or may still be running. A handler never starts
    /// after the deadline, but a handler that has already started is not cancelled.
    #[error("the request timed out; the peer may have handled it")]
    Timeout,
    /// The peer's handler stopped or panicked before it responded.
    #[error("the peer's handler stopped or panicked before it replied")]
    HandlerGone,
    /// The body stream of an upload returned an error. The handler may have received the head and part of the
    /// body.
    #[error("cannot read the upload body: {0}")]
    Body(String),
    /// The handler ran, but its response could not be returned. The response was too large, or encoding or
    /// decoding it failed. Contains the reason.
    #[error("cannot read the response: {0}")]
    Reply(String),
    /// The target's name or address is invalid. Nothing was sent.
    #[error("invalid target of the request: {0}")]
    Target(MemberError),
}

memberlist_protocol::debug_as_display!(AskError);

impl AskError {
    /// Returns `true` if the handler may have run, and `false` if it definitely did not.
    ///
    /// If this returns `true`, retry only if the operation is idempotent. If it returns `false`, a retry
    /// cannot execute the operation twice, although it may fail again for the same reason.
    #[doc(alias = "retry", alias = "idempotent")]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Send(_) | Self::Target(_) => false,
            Self::NotSent(not_sent) => not_sent.is_outcome_unknown(),
            // The handler of an upload starts before the body has been read to its end.
            Self::Timeout | Self::HandlerGone | Self::Body(_) | Self::Reply(_) => true,
        }
    }
}

/// An error for a message that was queued, but whose delivery failed or could not be confirmed.
#[derive(Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotSent {
    /// The message was definitely not delivered. For a broadcast, this means only that at least one member
    /// did not receive the message.
    #[error("not sent: {0}")]
    Never(Cause),
    /// The message may or may not have been delivered.
    #[error("delivery unknown: {0}")]
    Unknown(Cause),
}

memberlist_protocol::debug_as_display!(NotSent);

impl NotSent {
    /// Returns `true` if the peer's handler may have run, and `false` if it definitely did not.
    ///
    /// If this returns `true`, retry only if the operation is idempotent.
    ///
    /// This applies to messages for a single peer. For a [broadcast](crate::Cluster::broadcast), `false`
    /// means only that not every member received the message. Other members may have handled it, so repeat a
    /// broadcast only if it is idempotent.
    #[doc(alias = "retry", alias = "idempotent")]
    pub fn is_outcome_unknown(&self) -> bool {
        match self {
            Self::Never(_) => false,
            Self::Unknown(_) => true,
        }
    }
}

/// The reason why a message was not delivered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// A queue was full, the handler is stuck, or the peer is [leaving](crate::Cluster::leave).
    #[error("the peer is leaving, its handler is stuck, or a queue is full")]
    Busy,
    /// The peer has no handler for this message type, or the actor's [address](crate::Address) or registration has
    /// ended.
    ///
    /// A handler that needs the sender's identity ([`Cluster::serve_from`](crate::Cluster::serve_from)) can
    /// also cause this error. That happens if the peer has not yet verified that the message's source address
    /// belongs to this node.
    #[error("the actor's address has ended, or the peer has no handler that accepts the message")]
    NoHandler,
    /// The peer's handler uses an incompatible type, and cannot decode the message.
    ///
    /// The report of a mismatch depends on how the value was sent:
    ///
    /// | Path | Result of a mismatch |
    /// |---|---|
    /// | `send`, `ask`, `ask_all`, `upload`, messages to the local node, registered actors | The call fails with `NotSent::Never(Undecodable)`. |
    /// | `send_all`, a `Recipient` for a peer or a name | The sender also logs the mismatch. |
    /// | Topics, including retained messages | The publisher gets `Never(Undecodable)`, and subscribers get `Missed`. |
    /// | Shared maps, sets, cells and counters | Opening fails. With `allow_other_types`, the copies do not sync. |
    /// | `cast` | The sender is not notified. |
    /// | `broadcast` | Only a large broadcast fails with `Never(Undecodable)`. |
    /// | `Shared<T>` | The value is not merged. |
    ///
    /// If the type of a cast or a broadcast differs in any way from the receiver's type, the receiver first
    /// fetches the sender's type description over TCP. If the fetch does not succeed within 5 s, the message
    /// is rejected even if the two types are compatible, unless it is JSON and the receiver knows all of its fields.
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
    /// The peer has restarted as a new instance.
    #[error("the peer has restarted")]
    Replaced,
    /// The message exceeds the peer's size limit, which is lower than this node's limit.
    #[error("the message exceeds the peer's size limit")]
    TooLarge,
    /// The deadline of the message has passed.
    #[error("the deadline of the message has passed")]
    Expired,
    /// The network rejected the message.
    #[error("the network rejected the message")]
    Network,
    /// A newer broadcast has replaced the message.
    #[error("a newer broadcast has replaced the message")]
    Invalidated,
    /// The message was lost when an internal actor restarted.
    #[error("the operation was lost when an internal actor restarted")]
    Lost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The peer is unreachable: see [`View::is_unreachable`](crate::View::is_unreachable).
    #[error("the peer is unreachable: its host is not responding")]
    Unreachable,
}

memberlist_protocol::debug_as_display!(Cause);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcome_is_unknown_only_if_the_handler_may_have_run() {
        let (never, unknown) = (NotSent::Never(Cause::LinkLost), NotSent::Unknown(Cause::LinkLost));
        assert!(!never.is_outcome_unknown());
        assert!(unknown.is_outcome_unknown());
        for (error, expected) in [
            (AskError::Send(SendError::Full), false),
            (AskError::Target(MemberError::MetaTooLarge { len: 513 }), false),
            (AskError::NotSent(never), false),
            (AskError::NotSent(unknown), true),
            (AskError::Timeout, true),
            (AskError::HandlerGone, true),
            (AskError::Body("read error".into()), true),
            (AskError::Reply("truncated".into()), true),
        ] {
            assert_eq!(error.is_outcome_unknown(), expected, "{error}");
        }
    }

    #[test]
    fn join_error_lists_each_seed_and_is_truncated() {
        let resolve = JoinError::Resolve("db: no such name".into());
        let refused = JoinError::Unreachable("10.0.0.2:7".parse().unwrap(), "refused".into());
        let some = vec![
            ("db:1".to_owned(), resolve),
            ("10.0.0.1".to_owned(), JoinError::Timeout),
            ("10.0.0.2:7".to_owned(), refused),
        ];
        assert_eq!(
            JoinError::NoneReached(some).to_string(),
            "no seed could be joined: db:1: cannot resolve db: no such name; 10.0.0.1: timed out; \
                10.0.0.2:7 cannot be reached: refused"
        );
        let long = || ("x ".repeat(10_000), JoinError::Resolve("y".repeat(10_000)));
        let text = JoinError::NoneReached((0..1000).map(|_| long()).collect()).to_string();
        assert!(text.len() < 3200 && text.ends_with("; and 990 more"), "{} bytes: {text}", text.len());
    }
}
