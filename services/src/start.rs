//! Starts the registry of a node, together with the state of all features.

use std::sync::{Arc, Mutex, Weak};

use actix_memberlist::internal::lock;
use actix_memberlist::{Cluster, Stopped, WeakCluster};

use crate::eligibility::NodeEligibility;
use crate::keyed::Answers;
use crate::rate_limit::NodeLimiters;
use crate::registry::exchange;
use crate::registry::extension::Extensions;
use crate::registry::inner::Inner;
use crate::scheduler::JobControls;
use crate::services::Services;
use crate::singleton::node_jobs::NodeSingletons;
use crate::topic::{self, NodeTopics};

/// The default size limit of the registry on each node, in bytes. It allows about 200,000 entries.
pub const MAX_BYTES: usize = 64 << 20;

/// The registries of the nodes in this process. Each node has only one registry, because a second registry
/// would replace the message handlers of the first.
static RUNNING: Mutex<Vec<RunningRegistry>> = Mutex::new(Vec::new());

struct RunningRegistry {
    node: WeakCluster,
    inner: Weak<Inner>,
}

impl Services {
    /// Starts the node's registry, or returns the running registry.
    ///
    /// If the node has peers, this waits up to three seconds for their entries; see
    /// [`ready`](Services::ready). With the HashiCorp wire protocol, which has no typed messages, no entries
    /// are replicated.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn start(node: &Cluster) -> Result<Self, Stopped> {
        Self::start_with(node, MAX_BYTES).await
    }

    /// Starts the registry like [`start`](Services::start), with a custom size limit in bytes.
    ///
    /// The size of an entry is 256 bytes plus the lengths of its name, KIND and label. Use the same limit on
    /// all nodes. If the registry is already running, its limit does not change.
    ///
    /// Claims can always use an eighth of the limit in addition, and so can the hosts of keyed actors,
    /// singletons and jobs. A replica therefore starts even if subscribers have filled the registry.
    ///
    /// # Errors
    /// Returns [`Stopped`] if the node has stopped.
    pub async fn start_with(node: &Cluster, max_bytes: usize) -> Result<Self, Stopped> {
        let inner = find_or_start(node, max_bytes)?;

        let mut has_started_up = inner.has_started_up.subscribe();
        let _ = has_started_up.wait_for(|has_started_up| *has_started_up).await;
        if !node.is_running() {
            return Err(Stopped);
        }
        Ok(Self { inner, needs_majority: false })
    }

    /// Returns the node's services if the application has started them.
    pub(crate) fn running(node: &Cluster) -> Option<Self> {
        let inner = find(&lock(&RUNNING), &node.downgrade())?;
        Some(Self { inner, needs_majority: false })
    }
}

/// Returns the registry of a node, starting it if necessary.
fn find_or_start(node: &Cluster, max_bytes: usize) -> Result<Arc<Inner>, Stopped> {
    let weak_node = node.downgrade();
    let mut running = lock(&RUNNING);
    running.retain(|registry| registry.inner.strong_count() > 0);
    if let Some(inner) = find(&running, &weak_node) {
        return Ok(inner);
    }

    let extensions = Extensions {
        all: Arc::new([
            Box::new(NodeTopics::default()),
            Box::new(NodeSingletons::default()),
            Box::new(JobControls::default()),
            // This must follow `NodeSingletons`, which marks the node as leaving.
            Box::new(NodeLimiters::default()),
            Box::new(Answers::default()),
            Box::new(NodeEligibility::default()),
        ]),
    };
    let inner = Arc::new(Inner::new(node, max_bytes, extensions));
    exchange::start(&inner)?;
    topic::start(&inner, node)?;

    running.push(RunningRegistry { node: weak_node, inner: Arc::downgrade(&inner) });
    Ok(inner)
}

fn find(running: &[RunningRegistry], node: &WeakCluster) -> Option<Arc<Inner>> {
    running.iter().filter(|registry| registry.node == *node).find_map(|registry| registry.inner.upgrade())
}
