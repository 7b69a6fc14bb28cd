//! The node's log, with a rate limit: peers and strangers must not be able to flood it. Each kind of line ([`LogLine`]) is
//! written at once, once for each of the first few subjects ([`LogLine::of`]), and then only counted for a minute. Text that
//! comes from others is escaped and shortened.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fmt::{Display, Write};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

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
mod subjects;

pub use cause::LogCause;
pub(crate) use subjects::Subject;
use subjects::Subjects;

use crate::metrics::actor_names::{DELEGATES, DETECTOR, NODE, QUEUE, REPLICATOR, STATE, TRANSPORT};
use crate::runtime::clock::now;
use crate::runtime::latest::Follower;
use crate::supervisor::lock;

/// The interval of the rate limit: each kind is written once in it.
const INTERVAL: Duration = Duration::from_secs(60);

/// The changes of members that are written in one interval: all, in any cluster that is not under attack.
const CHANGES: u32 = 10_000;

/// The commands about keys, labels and encryption that are written in one interval: those of several rotations in a row.
const ORDERS: u32 = 20;

/// The length to which other texts from outside are cut, in characters.
const TEXT: usize = 200;

/// Makes [`LogLine`] of the kinds without a value: the level of each, and its name in the summary at the end of an interval.
macro_rules! log_lines {
    ($( $line:ident $level:ident $summary:literal )*) => {
        /// A kind of line, with a rate limit of its own.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum LogLine {
            /// A packet that was dropped.
            Packet(WireError),
            /// A stream that was dropped for its content.
            Stream(WireError),
            /// An actor or, by any other name, a task that panicked.
            Panicked(&'static str),
            $( $line, )*
        }

        /// The kinds without a value, each with its level and its name in the summary.
        const PLAIN: &[(LogLine, Level, &str)] = &[$( (LogLine::$line, Level::$level, $summary), )*];
    };
}

log_lines! {
    Change INFO "changes of members"
    FormerRun DEBUG "packets for this node before its last start"
    NotOpened INFO "packets that did not open just after the start"
    Suspected INFO "suspicions of this node, which it has refuted"
    HeldDead WARN "words that this node is dead, which it has refuted"
    Silent WARN "times that nobody had answered this node for long"
    Conflict WARN "claims of the name of a member"
    Refused WARN "states of peers that were refused"
    RefusedBy WARN "peers that refuse this node for its key or its label"
    OtherKey WARN "changes to the key of the configuration"
    NoExchange DEBUG "exchanges of states that failed"
    StreamTimeout DEBUG "streams that took too long"
    StreamBroken DEBUG "streams that broke"
    StreamEnded DEBUG "streams that ended before all was said"
    NoTls WARN "streams without TLS"
    TlsCertificate WARN "streams with certificates that are not accepted"
    TlsAlert WARN "streams that the other side ended with a TLS alert"
    TlsCut DEBUG "streams that ended without TLS's farewell"
    TlsBroken WARN "streams whose TLS is broken"
    LinkLost DEBUG "connections of links that have ended"
    StreamUnserved DEBUG "streams that the node had no time for"
    TooManyStreams WARN "streams for which there was no room"
    TooManyOfSource WARN "streams beyond those that one address may have"
    WouldBlock DEBUG "packets that the network did not take"
    NotSent WARN "packets that could not be sent"
    NotRead WARN "errors on reading datagrams"
    NotAccepted WARN "errors on accepting streams"
    InboxFull WARN "messages that found their inbox full"
    Pruned WARN "broadcasts that had to make room"
    NoRoom WARN "messages that no packet has room for"
    Lagged WARN "events that a subscriber missed"
    HandlerBusy WARN "messages that a handler missed"
    HandlerBlocks WARN "blocked threads of actors that handle messages"
    HandlerPanicked WARN "panics of actors that handle messages"
    TraceHookPanicked WARN "panics of the trace hook"
    InvalidTrace WARN "invalid trace contexts"
    Undecodable WARN "messages that their handler cannot read"
    BroadcastRefused WARN "broadcasts that members have not taken"
    RecipientLost WARN "messages to Recipients of peers that were lost"
    Unread WARN "messages that a peer cannot read"
    TypesDiffer WARN "types of messages that differ between two nodes"
    TypesChanged WARN "types of messages in two versions"
    Unanswered WARN "questions that the application did not answer"
    Unshared WARN "shared states without room"
    NotHandedOver WARN "shared values that no member has taken over"
    MapRefused WARN "batches of writes to shared values that this node refused"
    MapNotTaken WARN "batches of writes to shared values that holders refused"
    MapDiffers WARN "shared values whose copies differ"
    MapNotPulled WARN "failed pulls of shared values"
    MapNearlyFull WARN "shared values that are nearly full"
    MapClock WARN "wrong clocks on holders of shared values"
    MapOutdated WARN "shared values with outdated entries from a file"
    MapNotSaved WARN "shared values that could not be saved"
    MapKeys WARN "keys of shared values without a stable encoding"
    Vetoed INFO "newcomers that the application did not let in"
    SourceFailed WARN "sources of seeds that failed"
    SourceLate WARN "sources of seeds that did not answer in time"
    SourcePanicked WARN "sources of seeds that panicked"
    SourceSilent WARN "sources of seeds that block their thread"
    TooManySeeds WARN "sources with too many seeds"
    NoSeeds WARN "sources without seeds"
    NoneJoined WARN "sources of whose seeds none was joined"
    SeedNotJoined DEBUG "seeds that were not joined"
    OnlyOneself WARN "sources that know this node alone"
    LeftAlone WARN "times that this node was left alone"
    Found INFO "missing ones that were found"
    NotKept WARN "writes of the rejoin file that failed"
    KeptLate WARN "writes of the rejoin file that took too long"
    UdpLost WARN "members that answered over a stream only"
    Elsewhere WARN "messages in a member's name from elsewhere"
    Stalled WARN "handlers that hung"
    Order INFO "orders about keys, labels or seals"
    AllRestarted ERROR "restarts of all actors"
    Address INFO "changes of this node's own address"
    Unreachable WARN "times that nobody reached this node"
    Reachable INFO "times that this node was reached again"
}

