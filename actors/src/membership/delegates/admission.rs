//! Admission control. Asks the application whether to accept new members and join requests, without blocking
//! the node.

use std::rc::Rc;

use memberlist_protocol::membership::table::UpdateDropReason;

use super::Delegates;
use super::questions;
use crate::context::NodeShared;
use crate::context::actor_messages::{AdmissionOrigin, ToState};
use crate::public_types::Admit;
use crate::runtime::logs;

/// Maximum length of the reason that the application gives for rejecting a node, in characters.
const MAX_REASON: usize = 200;

impl Delegates {
    /// Asks the application whether to admit a node. If no admission handler is registered, every node is
    /// admitted. If the handler does not answer, the node is rejected.
    pub(super) fn admit(&self, question: Admit, asker: AdmissionOrigin) {
        let Some(gate) = self.state.borrow().gate.clone() else {
            return answer(&self.node.local.shared, asker, Ok(()));
        };
        let pending_admissions = self.state.borrow().pending_admissions.clone();
        if Rc::strong_count(&pending_admissions) > self.node.core.config.admit_queue_depth + 2 {
            self.node.core.counters.drop(UpdateDropReason::GateCrowded);
            return answer(
                &self.node.local.shared,
                asker,
                Err("too many pending admission requests".to_owned()),
            );
        }
        let what = match &question {
            Admit::Member(member) => {
                format!("Admit::Member for {} at {}", logs::node(&member.id), member.addr)
            }
            Admit::Merge { from, .. } => format!("Admit::Merge for {from}"),
        };
        let node = self.node.clone();
        self.node.local.spawn("question", async move {
            let verdict = questions::ask(&node.core, what, &gate, question).await;
            drop(pending_admissions);
            let none = || Err("the application did not answer".to_owned());
            answer(
                &node.local.shared,
                asker,
                verdict.unwrap_or_else(none).map_err(|reason| shortened(&reason)),
            );
        });
    }
}

fn shortened(reason: &str) -> String {
    reason.chars().filter(|c| !c.is_control()).take(MAX_REASON).collect()
}

/// Sends the application's admission decision to the actor or stream task that requested it.
fn answer(shared: &NodeShared, asker: AdmissionOrigin, verdict: Result<(), String>) {
    match asker {
        AdmissionOrigin::State { name, number } => {
            shared.command(ToState::Admitted { newcomer: Box::new((name, number)), verdict });
        }
        AdmissionOrigin::Stream(reply) => drop(reply.send(verdict)),
    }
}
