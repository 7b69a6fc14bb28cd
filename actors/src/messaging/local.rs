//! The state of messaging that stays on the node's thread.

use std::rc::Rc;
use std::sync::Arc;

use crate::context::{NodeLocal, NodeShared};
use crate::messaging::context::MessagingContext;
use crate::messaging::handlers::Handlers;
use crate::messaging::senders::Senders;
use crate::runtime::Core;

/// The state that is needed to pass an incoming message to its handler. Links, uploads, and the Transport and Delegates
/// actors use this context.
pub(crate) struct MessagingLocal {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) local: Rc<NodeLocal>,
    pub(crate) messaging: Arc<MessagingContext>,
    pub(crate) handlers: Rc<Handlers>,
    pub(crate) senders: Senders,
}

impl MessagingLocal {
    pub(crate) fn new(local: Rc<NodeLocal>, messaging: Arc<MessagingContext>) -> Self {
        let handlers = Rc::new(Handlers::new(messaging.links.mismatches.clone()));
        Self {
            core: local.core.clone(),
            shared: local.shared.clone(),
            local,
            messaging,
            handlers,
            senders: Senders::default(),
        }
    }
}