/// The actors whose panics are counted separately. The last entry stands for all others, and for tasks.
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

    /// The rate limit: the lines in one interval.
    fn limit(self) -> u32 {
        match self {
            Self::Change => CHANGES,
            // Commands need the key, so strangers cannot cause them.
            Self::Order => ORDERS,
            _ => 1,
        }
    }

    /// The line about one subject. It has a limit of its own, so it is written even after lines about others.
    pub(crate) fn of(self, who: Subject) -> About {
        About { line: self, who: Some(who) }
    }
}

/// A kind of line, and the subject of this one.
pub(crate) struct About {
    line: LogLine,
    who: Option<Subject>,
}

impl From<LogLine> for About {
    fn from(line: LogLine) -> Self {
        Self { line, who: None }
    }
}

/// The level and the name of a kind of line, by its number.
fn summary(index: usize) -> (Level, String) {
    match index {
        0..STREAM => (Level::WARN, format!("packets dropped: {}", WireError::ALL[index])),
        STREAM..PANICKED => (Level::WARN, format!("streams dropped: {}", WireError::ALL[index - STREAM])),
        PANICKED..OTHERS => (Level::ERROR, format!("panics of {}", PANICKING[index - PANICKED])),
        _ => {
            let (_, level, text) = PLAIN[(index - OTHERS).min(PLAIN.len() - 1)];
            (level, text.to_owned())
        }
    }
}

/// The lines of the current interval.
struct LogState {
    throttle: LogRateLimit<LINES>,
    /// The subjects, by the number of the line.
    subjects: BTreeMap<usize, Subjects>,
}

impl LogState {
    /// Begins the next interval of a line. Returns the subjects for which it was left out.
    fn begin(&mut self, index: usize, view: &View) -> String {
        self.subjects.get_mut(&index).map(|subjects| subjects.begin(view)).unwrap_or_default()
    }
}

/// The node's log.
pub(crate) struct Logs {
    node: Name,
    view: Follower<View>,
    state: Mutex<LogState>,
    /// A notice that a summary is due at the end of the interval.
    wake: Notify,
    left_out: AtomicU64,
}

impl Logs {
    pub(crate) fn new(view: Follower<View>) -> Self {
        let node = view.borrow().local().id.shared_name().clone();
        Self {
            node,
            view,
            state: Mutex::new(LogState { throttle: LogRateLimit::new(INTERVAL), subjects: BTreeMap::new() }),
            wake: Notify::new(),
            left_out: AtomicU64::new(0),
        }
    }

