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
use std::time::{Duration, Instant};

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
use subjects::{MAX_LINES_PER_INTERVAL, Subjects};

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

/// Maximum number of node names that are listed in one log line.
const MAX_NAMES: usize = 5;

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
            /// A log line about a panic in the named actor. Actors that are not listed in [`PANIC_SOURCES`] share
            /// one rate limit with background tasks.
            Panicked(&'static str),
            $( $line, )*
        }

        const PLAIN_LINES: &[PlainLine] =
            &[$( PlainLine { line: LogLine::$line, level: Level::$level, summary: $summary }, )*];
    };
}

/// A [`LogLine`] variant that has no fields, with the level and the text of its summary of suppressed lines.
struct PlainLine {
    line: LogLine,
    level: Level,
    summary: &'static str,
}

log_lines! {
    Change INFO "membership changes"
    PreviousInstance DEBUG "packets addressed to a previous instance of this node"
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
    HandlerStuck WARN "handlers that finish none of their messages"
    HandlerGone WARN "losses of accepted messages"
    ResponseLost WARN "responses that could not be sent"
    HandlerBlocks WARN "blocked handler threads"
    HandlerPanicked WARN "message handler panics"
    TraceHookPanicked WARN "trace hook panics"
    InvalidTrace WARN "invalid trace contexts"
    Undecodable WARN "messages that could not be decoded"
    BroadcastRefused WARN "broadcasts refused by members"
    LargeBroadcastRefused WARN "large broadcasts over their limit"
    Backlog WARN "backlogs of messages"
    RecipientLost WARN "lost messages to remote Recipients"
    MessageLost WARN "undelivered messages"
    NotQueued WARN "messages refused by a send queue"
    NodeActorFailed WARN "failed messages to the Node actor"
    AddressDropped WARN "addresses that ended immediately"
    PeerCannotDecode WARN "messages that a peer could not decode"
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
    RejoinFileNotSaved WARN "failed writes of the rejoin file"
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
    SecurityCommand INFO "key, label and encryption commands"
    AllRestarted ERROR "restarts of all actors"
    Address INFO "changes of this node's advertised address"
    Unreachable WARN "reports that this node is unreachable"
    Reachable INFO "reports that this node is reachable again"
}

/// The names of the actors that have their own rate limit for log lines about panics. The last entry covers
/// all other actors and tasks.
const PANIC_SOURCES: [&str; 8] = [STATE, QUEUE, DETECTOR, TRANSPORT, DELEGATES, REPLICATOR, NODE, "a task"];

// The rate limiter identifies each category by an index. The indices form four consecutive ranges: packet errors,
// stream errors, panics and plain lines.
const FIRST_STREAM_INDEX: usize = WireError::ALL.len();
const FIRST_PANIC_INDEX: usize = FIRST_STREAM_INDEX + WireError::ALL.len();
const FIRST_PLAIN_INDEX: usize = FIRST_PANIC_INDEX + PANIC_SOURCES.len();
const CATEGORY_COUNT: usize = FIRST_PLAIN_INDEX + PLAIN_LINES.len();

impl LogLine {
    /// Returns the rate limiter's index for this category. [`summary`] maps an index back to its category.
    fn index(self) -> usize {
        let error_offset = |error| WireError::ALL.iter().position(|known| *known == error).unwrap_or(0);
        match self {
            Self::Packet(error) => error_offset(error),
            Self::Stream(error) => FIRST_STREAM_INDEX + error_offset(error),
            Self::Panicked(actor) => {
                let offset = PANIC_SOURCES.iter().position(|source| *source == actor);
                FIRST_PANIC_INDEX + offset.unwrap_or(PANIC_SOURCES.len() - 1)
            }
            line => {
                let offset = PLAIN_LINES.iter().position(|plain| plain.line == line);
                FIRST_PLAIN_INDEX + offset.unwrap_or(0)
            }
        }
    }

    /// Returns the maximum number of log lines in this category that may be written per rate-limit interval.
    fn limit(self) -> u32 {
        match self {
            Self::Change => MAX_CHANGE_LINES,
            // Commands require the key, so unknown senders cannot trigger these lines.
            Self::SecurityCommand => MAX_COMMAND_LINES,
            _ => 1,
        }
    }

    /// Attaches a subject, such as the peer that the log line is about. Each subject is rate-limited
    /// separately, so lines about other subjects do not suppress this line.
    pub(crate) fn of(self, subject: Subject) -> LogKey {
        LogKey { line: self, subject: Some(subject) }
    }
}

/// The key by which a log line is rate-limited. It consists of the line's category and, optionally, the
/// line's subject, such as a peer.
pub(crate) struct LogKey {
    line: LogLine,
    subject: Option<Subject>,
}

impl From<LogLine> for LogKey {
    fn from(line: LogLine) -> Self {
        Self { line, subject: None }
    }
}

