//! Rate-limited logging, which prevents peers and unknown senders from flooding the log.
//!
//! The first line in each category ([`LogLine`]) is written immediately. If lines name a subject, such as a
//! peer ([`LogLine::of`]), one line is written for each of the first few subjects. Further lines are counted
//! for a minute and then reported in a summary. Text from untrusted sources is escaped and truncated.

use std::fmt;
use std::fmt::{Display, Write};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use memberlist_protocol::internal::{SortedMap, SortedSet, lock};
use memberlist_protocol::membership::{Member, Name, NodeId, View};
use memberlist_protocol::util::rate_limit::LogRateLimit;
use memberlist_protocol::util::text::Shown;
pub(crate) use memberlist_protocol::util::text::name;
use memberlist_protocol::wire::WireError;
use tokio::sync::Notify;
use tokio::time::sleep_until;
use tracing::Level;
use tracing::field::{DisplayValue, display};

mod cause;
pub(crate) mod limiter;
mod subjects;

pub use cause::LogCause;
pub(crate) use subjects::Subject;
use subjects::Subjects;

use crate::metrics::actor_names::{DELEGATES, DETECTOR, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::runtime::clock::now;
use crate::runtime::latest::Follower;

/// The length of the log's rate-limit interval. For most log line categories, at most one line is written per
/// interval.
const INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of membership changes that are logged per rate-limit interval. Only a cluster under attack
/// reaches this limit.
const MAX_CHANGE_LINES: u32 = 10_000;

/// Maximum number of log lines about security commands per rate-limit interval. These commands change the
/// keys, the cluster label or the encryption mode. The limit is high enough to log several consecutive key
/// rotations in full.
const MAX_COMMAND_LINES: u32 = 20;

/// Maximum number of characters of untrusted text that are written to the log. This limit does not apply to
/// node names.
const MAX_TEXT_LEN: usize = 200;

/// Defines [`LogLine`] from a table. Each row gives a variant, its log level, and the text that describes the
/// variant in the summary of suppressed lines.
macro_rules! log_lines {
    ($( $line:ident $level:ident $summary:literal )*) => {
        /// A category of log lines. Each category has its own rate limit.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum LogLine {
            /// A log line about a packet that was dropped.
            Packet(WireError),
            /// A log line about a stream that was dropped because of invalid content.
            Stream(WireError),
            /// A log line about a panic in the named actor. Actors that are not listed in [`PANICKING`] share
            /// one rate limit with background tasks.
            Panicked(&'static str),
            $( $line, )*
        }

        /// The `LogLine` variants that have no fields. Each entry holds the variant, its log level, and its
        /// description for the summary of suppressed lines.
        const PLAIN: &[(LogLine, Level, &str)] = &[$( (LogLine::$line, Level::$level, $summary), )*];
    };
}

log_lines! {
    Change INFO "membership changes"
    FormerRun DEBUG "packets addressed to a previous instance of this node"
    NotDecrypted INFO "packets that could not be decrypted shortly after startup"
    Suspected INFO "suspicions of this node (refuted)"
    DeclaredDead WARN "reports that this node is dead (refuted)"
    OnProbation WARN "reports that this node is on probation"
    Silent WARN "long periods without contact with any peer"
    Conflict WARN "node name conflicts"
    Refused WARN "refused joins and push/pulls"
    RefusedBy WARN "peers that refuse this node's key or label"
    OtherKey WARN "switches to another installed key"
    PushPullFailed DEBUG "failed push/pulls"
    StreamTimeout DEBUG "stream timeouts"
    StreamBroken DEBUG "stream I/O errors"
    StreamEnded DEBUG "streams closed prematurely by the peer"
    NoTls WARN "streams without TLS"
    TlsCertificate WARN "streams with a rejected certificate"
    TlsAlert WARN "streams closed by the peer with a TLS alert"
    TlsCut DEBUG "streams closed without TLS close_notify"
    TlsBroken WARN "streams with TLS errors"
    LinkLost DEBUG "failed or closed link connections"
    StreamUnserved DEBUG "streams that this node could not serve"
    TooManyStreams WARN "streams over the max_streams limit"
    TooManyFromSource WARN "streams over the max_streams_per_source limit"
    WouldBlock DEBUG "packets dropped because the send buffer was full"
    NotSent WARN "packet send errors"
    NotRead WARN "packet receive errors"
    NotAccepted WARN "stream accept errors"
    InboxFull WARN "messages dropped because an inbox was full"
    Pruned WARN "broadcasts dropped because the gossip queue was full"
    NoRoom WARN "messages too large for a packet"
    Lagged WARN "events dropped for slow subscribers"
    HandlerBusy WARN "messages dropped for slow handlers"
    RequestExpired WARN "requests that expired at their handlers"
    WindowFull WARN "handlers that finish none of their messages"
    HandlerGone WARN "losses of accepted messages"
    ResponseLost WARN "responses that could not be sent"
    HandlerBlocks WARN "blocked handler threads"
    HandlerPanicked WARN "message handler panics"
    TraceHookPanicked WARN "trace hook panics"
    InvalidTrace WARN "invalid trace contexts"
    Undecodable WARN "messages that could not be decoded"
    BroadcastRefused WARN "broadcasts refused by members"
    RecipientLost WARN "lost messages to remote Recipients"
    MessageLost WARN "undelivered messages"
    NotQueued WARN "messages refused by a send queue"
    Unread WARN "messages that a peer could not decode"
    TypesDiffer WARN "incompatible message types"
    TypesChanged WARN "message types whose version differs on a peer"
    Unanswered WARN "callbacks that the application did not answer"
    Unshared WARN "shared states over the size limit"
    NotHandedOver WARN "shared values whose handoff was not confirmed"
    MapRefused WARN "write batches for shared values refused by this node"
    MapNotTaken WARN "write batches for shared values refused by holders"
    MapDiffers WARN "shared values whose copies differ"
    MapNotPulled WARN "failed pulls of shared values"
    MapNearlyFull WARN "shared values that are nearly full"
    MapEvicted WARN "evictions of sessions that had not expired"
    MapClock WARN "clock problems on holders of shared values"
    MapUnsynced WARN "shared values that are no longer synced"
    MapOutdated WARN "shared values with outdated entries from a file"
    MapNotSaved WARN "shared values that could not be saved"
    MapKeys WARN "keys of shared values without a stable encoding"
    Vetoed INFO "joining nodes rejected by the application"
    SourceFailed WARN "seed source failures"
    SourceLate WARN "seed source timeouts"
    SourcePanicked WARN "seed source panics"
    SourceSilent WARN "seed sources that block their thread"
    TooManySeeds WARN "seed sources with too many seeds"
    NoSeeds WARN "seed sources with no seeds"
    NoneJoined WARN "seed sources with no joinable seed"
    SeedNotJoined DEBUG "failed attempts to join a seed"
    NoneJoinedYet INFO "searches of a starting node that found no seed"
    SeedAbsent WARN "seeds that keep failing"
    OnlySelf INFO "seed sources that list only this node"
    Joined INFO "joins of the cluster"
    LastMember INFO "leaves of all peers"
    LeftAlone WARN "losses of all peers"
    Found INFO "reconnections to missing members"
    NotKept WARN "failed writes of the rejoin file"
    SnapshotSlow WARN "slow writes of the rejoin file"
    UdpFallback WARN "fallbacks from UDP to TCP"
    UdpRestored INFO "returns from TCP to UDP"
    StreamRevoked INFO "streams that were closed because their key was removed"
    PacketStreamLost DEBUG "failed packet streams"
    UdpLost WARN "members that answer pings only over TCP"
    ProxyRefused WARN "streams from a local proxy that cidrs_allowed refused"
    UnverifiedSender WARN "messages from an unverified address for a member"
    Stalled WARN "stalled handlers"
    ThreadStalled WARN "stalls of the node's thread"
    Order INFO "key, label and encryption commands"
    AllRestarted ERROR "restarts of all actors"
    Address INFO "changes of this node's advertised address"
    Unreachable WARN "reports that this node is unreachable"
    Reachable INFO "reports that this node is reachable again"
}

/// The names of the actors that have their own rate limit for log lines about panics. The last entry covers
/// all other actors and tasks.
const PANICKING: [&str; 8] = [STATE, QUEUE, DETECTOR, TRANSPORT, DELEGATES, REPLICATOR, NODE, "a task"];

const STREAM: usize = WireError::ALL.len();
const PANICKED: usize = STREAM + WireError::ALL.len();
const OTHERS: usize = PANICKED + PANICKING.len();
const LINES: usize = OTHERS + PLAIN.len();

impl LogLine {
    fn index(self) -> usize {
        let place = |error| WireError::ALL.iter().position(|each| *each == error).unwrap_or(0);
        match self {
            Self::Packet(error) => place(error),
            Self::Stream(error) => STREAM + place(error),
            Self::Panicked(who) => {
                PANICKED + PANICKING.iter().position(|each| *each == who).unwrap_or(PANICKING.len() - 1)
            }
            plain => OTHERS + PLAIN.iter().position(|(each, ..)| *each == plain).unwrap_or(0),
        }
    }

    /// Returns the maximum number of log lines in this category that may be written per rate-limit interval.
    fn limit(self) -> u32 {
        match self {
            Self::Change => MAX_CHANGE_LINES,
            // Commands require the key, so unknown senders cannot trigger these lines.
            Self::Order => MAX_COMMAND_LINES,
            _ => 1,
        }
    }

    /// Attaches a subject, such as the peer that the log line is about. Each subject is rate-limited
    /// separately, so lines about other subjects do not suppress this line.
    pub(crate) fn of(self, who: Subject) -> LogKey {
        LogKey { line: self, who: Some(who) }
    }
}

/// The key by which a log line is rate-limited. It consists of the line's category and, optionally, the
/// line's subject, such as a peer.
pub(crate) struct LogKey {
    line: LogLine,
    who: Option<Subject>,
}

impl From<LogLine> for LogKey {
    fn from(line: LogLine) -> Self {
        Self { line, who: None }
    }
}

/// Returns the log level and the summary text for the log line category at `index`.
fn summary(index: usize) -> (Level, String) {
    match index {
        0..STREAM => (Level::WARN, format!("packets dropped: {}", WireError::ALL[index])),
        STREAM..PANICKED => (Level::WARN, format!("streams dropped: {}", WireError::ALL[index - STREAM])),
        PANICKED..OTHERS => (Level::ERROR, format!("panics in {}", PANICKING[index - PANICKED])),
        _ => {
            let (_, level, text) = PLAIN[(index - OTHERS).min(PLAIN.len() - 1)];
            (level, text.to_owned())
        }
    }
}

/// The state of the log's rate limiter for the current interval.
struct LogState {
    throttle: LogRateLimit<LINES>,
    /// The subjects, such as peers, that log lines have mentioned in the current rate-limit interval. The
    /// subjects are grouped by log line category, and the map key is the category's index.
    subjects: SortedMap<usize, Subjects>,
}

impl LogState {
    /// Starts the next rate-limit interval for one log line category. Returns a formatted list of the
    /// subjects whose lines were suppressed in the previous interval.
    fn begin(&mut self, index: usize, view: &View) -> String {
        self.subjects.get_mut(&index).map(|subjects| subjects.begin(view)).unwrap_or_default()
    }
}

/// The node's rate-limited log.
pub(crate) struct Logs {
    node: Name,
    view: Follower<View>,
    state: Mutex<LogState>,
    /// Wakes the task that writes summaries of suppressed log lines. The task is notified when the first line
    /// in a category is suppressed. It then writes a summary at the end of the interval.
    wake: Notify,
    left_out: AtomicU64,
}

impl Logs {
    pub(crate) fn new(view: Follower<View>) -> Self {
        let node = view.borrow().local().id.shared_name().clone();
        Self {
            node,
            view,
            state: Mutex::new(LogState { throttle: LogRateLimit::new(INTERVAL), subjects: SortedMap::new() }),
            wake: Notify::new(),
            left_out: AtomicU64::new(0),
        }
    }

    /// Returns this node's name, escaped for logging.
    pub(crate) fn node(&self) -> Shown<'_> {
        name(&self.node)
    }

    /// Returns the total number of log lines that the rate limit has suppressed.
    pub(crate) fn left_out(&self) -> u64 {
        self.left_out.load(Relaxed)
    }

    /// Applies the rate limit to one log line, and returns true if the line may be written. Otherwise,
    /// records the line as suppressed and returns false.
    pub(crate) fn may_write(&self, about: impl Into<LogKey>) -> bool {
        let LogKey { line, who } = about.into();
        let (index, now) = (line.index(), now());
        let mut state = lock(&self.state);
        let before = if state.throttle.is_over(index, now) {
            state.begin(index, &self.view.borrow())
        } else {
            String::new()
        };
        let limit = match &who {
            None => line.limit(),
            Some(who) if state.subjects.get(&index).is_some_and(|subjects| subjects.is_done(who)) => 0,
            Some(_) => subjects::MAX_LINES_PER_INTERVAL,
        };
        let left_out = state.throttle.say(index, limit, now);
        if let Some(who) = who {
            state.subjects.entry(index).or_default().note(who, left_out.is_some());
        }
        match left_out {
            Some(left_out) => {
                drop(state);
                if left_out > 0 {
                    self.write_summary(index, left_out, &before);
                }
                true
            }
            None => {
                self.left_out.fetch_add(1, Relaxed);
                if state.throttle.unsaid(index) == 1 {
                    self.wake.notify_one();
                }
                false
            }
        }
    }

    /// Looks up the member that a log line is about, and returns the member's name. `who` is the subject of
    /// the line. Returns `None` if no such member is known.
    pub(crate) fn member(&self, who: &Subject) -> Option<DisplayValue<String>> {
        who.member(&self.view.borrow()).map(|member| display(name(member.name()).to_string()))
    }

    /// Logs how many lines in one log line category were suppressed during the last rate-limit interval.
    fn write_summary(&self, index: usize, left_out: u64, subject_list: &str) {
        let (level, what) = summary(index);
        let (node, seconds) = (self.node(), INTERVAL.as_secs());
        // The `tracing` macros require a constant level.
        macro_rules! summarize {
            ($level:ident) => {
                tracing::$level!(name: LogCause::Summary.event_name(), %node, left_out, "suppressed {left_out} similar log lines in the last {seconds} s: {what}{subject_list}")
            };
        }
        match level {
            Level::ERROR => summarize!(error),
            Level::WARN => summarize!(warn),
            Level::INFO => summarize!(info),
            _ => summarize!(debug),
        }
    }

    /// Logs summaries of suppressed lines. Calls `next` repeatedly until it returns `None`, and writes one
    /// summary per result. Each result holds the index of a log line category, and the number of suppressed
    /// lines in that category.
    fn write_summaries(&self, next: impl Fn(&mut LogRateLimit<LINES>) -> Option<(usize, u64)>) {
        loop {
            let mut state = lock(&self.state);
            let Some((index, left_out)) = next(&mut state.throttle) else { return };
            let subject_list = state.begin(index, &self.view.borrow());
            drop(state);
            self.write_summary(index, left_out, &subject_list);
        }
    }

    /// Logs any outstanding summaries of suppressed lines. Called when the node stops.
    pub(crate) fn write_last_summaries(&self) {
        self.write_summaries(LogRateLimit::last_words);
    }
}

