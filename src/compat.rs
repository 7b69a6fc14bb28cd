//! Names and paths from earlier releases, kept for backward compatibility.
#![allow(missing_docs)]
#![cfg_attr(test, allow(unreachable_pub, unused_imports))]

/// Re-exports names as hidden, deprecated items. The re-exports are omitted from unit test builds, so those
/// builds fail if this crate uses an old name.
///
/// `cargo semver-checks` checks hidden items only if they are deprecated. On a re-export, `#[deprecated]`
/// produces no warning.
macro_rules! hidden {
    ($($names:tt)*) => {
        #[cfg(not(test))]
        #[doc(hidden)]
        #[deprecated]
        pub use {$($names)*};
    };
}

/// Expands to the old names of a module. Each module invokes this macro itself, because the names must keep
/// their paths.
#[rustfmt::skip]
macro_rules! old_names {
    (crate) => { hidden!(
        detector::{allowance, awareness, probe, round_trip}, gossip::{duplicates as seen, queue as broadcast},
        membership::{accusation, admission as gate, member, name, suspicion, table as members, tombstones,
        view}, snapshot as rejoin, sync::{anti_entropy as settling, push_pull, reconnect as heal},
        compat::{bucket, limiter, throttle}
    ); };
    (detector::probe::action) => { hidden!(
        MAX_PENDING_PINGS as MAX_QUESTIONS, PingFailure as NoAnswer, ProbeDropReason as Unheard,
        StreamPingOutcome as Dialled, TooManyPings as TooManyQuestions
    ); };
    (gossip) => { hidden!(MembershipUpdate as News); };
    (gossip::duplicates) => { hidden!(DuplicateFilter as Seen, OriginKind as Standing); };
    (gossip::queue) => { hidden!(
        BroadcastBody as Body, BroadcastOrigin as Source, BroadcastOutcome as End
    ); };
    (keyring) => { hidden!(EncryptionMode as Sealing); };
    (link) => { hidden!(
        ConnectionId as Place, DeliveryOutcome as Settled, InvalidAck as Nonsense, LinkAck as Ack,
        LinkReceiver as Incoming, LinkSender as Outgoing, ReceivedRange as Heard, RedialBackoff as Redial,
        SendBufferFull as Full, SentRange as Sent, StaleConnection as Overtaken
    ); };
    (membership::accusation) => { hidden!(
        AccusationHistory as History, AccusationOutcome as Outcome, MemberAccusations as Why
    ); };
    (membership::admission) => { hidden!(
        Admission as Knock, AdmissionControl as Gate, PendingNewcomer as Waiting
    ); };
    (membership::member) => { hidden!(crate::membership::tags::Sparse as Rare); };
    (membership::table) => { hidden!(ForceLeaveError as NotForced, UpdateDropReason as Ignored); };
    (membership::tags) => { hidden!(Sparse as Rare); };
    (membership::view) => { hidden!(crate::membership::MemberMap as Roster); };
    (restart) => { hidden!(
        PanicHistory as Record, RestartDecision as Verdict, RestartEscalation as Ladder
    ); };
    (snapshot) => { hidden!(Snapshot as Rejoin, SnapshotError as RejoinError); };
    (sync::anti_entropy) => { hidden!(AntiEntropyBackoff as Settling); };
    (sync::reconnect) => { hidden!(
        Reconnect as Heal, ReconnectAttempt as Attempt, ReconnectMethod as Way, ReconnectTarget as Missing
    ); };
    (wire) => { hidden!(
        compression as compress, encryption as seal, key_rotation as order, native as codec, packet as guard,
        shared_state as shared, crate::compat::frame
    ); };
    (wire::bundle) => { hidden!(BundleParts as Parts); };
    (wire::encryption) => { hidden!(
        Encryption as Seals, KeyShare as Half, PacketOrigin as Sealed, ReplayWindow as Window,
        StreamEncryption as StreamSeals, StreamEnd as End
    ); };
    (wire::hashicorp) => { hidden!(
        encryption as seal, framing as frame, packet as guard, crate::compat::body
    ); };
    (wire::hashicorp::encryption) => { hidden!(EncryptionVersion as Version, HashiCorpEncryption as Seals); };
    (wire::hashicorp::packet) => { hidden!(EncryptionRule as Sealed, HashiCorpCodec as Wrapper); };
    (wire::key_rotation) => { hidden!(
        AddressedCommand as Ordered, RotationCommand as Order, RotationStatus as Standing
    ); };
    (wire::link) => { hidden!(AnswerKind as How, MessageKind as What); };
    (wire::message) => { hidden!(PayloadAddress as Address); };
    (wire::packet) => { hidden!(PacketCodec as Guard, StreamPreamble as Opened); };
    (wire::packet::header) => { hidden!(PacketHeader as Head); };
    (wire::packet::packing) => { hidden!(PacketMessages as Parts); };
    (wire::stream) => { hidden!(StreamRejection as Barrier); };
}

pub mod bucket {
    pub use crate::util::rate_limit::TokenBucket as Bucket;
}

pub mod limiter {
    pub use crate::util::rate_limit::KeyedRateLimit as Limiter;
}

pub mod throttle {
    pub use crate::util::rate_limit::LogRateLimit as Throttle;
}

pub mod frame {
    pub use crate::wire::{packet::header::*, packet::packing::*, stream::*};
}

pub mod body {
    pub use crate::wire::hashicorp::{
        messages::{MemberRecord as Record, PingSource as Source, RawMessage as Body, kind, readable},
        push_pull::{PushPullHeader as Head, StateMember as Listed, UserMessage as Told},
    };
}
