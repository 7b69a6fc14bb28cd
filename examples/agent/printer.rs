//! The agent's output, as text or JSON.

use std::io::Write;

use actix::prelude::*;
use actix_memberlist::Sender;
use actix_memberlist::prelude::*;
use serde_json::{Value, json};
use tokio::sync::mpsc;

/// Standard output, as text or as JSON.
#[derive(Clone, Copy)]
pub(crate) struct Output {
    pub(crate) json: bool,
}

impl Output {
    /// Prints `text`, or `object` if the output is JSON.
    pub(crate) fn emit(self, text: &str, object: impl FnOnce() -> Value) {
        let line = if self.json { object().to_string() } else { text.to_owned() };
        let mut stdout = std::io::stdout().lock();
        // A full disk or a closed pipe must not stop the node.
        let _ = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
    }
}

/// Prints this node's events and the messages that it receives.
pub(crate) struct Printer {
    pub(crate) out: Output,
    /// Notified when the node has given up restarting its actors.
    pub(crate) gave_up: mpsc::Sender<()>,
    /// If set, this node's members are listed after each event.
    pub(crate) watched: Option<Cluster>,
}

impl Actor for Printer {
    type Context = Context<Self>;
}

impl Handler<MemberEvent> for Printer {
    type Result = ();
    fn handle(&mut self, event: MemberEvent, _: &mut Context<Self>) {
        self.out.emit(&event.to_string(), || {
            let mut line = json!(event);
            // Reduce the member's record to its name.
            line["member"] = line["member"]["name"].as_str().unwrap_or_default().into();
            line["detail"] = detail(&event).into();
            line
        });
        if let Some(node) = &self.watched {
            list(node, self.out);
        }
    }
}

impl Handler<NodeEvent> for Printer {
    type Result = ();
    fn handle(&mut self, event: NodeEvent, _: &mut Context<Self>) {
        self.out.emit(&event.to_string(), || {
            let mut line = json!(event);
            // Consumers of the JSON output expect event names without underscores.
            line["event"] = event.kind().replace('_', "").into();
            line["detail"] = event.to_string().into();
            if let NodeEvent::Oldest { member: Some(member) } = &event {
                line["member"] = member.name().into();
            }
            line
        });

        if let NodeEvent::GaveUp { .. } = event {
            let _ = self.gave_up.try_send(());
        }
    }
}

impl Handler<UserBytes> for Printer {
    type Result = ();
    fn handle(&mut self, message: UserBytes, _: &mut Context<Self>) {
        let from = match &message.from {
            Sender::Member(id) | Sender::Stranger(id) => id.name().to_owned(),
            Sender::Address(addr) => addr.to_string(),
        };
        let text = String::from_utf8_lossy(&message.bytes);
        self.out.emit(
            &format!("{from} broadcasts {text:?}"),
            || json!({ "event": "broadcast", "from": from, "text": text }),
        );
    }
}

/// Prints the members.
pub(crate) fn list(node: &Cluster, out: Output) {
    let view = node.view();
    let mut members: Vec<_> = view.all().collect();
    members.sort_by(|a, b| a.name().cmp(b.name()));

    let mut text = format!("{} members, local health {}", view.alive_count(), node.health());
    for member in &members {
        text += &format!("\n  {:<20} {:<24} {}", member.name(), member.addr.to_string(), member.state);
    }
    out.emit(&text, || json!({ "event": "members", "health": node.health(), "members": members }));
}

/// Formats the `detail` field of an event, such as `by n3, confirmed by n5, ..`.
fn detail(event: &MemberEvent) -> String {
    match event {
        MemberEvent::Snapshot(view) => format!("{} members", view.alive_count()),
        MemberEvent::Joined { member, .. } => member.addr.to_string(),
        MemberEvent::Updated { member, before, .. } if member.addr != before.addr => member.addr.to_string(),
        MemberEvent::Updated { member, .. } => {
            format!("metadata {:?}", String::from_utf8_lossy(&member.meta))
        }
        MemberEvent::Suspected { why, .. }
        | MemberEvent::Unreachable { why, .. }
        | MemberEvent::Dead { why, .. } => {
            let confirmed = why.confirmed_by.iter().map(|name| format!(", confirmed by {name}"));
            format!("by {}{}, {}", why.by, confirmed.collect::<String>(), why.evidence)
        }
        MemberEvent::Conflict { other, .. } => format!("{other} claims the name"),
        _ => String::new(),
    }
}