/// Runs the task that writes a summary after each interval in which lines were suppressed.
pub(crate) async fn summarize(logs: Arc<Logs>) {
    loop {
        logs.write_summaries(|throttle| throttle.left_out(now()));
        let due = lock(&logs.state).throttle.due();
        match due {
            Some(at) => tokio::select! {
                biased;
                () = logs.wake.notified() => {}
                () = sleep_until(at.into()) => {}
            },
            None => logs.wake.notified().await,
        }
    }
}

/// Logs an event, subject to the rate limit of its log line category. To attach a [`LogCause`] to the event,
/// write `warn[Cause]` instead of `warn`.
macro_rules! log {
    ($core:expr, $line:expr, $level:ident[$cause:ident], $($what:tt)+) => {
        if $core.logs.may_write($line) {
            const NAME: &str = $crate::runtime::logs::LogCause::$cause.event_name();
            tracing::$level!(name: NAME, node = %$core.logs.node(), $($what)+);
        }
    };
    ($core:expr, $line:expr, $level:ident, $($what:tt)+) => {
        if $core.logs.may_write($line) {
            tracing::$level!(node = %$core.logs.node(), $($what)+);
        }
    };
}
pub(crate) use log;

/// Formats a [`NodeId`] as its `Display` implementation does, but with the name escaped and truncated.
pub(crate) fn node(id: &NodeId) -> impl Display + '_ {
    struct ShownId<'a>(&'a NodeId);
    impl Display for ShownId<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{}#{:04x}", name(self.0.name()), self.0.run() & 0xffff)
        }
    }
    ShownId(id)
}

