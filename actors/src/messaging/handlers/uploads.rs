//! Routes uploads to their handlers. An upload consists of a message, called its head, and a streamed body.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use actix::Recipient;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::oneshot;

use super::label::HandlerLabel;
use super::owner::HandlerOwner;
use super::route::decode_and_handle;
use crate::messaging::responses::HandlerResult;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{Body, Upload};
use crate::runtime::tasks::LocalTask;
use crate::runtime::{Core, LogLine};

/// Maximum number of concurrent uploads per handler. One peer gets half, so that it cannot lock out other peers.
const MAX_CONCURRENT_UPLOADS: usize = 128;

/// The result of starting an upload. The success value is a pair: the channel for the handler's response, and
/// a task that the caller must spawn. The error is a receipt that states why the upload was rejected.
pub(crate) type StartedUpload = Result<(oneshot::Receiver<HandlerResult>, LocalTask), Receipt>;

/// The route to the handler for an upload type.
pub(crate) struct UploadRoute {
    /// The ID of the subscription that registered the handler.
    pub(crate) subscription_id: u64,
    pub(crate) head_type: MessageType,
    /// Returns whether the handler is running.
    pub(crate) is_open: Box<dyn Fn() -> bool>,
    pub(crate) begin: Box<Begin>,
}

/// A function that passes a new upload to the handler. Its arguments include the upload's sender, encoded
/// head message and body.
type Begin = dyn Fn(&Arc<Core>, NodeId, &[u8], Body) -> StartedUpload;

impl UploadRoute {
    /// Creates the route to a handler of uploads whose head has type `M`.
    pub(crate) fn new<M: PeerMessage>(
        subscription_id: u64,
        head_type: MessageType,
        owner: HandlerOwner,
        recipient: Recipient<Upload<M>>,
    ) -> Self {
        let handler = UploadHandler {
            recipient: recipient.clone(),
            head_type: head_type.clone(),
            owner,
            running: RunningUploads::default(),
        };

        Self {
            subscription_id,
            head_type,
            is_open: Box::new(move || recipient.connected()),
            begin: Box::new(move |core, from, head, body| handler.begin(core, from, head, body)),
        }
    }
}

/// The handler behind an [`UploadRoute`], with the type of its heads.
struct UploadHandler<M: PeerMessage> {
    recipient: Recipient<Upload<M>>,
    head_type: MessageType,
    owner: HandlerOwner,
    running: RunningUploads,
}

impl<M: PeerMessage> UploadHandler<M> {
    /// Sends an upload to the handler. Refuses it if the handler has stopped or has too many uploads, if the node is
    /// leaving, or if the head cannot be decoded.
    fn begin(&self, core: &Arc<Core>, from: NodeId, head: &[u8], body: Body) -> StartedUpload {
        if !self.recipient.connected() {
            return Err(Receipt::NoHandler);
        }

        let label = HandlerLabel { kind: M::KIND, name: None };
        let Some(limit_guard) = self.running.add(&from) else {
            core.counters.count_drop(DropReason::HandlerBusy);
            label.warn(
                core,
                LogLine::HandlerBusy,
                "upload refused: the handler has 64 pending uploads from this peer, or 128 in total",
            );
            return Err(Receipt::Busy);
        };

        // A leaving node waits for the uploads to the application's handlers, and refuses new ones.
        let owner = self.owner;
        let leave_guard = match owner {
            HandlerOwner::Application => Some(AcceptedUpload::new(core, &from).ok_or(Receipt::Busy)?),
            HandlerOwner::Library => None,
        };

        let sender = Sender::Member(from.clone());
        let into_upload = |head| Upload { from, head, body };
        let upload = decode_and_handle(core, &self.head_type, &sender, head, into_upload)
            .ok_or(Receipt::Undecodable)?;

        let (response_sender, response_receiver) = oneshot::channel();
        let request = self.recipient.send(upload);
        let core = core.clone();
        let task: LocalTask = Box::pin(async move {
            // The upload counts as pending until this task ends.
            let _guards = (limit_guard, leave_guard);
            let response = if let Ok(result) = request.await {
                HandlerResult::of::<M>(result, core.config.max_message_size)
            } else {
                label.report_lost(&core, owner, 1);
                HandlerResult::HandlerGone
            };
            let _ = response_sender.send(response);
        });
        Ok((response_receiver, task))
    }
}

/// Limits the pending uploads of one handler.
#[derive(Default)]
struct RunningUploads {
    /// The sender of each upload. An upload has ended when its entry has no strong reference.
    senders: RefCell<Vec<Weak<NodeId>>>,
}

impl RunningUploads {
    /// Counts an upload until the returned value is dropped. Returns `None` at a limit.
    fn add(&self, from: &NodeId) -> Option<Rc<NodeId>> {
        let mut senders = self.senders.borrow_mut();
        senders.retain(|sender| sender.strong_count() > 0);

        let peer_count = senders.iter().filter_map(Weak::upgrade).filter(|sender| **sender == *from).count();
        if senders.len() >= MAX_CONCURRENT_UPLOADS || peer_count >= MAX_CONCURRENT_UPLOADS / 2 {
            return None;
        }

        let guard = Rc::new(from.clone());
        senders.push(Rc::downgrade(&guard));
        Some(guard)
    }
}

/// A guard that makes a leave wait for an upload.
struct AcceptedUpload {
    core: Arc<Core>,
}

impl AcceptedUpload {
    /// Returns `None` if the node refuses the upload because it is leaving.
    fn new(core: &Arc<Core>, from: &NodeId) -> Option<Self> {
        // `is_request` only limits the requests that a leaving node sends to itself. That limit is not for uploads.
        let is_request = false;
        core.accept_message(Some(from), is_request)?;
        Some(Self { core: core.clone() })
    }
}

impl Drop for AcceptedUpload {
    fn drop(&mut self) {
        self.core.intake.finish(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_gets_half_of_the_uploads() {
        let running = RunningUploads::default();
        let fill = |name| std::iter::from_fn(|| running.add(&NodeId::new(name, 1))).collect::<Vec<_>>();
        let mut uploads = ["a", "b", "c"].map(fill);
        assert_eq!(uploads.each_ref().map(Vec::len), [64, 64, 0]);

        uploads[0].pop();
        assert_eq!(fill("c").len(), 1);
    }
}