/// Returns the log level and the summary text for the log line category at `index`.
fn summary(index: usize) -> (Level, String) {
    match index {
        0..FIRST_STREAM_INDEX => (Level::WARN, format!("packets dropped: {}", WireError::ALL[index])),
        FIRST_STREAM_INDEX..FIRST_PANIC_INDEX => {
            let error = WireError::ALL[index - FIRST_STREAM_INDEX];
            (Level::WARN, format!("streams dropped: {error}"))
        }
        FIRST_PANIC_INDEX..FIRST_PLAIN_INDEX => {
            let source = PANIC_SOURCES[index - FIRST_PANIC_INDEX];
            (Level::ERROR, format!("panics in {source}"))
        }
        _ => {
            let offset = (index - FIRST_PLAIN_INDEX).min(PLAIN_LINES.len() - 1);
            let plain = &PLAIN_LINES[offset];
            (plain.level, plain.summary.to_owned())
        }
    }
}

/// The state of the log's rate limiter for the current interval.
struct LogState {
    rate_limit: LogRateLimit<CATEGORY_COUNT>,
    /// The subjects, such as peers, that log lines have mentioned in the current rate-limit interval. The
    /// subjects are grouped by log line category, and the map key is the category's index.
    subjects: SortedMap<usize, Subjects>,
}

impl LogState {
    /// Starts the next rate-limit interval for one log line category. Returns a formatted list of the
    /// subjects whose lines were suppressed in the previous interval.
    fn start_interval(&mut self, index: usize, view: &View) -> String {
        match self.subjects.get_mut(&index) {
            Some(subjects) => subjects.start_interval(view),
            None => String::new(),
        }
    }

    /// Applies the rate limit to one line of the category at `index`. Returns `None` if the line must be suppressed.
    /// Otherwise, returns the number of suppressed lines that no summary has reported yet.
    fn admit(&mut self, index: usize, key: LogKey, now: Instant) -> Option<u64> {
        let Some(subject) = key.subject else {
            return self.rate_limit.say(index, key.line.limit(), now);
        };

        let subjects = self.subjects.entry(index).or_default();
        // A limit of zero suppresses the line and counts it for the summary, unless the line starts a new interval.
        let max_lines = if subjects.must_suppress(&subject) { 0 } else { MAX_LINES_PER_INTERVAL };
        let unreported = self.rate_limit.say(index, max_lines, now);

        let was_suppressed = unreported.is_none();
        subjects.note(subject, was_suppressed);
        unreported
    }
}

/// The node's rate-limited log.
pub(crate) struct Logs {
    node: Name,
    view: Follower<View>,
    state: Mutex<LogState>,
    /// Wakes the task that writes summaries of suppressed log lines. The task is notified when the first line
    /// in a category is suppressed. It then writes a summary at the end of the interval.
    summary_needed: Notify,
    suppressed_total: AtomicU64,
}

impl Logs {
    pub(crate) fn new(view: Follower<View>) -> Self {
        let node = view.borrow().local().id.shared_name().clone();
        let state = LogState { rate_limit: LogRateLimit::new(INTERVAL), subjects: SortedMap::new() };
        Self {
            node,
            view,
            state: Mutex::new(state),
            summary_needed: Notify::new(),
            suppressed_total: AtomicU64::new(0),
        }
    }