/// Formats a list of names for the log. Shows at most five names, followed by a count of any omitted names.
pub(crate) fn names(names: &[Name]) -> impl Display + '_ {
    /// Maximum number of node names that are listed in one log line.
    const MAX_NAMES: usize = 5;
    struct Names<'a>(&'a [Name]);
    impl Display for Names<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_char('[')?;
            for (i, each) in self.0.iter().take(MAX_NAMES).enumerate() {
                write!(f, "{}{}", if i == 0 { "" } else { ", " }, name(each))?;
            }
            match self.0.len().saturating_sub(MAX_NAMES) {
                0 => f.write_char(']'),
                more => write!(f, ", and {more} more]"),
            }
        }
    }
    Names(names)
}

/// Describes, for the log, which fields differ between two versions of a member's record. For metadata, only
/// the size is shown.
pub(crate) fn difference(before: &Member, after: &Member) -> impl Display {
    let mut parts = Vec::new();
    if before.addr != after.addr {
        parts.push(format!("addr {} -> {}", before.addr, after.addr));
    }
    if before.meta != after.meta {
        parts.push(format!("meta {} -> {} bytes", before.meta.len(), after.meta.len()));
    }
    if before.tags != after.tags {
        let keys: SortedSet<_> = before.tags.keys().chain(after.tags.keys()).collect();
        let keys = keys.iter().copied().filter(|key| before.tags.get(*key) != after.tags.get(*key));
        let keys: Vec<Name> = keys.map(|key| key.as_str().into()).collect();
        parts.push(format!("tags {}", names(&keys)));
    }
    if before.versions != after.versions {
        parts.push("versions".to_owned());
    }
    parts.join(", ")
}