    /// The name of this node.
    pub(crate) fn node(&self) -> Shown<'_> {
        name(&self.node)
    }

    /// The number of lines that were only counted.
    pub(crate) fn left_out(&self) -> u64 {
        self.left_out.load(Relaxed)
    }

    /// Applies the rate limit. Returns true if a line may be written now; if not, it is counted.
    pub(crate) fn may_write(&self, about: impl Into<About>) -> bool {
        let About { line, who } = about.into();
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
            Some(_) => subjects::EACH,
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

    /// The name of the member at the address of a subject, if it is known.
    pub(crate) fn member(&self, who: &Subject) -> Option<DisplayValue<String>> {
        who.member(&self.view.borrow()).map(|member| display(name(member.name()).to_string()))
    }

    /// Writes the summary of an interval.
    fn write_summary(&self, index: usize, left_out: u64, whom: &str) {
        let (level, what) = summary(index);
        let (node, seconds) = (self.node(), INTERVAL.as_secs());
        // The macros of tracing need the level at compile time.
        macro_rules! summarize {
            ($level:ident) => {
                tracing::$level!(name: LogCause::Summary.event_name(), %node, left_out, "and {left_out} more like it in the last {seconds} s: {what}{whom}")
            };
        }
        match level {
            Level::ERROR => summarize!(error),
            Level::WARN => summarize!(warn),
            Level::INFO => summarize!(info),
            _ => summarize!(debug),
        }
    }

    /// Writes the summaries of the lines that `next` returns, each with the number of those left out.
    fn write_summaries(&self, next: impl Fn(&mut LogRateLimit<LINES>) -> Option<(usize, u64)>) {
        loop {
            let mut state = lock(&self.state);
            let Some((index, left_out)) = next(&mut state.throttle) else { return };
            let whom = state.begin(index, &self.view.borrow());
            drop(state);
            self.write_summary(index, left_out, &whom);
        }
    }

    /// Writes the summaries that are still due when the node ends.
    pub(crate) fn write_last_summaries(&self) {
        self.write_summaries(LogRateLimit::last_words);
    }
}

/// Writes a summary at the end of each interval in which lines were left out, and sleeps in between.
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

/// Logs an event within the rate limit of its kind. `warn[Cause]` in place of `warn` adds a [`LogCause`].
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

/// A node's name and instance as in [`NodeId`]'s own format, but escaped and shortened.
pub(crate) fn node(id: &NodeId) -> impl Display + '_ {
    struct ShownId<'a>(&'a NodeId);
    impl Display for ShownId<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "{}#{:04x}", name(self.0.name()), self.0.run() & 0xffff)
        }
    }
    ShownId(id)
}

/// The first few of some names.
pub(crate) fn names(names: &[Name]) -> impl Display + '_ {
    /// The number of names in a line.
    const SHOWN: usize = 5;
    struct Names<'a>(&'a [Name]);
    impl Display for Names<'_> {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_char('[')?;
            for (i, each) in self.0.iter().take(SHOWN).enumerate() {
                write!(f, "{}{}", if i == 0 { "" } else { ", " }, name(each))?;
            }
            match self.0.len().saturating_sub(SHOWN) {
                0 => f.write_char(']'),
                more => write!(f, ", and {more} more]"),
            }
        }
    }
    Names(names)
}

/// The difference between two records of a member: the parts that changed, and the size of the metadata.
pub(crate) fn difference(before: &Member, after: &Member) -> impl Display {
    let mut parts = Vec::new();
    if before.addr != after.addr {
        parts.push(format!("addr {} -> {}", before.addr, after.addr));
    }
    if before.meta != after.meta {
        parts.push(format!("meta {} -> {} bytes", before.meta.len(), after.meta.len()));
    }
    if before.tags != after.tags {
        let keys: BTreeSet<_> = before.tags.keys().chain(after.tags.keys()).collect();
        let keys = keys.into_iter().filter(|key| before.tags.get(*key) != after.tags.get(*key));
        let keys: Vec<Name> = keys.map(|key| key.as_str().into()).collect();
        parts.push(format!("tags {}", names(&keys)));
    }
    if before.versions != after.versions {
        parts.push("versions".to_owned());
    }
    parts.join(", ")
}

/// A text that may come from outside, escaped and shortened.
pub(crate) fn text(text: impl Display) -> impl Display {
    Shown(&text.to_string(), TEXT).to_string()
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
        assert_eq!(summary(LogLine::UdpLost.index()).1, "members that answered over a stream only");
    }

    #[test]
    fn log_text_from_others_is_escaped_and_cut() {
        assert_eq!(name("a\u{202e}b\n\u{1b}[31m").to_string(), "a\\u{202e}b\\n\\u{1b}[31m");
        assert_eq!(text("\0".repeat(1000)).to_string(), "\\0".repeat(TEXT) + "…");
        assert_eq!(node(&NodeId::new("größe", 0x1_2345)).to_string(), "größe#2345");
    }
}
