//! Routes uploads to their handlers.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use actix::Recipient;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::oneshot;

use super::label::HandlerLabel;
use super::owner::HandlerOwner;
use crate::messaging::answers::HandlerResult;
use crate::messaging::handlers::read;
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
    pub(crate) number: u64,
    /// The type of the head, the message that precedes the upload's body.
    pub(crate) of: MessageType,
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
        number: u64,
        of: MessageType,
        owner: HandlerOwner,
        to: Recipient<Upload<M>>,
    ) -> Self {
        let running = RunningUploads::default();
        let (open, head_type) = (to.clone(), of.clone());
        let begin = move |core: &Arc<Core>, from: NodeId, head: &[u8], body| {
            let label = HandlerLabel { kind: M::KIND, name: None };
            if !to.connected() {
                return Err(Receipt::NoHandler);
            }
            let Some(counted) = running.add(&from) else {
                core.counters.drop(DropReason::HandlerBusy);
                label.warn(
                    core,
                    LogLine::HandlerBusy,
                    "upload refused: the handler has 64 pending uploads from this peer, or 128 in total",
                );
                return Err(Receipt::Busy);
            };
            let accepted = match owner {
                HandlerOwner::Application => Some(AcceptedUpload::new(core, &from).ok_or(Receipt::Busy)?),
                HandlerOwner::Library => None,
            };

            let sender = Sender::Member(from.clone());
            let upload = |head| Upload { from, head, body };
            let upload = read(core, &head_type, &sender, head, upload).ok_or(Receipt::Undecodable)?;
            let (answer, answered) = oneshot::channel();
            let asked = to.send(upload);
            let core = core.clone();
            let task: LocalTask = Box::pin(async move {
                let _guards = (counted, accepted);
                let answered = match asked.await {
                    Ok(result) => HandlerResult::of::<M>(result, core.config.max_message_size),
                    Err(_) => {
                        label.report_lost(&core, owner, 1);
                        HandlerResult::HandlerGone
                    }
                };
                let _ = answer.send(answered);
            });
            Ok((answered, task))
        };
        Self { number, of, is_open: Box::new(move || open.connected()), begin: Box::new(begin) }
    }
}

/// The sender of each pending upload.
#[derive(Default)]
struct RunningUploads(RefCell<Vec<Weak<NodeId>>>);

impl RunningUploads {
    /// Counts an upload until the returned value is dropped. Returns `None` at a limit.
    fn add(&self, from: &NodeId) -> Option<Rc<NodeId>> {
        let mut senders = self.0.borrow_mut();
        senders.retain(|sender| sender.strong_count() > 0);
        let of_peer = senders.iter().filter_map(Weak::upgrade).filter(|sender| **sender == *from).count();
        if senders.len() >= MAX_CONCURRENT_UPLOADS || of_peer >= MAX_CONCURRENT_UPLOADS / 2 {
            return None;
        }

        let counted = Rc::new(from.clone());
        senders.push(Rc::downgrade(&counted));
        Some(counted)
    }
}

/// A guard that makes a leave wait for an upload.
struct AcceptedUpload(Arc<Core>);

impl AcceptedUpload {
    fn new(core: &Arc<Core>, from: &NodeId) -> Option<Self> {
        core.accept_message(Some(from), false).map(|_| Self(core.clone()))
    }
}

impl Drop for AcceptedUpload {
    fn drop(&mut self) {
        self.0.intake.finish(1);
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