/// Escapes and truncates untrusted text.
pub(crate) fn text(text: impl Display) -> impl Display {
    Shown(&text.to_string(), MAX_TEXT_LEN).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_lines_are_counted_by_kind() {
        let wire =
            WireError::ALL.into_iter().flat_map(|error| [LogLine::Packet(error), LogLine::Stream(error)]);
        let lines = wire.chain(PANICKING.map(LogLine::Panicked)).chain(PLAIN.iter().map(|(line, ..)| *line));
        let mut indices: Vec<_> = lines.map(LogLine::index).collect();
        indices.sort_unstable();
        assert_eq!(indices, (0..LINES).collect::<Vec<_>>());
        assert_eq!(LogLine::Panicked("stream ping").index(), LogLine::Panicked("a task").index());
        assert_eq!(summary(LogLine::UdpLost.index()).1, "members that answer pings only over TCP");
    }

    #[test]
    fn untrusted_text_is_escaped_and_truncated() {
        assert_eq!(name("a\u{202e}b\n\u{1b}[31m").to_string(), "a\\u{202e}b\\n\\u{1b}[31m");
        assert_eq!(text("\0".repeat(1000)).to_string(), "\\0".repeat(MAX_TEXT_LEN) + "…");
        assert_eq!(node(&NodeId::new("größe", 0x1_2345)).to_string(), "größe#2345");
    }
}
