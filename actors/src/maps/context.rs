//! The context of the shared maps on the node's thread.

use std::rc::Rc;
use std::sync::Arc;

use super::local_maps::LocalMaps;
use crate::context::{NodeLocal, NodeShared};
use crate::joining::JoiningContext;
use crate::messaging::context::MessagingContext;
use crate::runtime::Core;

/// The parts of the node that the Replicator actor and its tasks use.
pub(crate) struct MapsContext {
    pub(crate) core: Arc<Core>,
    pub(crate) shared: Arc<NodeShared>,
    pub(crate) local: Rc<NodeLocal>,
    pub(crate) messaging: Arc<MessagingContext>,
    pub(crate) joining: Arc<JoiningContext>,
    /// The open maps, which Replicator shares with the handles of the application.
    pub(crate) local_maps: Arc<LocalMaps>,
}
