//! Admission control. Asks the application whether to accept new members and join requests, without blocking
//! the node.

use std::rc::Rc;

use memberlist_protocol::membership::table::UpdateDropReason;

use super::Delegates;
use super::requests;
use crate::context::NodeShared;
use crate::context::actor_messages::{AdmissionOrigin, ToState};
use crate::public_types::Admit;
use crate::runtime::logs;

/// Maximum length of the reason that the application gives for rejecting a node, in characters.
const MAX_REASON_CHARS: usize = 200;

impl Delegates {
    /// Asks the application whether to admit a node, and sends the decision to `requester`. If no admission
    /// handler is registered, every node is admitted. If the handler does not respond, the node is rejected.
    pub(super) fn request_admission(&self, request: Admit, requester: AdmissionOrigin) {
        let handler = self.state.borrow().admission_handler.clone();
        let Some(handler) = handler else {
            send_decision(&self.node.shared, requester, Ok(()));
            return;
        };

        // One reference is the actor's own, and each other reference belongs to a pending request.
        let pending_count = Rc::strong_count(&self.state.borrow().pending_admissions) - 1;
        if pending_count >= self.node.core.config.admit_queue_depth {
            self.node.core.counters.count_drop(UpdateDropReason::GateCrowded);
            let reason = "too many pending admission requests".to_owned();
            send_decision(&self.node.shared, requester, Err(reason));
            return;
        }

        let pending_token = self.state.borrow().pending_admissions.clone();
        let description = describe(&request);
        let node = self.node.clone();
        self.node.local.spawn("question", async move {
            let response = requests::ask(&node.core, description, &handler, request).await;
            drop(pending_token);

            let decision = match response {
                Some(Ok(())) => Ok(()),
                Some(Err(reason)) => Err(sanitize(&reason)),
                None => Err("the application did not answer".to_owned()),
            };
            send_decision(&node.shared, requester, decision);
        });
    }
}

/// Describes an admission request for the log.
fn describe(request: &Admit) -> String {
    match request {
        Admit::Member(member) => format!("Admit::Member for {} at {}", logs::node(&member.id), member.addr),
        Admit::Merge { from, .. } => format!("Admit::Merge for {from}"),
    }
}

/// Removes the control characters from the application's reason for a rejection, and limits its length.
fn sanitize(reason: &str) -> String {
    reason.chars().filter(|character| !character.is_control()).take(MAX_REASON_CHARS).collect()
}

/// Sends the application's admission decision to the actor or stream task that requested it.
fn send_decision(shared: &NodeShared, requester: AdmissionOrigin, decision: Result<(), String>) {
    match requester {
        AdmissionOrigin::State { name, number } => {
            shared.command(ToState::Admitted { newcomer: Box::new((name, number)), verdict: decision });
        }
        AdmissionOrigin::Stream(responder) => {
            let _ = responder.send(decision);
        }
    }
}
