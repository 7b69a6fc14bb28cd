//! The route of uploads of one type to their handler.

use std::rc::Rc;

use actix::Recipient;
use memberlist_protocol::membership::NodeId;
use memberlist_protocol::wire::message::Receipt;
use tokio::sync::oneshot;

use crate::handlers::read;
use crate::metrics::DropReason;
use crate::public_types::Sender;
use crate::public_types::message_type::MessageType;
use crate::public_types::peer_message::PeerMessage;
use crate::public_types::upload::{Body, Upload};
use crate::runtime::Core;
use crate::runtime::tasks::LocalTask;
use crate::send_queues::answers::HandlerResult;

/// The most uploads that one handler has at once.
const AT_ONCE: usize = 64;

/// An upload that has begun: its answer, and the task that waits for the handler. Else the receipt
/// says why it has not.
pub(crate) type BegunUpload = Result<(oneshot::Receiver<HandlerResult>, LocalTask), Receipt>;

/// The route of uploads of one type to their handler.
pub(crate) struct UploadRoute {
    /// The number of the subscription.
    pub(crate) number: u64,
    /// The type of the heads.
    pub(crate) of: MessageType,
    /// Whether the handler runs.
    pub(crate) is_open: Box<dyn Fn() -> bool>,
    pub(crate) begin: Box<Begin>,
}

/// Hands a new upload to the handler: the sender, the encoded head and the body.
type Begin = dyn Fn(&Core, NodeId, &[u8], Body) -> BegunUpload;

impl UploadRoute {
    /// The route to the handler of uploads with the head `M`.
    pub(crate) fn new<M: PeerMessage>(number: u64, of: MessageType, to: Recipient<Upload<M>>) -> Self {
        // Each upload that the handler has holds a clone.
        let now = Rc::new(());
        let (open, head_type) = (to.clone(), of.clone());
        let begin = move |core: &Core, from: NodeId, head: &[u8], body| {
            if !to.connected() {
                return Err(Receipt::NoHandler);
            }
            if Rc::strong_count(&now) > AT_ONCE {
                core.counters.drop(DropReason::HandlerBusy);
                return Err(Receipt::Busy);
            }
            let sender = Sender::Member(from.clone());
            let upload = |head| Upload { from, head, body };
            let upload = read(core, &head_type, &sender, head, upload).ok_or(Receipt::Undecodable)?;
            let counted = now.clone();
            let (answer, answered) = oneshot::channel();
            let asked = to.send(upload);
            let max = core.config.max_message_size;
            let task: LocalTask = Box::pin(async move {
                let _counted = counted;
                let answered = match asked.await {
                    Ok(result) => HandlerResult::encode(result, max),
                    Err(_) => HandlerResult::HandlerGone,
                };
                let _ = answer.send(answered);
            });
            Ok((answered, task))
        };
        Self { number, of, is_open: Box::new(move || open.connected()), begin: Box::new(begin) }
    }
}