    /// Returns this node's name, escaped for logging.
    pub(crate) fn node(&self) -> Shown<'_> {
        name(&self.node)
    }

    /// Returns the total number of log lines that the rate limit has suppressed.
    pub(crate) fn suppressed(&self) -> u64 {
        self.suppressed_total.load(Relaxed)
    }

    /// Applies the rate limit to one log line, and returns true if the line may be written. Otherwise,
    /// records the line as suppressed and returns false. Also writes the category's summary if that is overdue.
    pub(crate) fn may_write(&self, key: impl Into<LogKey>) -> bool {
        let key = key.into();
        let index = key.line.index();
        let now = now();

        let mut state = lock(&self.state);
        let previous_subjects = if state.rate_limit.is_over(index, now) {
            state.start_interval(index, &self.view.borrow())
        } else {
            String::new()
        };

        let Some(unreported) = state.admit(index, key, now) else {
            self.suppressed_total.fetch_add(1, Relaxed);
            let is_first_suppressed_line = state.rate_limit.unsaid(index) == 1;
            if is_first_suppressed_line {
                self.summary_needed.notify_one();
            }
            return false;
        };
        drop(state);

        // This line may have started a new interval before the previous interval was summarized.
        if unreported > 0 {
            self.write_summary(index, unreported, &previous_subjects);
        }
        true
    }

    /// Returns the name of the member that a log line's subject refers to, or `None` if no such member is known.
    pub(crate) fn member(&self, subject: &Subject) -> Option<DisplayValue<String>> {
        let view = self.view.borrow();
        let member = subject.member(&view)?;
        let escaped_name = name(member.name()).to_string();
        Some(display(escaped_name))
    }

    /// Logs how many lines in one log line category were suppressed during the last rate-limit interval.
    fn write_summary(&self, index: usize, suppressed: u64, subject_list: &str) {
        let (level, description) = summary(index);
        let node = self.node();
        let seconds = INTERVAL.as_secs();

        // The `tracing` macros require a constant level.
        macro_rules! summarize {
            ($level:ident) => {
                tracing::$level!(
                    name: LogCause::Summary.event_name(), %node, left_out = suppressed,
                    "suppressed {suppressed} similar log lines in the last {seconds} s: {description}{subject_list}"
                )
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
    fn write_summaries(&self, next: impl Fn(&mut LogRateLimit<CATEGORY_COUNT>) -> Option<(usize, u64)>) {
        loop {
            let mut state = lock(&self.state);
            let Some((index, suppressed)) = next(&mut state.rate_limit) else { return };
            let subject_list = state.start_interval(index, &self.view.borrow());
            drop(state);

            self.write_summary(index, suppressed, &subject_list);
        }
    }

    /// Logs any outstanding summaries of suppressed lines. Called when the node stops.
    pub(crate) fn write_last_summaries(&self) {
        // `last_words` returns the suppressed lines even if their interval has not ended.
        self.write_summaries(LogRateLimit::last_words);
    }
}

/// Runs the task that writes a summary after each interval in which lines were suppressed.
pub(crate) async fn summarize(logs: Arc<Logs>) {
    loop {
        logs.write_summaries(|rate_limit| rate_limit.left_out(now()));

        let next_summary_at = lock(&logs.state).rate_limit.due();
        match next_summary_at {
            Some(due) => tokio::select! {
                biased;
                () = logs.summary_needed.notified() => {}
                () = sleep_until(due.into()) => {}
            },
            None => logs.summary_needed.notified().await,
        }
    }
}

/// Logs an event, subject to the rate limit of its log line category. To attach a [`LogCause`] to the event,
/// write `warn[Cause]` instead of `warn`.
macro_rules! log {
    ($core:expr, $line:expr, $level:ident[$cause:ident], $($fields_and_message:tt)+) => {
        if $core.logs.may_write($line) {
            const NAME: &str = $crate::runtime::logs::LogCause::$cause.event_name();
            tracing::$level!(name: NAME, node = %$core.logs.node(), $($fields_and_message)+);
        }
    };
    ($core:expr, $line:expr, $level:ident, $($fields_and_message:tt)+) => {
        if $core.logs.may_write($line) {
            tracing::$level!(node = %$core.logs.node(), $($fields_and_message)+);
        }
    };
}
pub(crate) use log;

/// Formats a [`NodeId`] as its `Display` implementation does, but with the name escaped and truncated.
pub(crate) fn node(id: &NodeId) -> impl Display + '_ {
    ShownId(id)
}

struct ShownId<'a>(&'a NodeId);

impl Display for ShownId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(id) = self;
        write!(f, "{}#{:04x}", name(id.name()), id.run() & 0xffff)
    }
}

/// Formats a list of names for the log. Shows at most five names, followed by a count of any omitted names.
pub(crate) fn names(names: &[Name]) -> impl Display + '_ {
    ShownNames(names)
}

struct ShownNames<'a>(&'a [Name]);

impl Display for ShownNames<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(names) = self;
        f.write_char('[')?;
        for (index, listed_name) in names.iter().take(MAX_NAMES).enumerate() {
            let separator = if index == 0 { "" } else { ", " };
            write!(f, "{separator}{}", name(listed_name))?;
        }

        match names.len().saturating_sub(MAX_NAMES) {
            0 => f.write_char(']'),
            omitted => write!(f, ", and {omitted} more]"),
        }
    }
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
        let keys = changed_tag_keys(before, after);
        parts.push(format!("tags {}", names(&keys)));
    }
    if before.phase() != after.phase() {
        parts.push(format!("phase {}", after.phase()));
    }
    if before.versions != after.versions {
        parts.push("versions".to_owned());
    }
    parts.join(", ")
}

/// Returns the keys of the tags that were added, removed or changed, in order.
fn changed_tag_keys(before: &Member, after: &Member) -> Vec<Name> {
    let all_keys: SortedSet<_> = before.tags.keys().chain(after.tags.keys()).collect();
    all_keys
        .iter()
        .copied()
        .filter(|key| before.tags.get(*key) != after.tags.get(*key))
        .map(|key| key.as_str().into())
        .collect()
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
        let plain = PLAIN_LINES.iter().map(|plain| plain.line);
        let lines = wire.chain(PANIC_SOURCES.map(LogLine::Panicked)).chain(plain);
        let mut indices: Vec<_> = lines.map(LogLine::index).collect();
        indices.sort_unstable();
        assert_eq!(indices, (0..CATEGORY_COUNT).collect::<Vec<_>>());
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
