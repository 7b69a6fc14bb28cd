//! A record of the members that joined, left or died in the last hour. An event stream can include it in its
//! initial snapshot.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use actix::{Actor, Context, Handler};
use actix_memberlist::{Cluster, MemberEvent, Replay, Stopped};
use serde_json::{Value, json};
use tokio::sync::watch;

/// How long the history keeps an event.
const RETENTION: Duration = Duration::from_secs(3600);

/// Maximum number of events that the history keeps. This is enough for a partition in which 1,000 members are
/// lost and later rejoin.
const MAX_EVENTS: usize = 2500;

/// A recorded membership event, in which a member joined, left or was declared dead.
#[derive(Debug)]
struct PastEvent {
    time: Instant,
    /// The revision of the membership view at this event.
    rev: u64,
    kind: &'static str,
    member_name: String,
    description: String,
}

/// The joins, leaves and deaths of the last hour.
#[derive(Debug)]
pub(crate) struct History {
    /// Events before this time may be missing.
    complete_since: Instant,
    /// The revision of the membership view at the most recent membership event. It advances even for events
    /// that the history does not store.
    rev: u64,
    /// The events, oldest first.
    events: VecDeque<PastEvent>,
}

impl History {
    fn new(now: Instant) -> Self {
        Self { complete_since: now, rev: 0, events: VecDeque::new() }
    }

    fn record(&mut self, event: &MemberEvent, now: Instant) {
        self.rev = event.rev();
        match event {
            // A snapshot means that events may have been missed.
            MemberEvent::Snapshot(_) => self.complete_since = now,
            MemberEvent::Joined { member, .. }
            | MemberEvent::Left { member, .. }
            | MemberEvent::Dead { member, .. } => self.events.push_back(PastEvent {
                time: now,
                rev: event.rev(),
                kind: event.kind(),
                member_name: member.name().to_owned(),
                description: event.to_string(),
            }),
            _ => {}
        }

        self.prune(now);
    }

    /// Removes the events that exceed [`RETENTION`] or [`MAX_EVENTS`].
    fn prune(&mut self, now: Instant) {
        while let Some(oldest) = self.events.front() {
            let is_expired = now.saturating_duration_since(oldest.time) > RETENTION;
            if !is_expired && self.events.len() <= MAX_EVENTS {
                break;
            }
            self.complete_since = self.complete_since.max(oldest.time);
            self.events.pop_front();
        }
    }

    /// Returns the events that are at most `max_age` old as JSON, oldest first. Events after view revision
    /// `max_rev` are omitted.
    fn to_json(&self, max_age: Duration, max_rev: u64, now: Instant) -> Value {
        let complete_since = format_time(self.complete_since, now);

        let mut events = Vec::new();
        for event in &self.events {
            let age = now.saturating_duration_since(event.time);
            if event.rev <= max_rev && age <= max_age {
                events.push(json!({
                    "time": format_time(event.time, now),
                    "event": event.kind,
                    "name": event.member_name,
                    "text": event.description,
                }));
            }
        }
        json!({ "from": complete_since, "events": events })
    }
}

/// Formats a past instant as wall-clock time.
fn format_time(time: Instant, now: Instant) -> String {
    let age = now.saturating_duration_since(time);
    humantime::format_rfc3339_millis(SystemTime::now() - age).to_string()
}

/// The actor that records a node's membership events in its history.
struct Recorder {
    history: watch::Sender<History>,
}

impl Actor for Recorder {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Recorder {
    type Result = ();

    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        self.history.send_modify(|history| history.record(&event, Instant::now()));
    }
}

/// Starts recording a node's membership events, and returns a receiver for the resulting history.
pub(crate) fn record(node: &Cluster) -> Result<watch::Receiver<History>, Stopped> {
    let empty_history = History::new(Instant::now());
    let (sender, receiver) = watch::channel(empty_history);
    let recorder = Recorder { history: sender }.start();
    node.subscribe(recorder.recipient(), Replay::Snapshot)?.detach();
    Ok(receiver)
}

/// Returns the joins, leaves and deaths that are at most `max_age` old. Events after revision `rev` of the
/// membership view are omitted. The function first waits until the history has caught up with that revision.
pub(crate) async fn up_to_rev(mut history: watch::Receiver<History>, rev: u64, max_age: Duration) -> Value {
    // This fails only if the node has stopped, in which case no more events will arrive.
    let _ = history.wait_for(|history| history.rev >= rev).await;
    history.borrow().to_json(max_age, rev, Instant::now())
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
        // Records a join, and returns the revisions of the kept events and the second since which they are complete.
        let mut join = |rev: u64, seconds| {
            let now = start + Duration::from_secs(seconds);
            let member = Member::new(NodeId::new(format!("n{rev}"), 1), ([127, 0, 0, 1], 1).into(), 1, now);
            history.record(&MemberEvent::Joined { rev, member: Arc::new(member) }, now);
            let kept: Vec<_> = history.events.iter().map(|past| past.rev).collect();
            (kept, (history.complete_since - start).as_secs())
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
