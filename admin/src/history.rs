//! A record of the members that joined, left or died in the last hour.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use actix::{Actor, Context, Handler};
use actix_memberlist::{Cluster, MemberEvent, Replay, Stopped};
use serde_json::{Value, json};
use tokio::sync::watch;

const RETENTION: Duration = Duration::from_secs(3600);

/// Maximum number of events that the history keeps. This is enough for a partition in which 1,000 members are
/// lost and later rejoin.
const MAX_EVENTS: usize = 2500;

/// A recorded membership event, in which a member joined, left or was declared dead.
#[derive(Debug)]
struct PastEvent {
    at: Instant,
    rev: u64,
    event: &'static str,
    name: String,
    text: String,
}

/// The joins, leaves and deaths of the last hour.
#[derive(Debug)]
pub(crate) struct History {
    /// The time since which the history is complete. Earlier events may be missing.
    from: Instant,
    /// The revision of the membership view at the most recent membership event. It advances even for events
    /// that the history does not store.
    rev: u64,
    events: VecDeque<PastEvent>,
}

impl History {
    fn new(now: Instant) -> Self {
        Self { from: now, rev: 0, events: VecDeque::new() }
    }

    fn note(&mut self, event: &MemberEvent, now: Instant) {
        self.rev = event.rev();
        match event {
            // A snapshot means that events may have been missed.
            MemberEvent::Snapshot(_) => self.from = now,
            MemberEvent::Joined { member, .. }
            | MemberEvent::Left { member, .. }
            | MemberEvent::Dead { member, .. } => self.events.push_back(PastEvent {
                at: now,
                rev: event.rev(),
                event: event.kind(),
                name: member.name().to_owned(),
                text: event.to_string(),
            }),
            _ => {}
        }
        let is_old = |past: &PastEvent| now.saturating_duration_since(past.at) > RETENTION;
        while self.events.len() > MAX_EVENTS || self.events.front().is_some_and(is_old) {
            self.from = self.events.pop_front().map_or(now, |past| past.at.max(self.from));
        }
    }

    /// Returns the events that happened within the last `span` as JSON, oldest first. Events after view
    /// revision `rev` are omitted.
    fn to_json(&self, span: Duration, rev: u64, now: Instant) -> Value {
        let time = |at| {
            let ago = now.saturating_duration_since(at);
            humantime::format_rfc3339_millis(SystemTime::now() - ago).to_string()
        };
        let is_wanted = |past: &&PastEvent| past.rev <= rev && now.saturating_duration_since(past.at) <= span;
        let events = self.events.iter().filter(is_wanted).map(|PastEvent { at, event, name, text, .. }| {
            json!({ "time": time(*at), "event": event, "name": name, "text": text })
        });
        json!({ "from": time(self.from), "events": events.collect::<Vec<_>>() })
    }
}

/// The actor that records a node's membership events in its history.
struct Recorder(watch::Sender<History>);

impl Actor for Recorder {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Recorder {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        self.0.send_modify(|history| history.note(&event, Instant::now()));
    }
}

/// Starts recording a node's membership events, and returns a receiver for the resulting history.
pub(crate) fn record(node: &Cluster) -> Result<watch::Receiver<History>, Stopped> {
    let (sender, history) = watch::channel(History::new(Instant::now()));
    node.subscribe(Recorder(sender).start().recipient(), Replay::Snapshot)?.detach();
    Ok(history)
}

/// Returns the joins, leaves and deaths that happened within the last `span`. Events after revision `rev` of
/// the membership view are omitted. The function first waits until the history has caught up with that
/// revision.
pub(crate) async fn before(mut history: watch::Receiver<History>, rev: u64, span: Duration) -> Value {
    // This fails only if the node has stopped, in which case no more events will arrive.
    let _ = history.wait_for(|history| history.rev >= rev).await;
    history.borrow().to_json(span, rev, Instant::now())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use actix_memberlist::{Member, NodeId};

    use super::*;

    #[test]
    fn history_keeps_one_hour_and_reports_its_start() {
        let start = Instant::now();
        let mut history = History::new(start);
        let mut join = |rev: u64, seconds| {
            let now = start + Duration::from_secs(seconds);
            let member = Member::new(NodeId::new(format!("n{rev}"), 1), ([127, 0, 0, 1], 1).into(), 1, now);
            history.note(&MemberEvent::Joined { rev, member: Arc::new(member) }, now);
            let kept: Vec<_> = history.events.iter().map(|past| past.rev).collect();
            (kept, (history.from - start).as_secs())
        };
        assert_eq!(join(1, 0), (vec![1], 0));
        assert_eq!(join(2, 3000), (vec![1, 2], 0));
        assert_eq!(join(3, 3700), (vec![2, 3], 0));
        assert_eq!(join(4, 7000), (vec![3, 4], 3000));
        // Record more events within the hour than the history can hold.
        for rev in 5..2 * MAX_EVENTS as u64 {
            join(rev, 7001);
        }
        let (kept, from) = join(9999, 7002);
        assert_eq!((kept.len(), from), (MAX_EVENTS, 7001));
        // Events before the window or after the snapshot are excluded.
        let recent = history.to_json(Duration::from_secs(1), 9998, start + Duration::from_secs(7003));
        assert_eq!(recent["events"], json!([]));
        let recent = history.to_json(Duration::from_secs(1), 9999, start + Duration::from_secs(7003));
        assert_eq!(
            (&recent["events"][0]["name"], &recent["events"][0]["event"]),
            (&json!("n9999"), &json!("joined"))
        );
    }
}
