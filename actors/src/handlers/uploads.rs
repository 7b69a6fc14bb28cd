//! Routes uploads to their handlers.

use std::rc::Rc;
use std::sync::Arc;

use actix::Recipient;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::oneshot;

use super::label::HandlerLabel;
use super::queue::HandlerOwner;
use crate::handlers::read;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{Body, Upload};
use crate::runtime::tasks::LocalTask;
use crate::runtime::{Core, LogLine};
use crate::send_queues::answers::HandlerResult;

/// Maximum number of concurrent uploads per handler.
const MAX_CONCURRENT_UPLOADS: usize = 64;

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
        // A reference count. Each running upload holds a clone.
        let running = Rc::new(());
        let (open, head_type) = (to.clone(), of.clone());
        let begin = move |core: &Arc<Core>, from: NodeId, head: &[u8], body| {
            let label = HandlerLabel { kind: M::KIND, name: None };
            if !to.connected() {
                return Err(Receipt::NoHandler);
            }
            if Rc::strong_count(&running) > MAX_CONCURRENT_UPLOADS {
                core.counters.drop(DropReason::HandlerBusy);
                label.warn(core, LogLine::HandlerBusy, "upload refused: the handler has 64 pending uploads");
                return Err(Receipt::Busy);
            }
            let accepted = match owner {
                HandlerOwner::Application => Some(AcceptedUpload::new(core, &from).ok_or(Receipt::Busy)?),
                HandlerOwner::Library => None,
            };

            let sender = Sender::Member(from.clone());
            let upload = |head| Upload { from, head, body };
            let upload = read(core, &head_type, &sender, head, upload).ok_or(Receipt::Undecodable)?;
            let counted = running.clone();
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
