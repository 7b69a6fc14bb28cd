//! Starts the registry of a node, together with the state of all features.

use std::sync::{Arc, Mutex, Weak};

use actix_memberlist::internal::lock;
use actix_memberlist::{Cluster, Stopped, WeakCluster};

use crate::eligibility::NodeEligibility;
use crate::keyed::Answers;
use crate::rate_limit::NodeLimiters;
use crate::registry::exchange;
use crate::registry::extension::Extensions;
use crate::registry::shared::Registry;
use crate::scheduler::JobControls;
use crate::services::Services;
use crate::singleton::node_jobs::NodeSingletons;
use crate::topic::{self, Inheritance, NodeTopics};

/// The default size limit of the registry on each node, in bytes. It allows about 200,000 entries.
pub const MAX_BYTES: usize = 64 << 20;

/// The registries of the nodes in this process. Each node has only one registry, because a second registry
/// would replace the message handlers of the first.
static RUNNING: Mutex<Vec<RunningRegistry>> = Mutex::new(Vec::new());

struct RunningRegistry {
    node: WeakCluster,
    registry: Weak<Registry>,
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
        let registry = find_or_start(node, max_bytes)?;

        let mut has_started_up = registry.has_started_up.subscribe();
        let _ = has_started_up.wait_for(|has_started_up| *has_started_up).await;
        if !node.is_running() {
            return Err(Stopped);
        }
        Ok(Self { registry, needs_majority: false })
    }

    /// Returns the node's services if the application has started them.
    pub(crate) fn running(node: &Cluster) -> Option<Self> {
        let registry = find(&lock(&RUNNING), &node.downgrade())?;
        Some(Self { registry, needs_majority: false })
    }
}

/// Returns the registry of a node, starting it if necessary.
fn find_or_start(node: &Cluster, max_bytes: usize) -> Result<Arc<Registry>, Stopped> {
    let weak_node = node.downgrade();
    let mut running = lock(&RUNNING);
    running.retain(|entry| entry.registry.strong_count() > 0);
    if let Some(registry) = find(&running, &weak_node) {
        return Ok(registry);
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
            // This comes last, so that a leave hands off the messages that singletons have published.
            Box::new(Inheritance::default()),
        ]),
    };
    let registry = Arc::new(Registry::new(node, max_bytes, extensions));
    exchange::start(&registry)?;
    topic::start(&registry, node)?;

    running.push(RunningRegistry { node: weak_node, registry: Arc::downgrade(&registry) });
    Ok(registry)
}

fn find(running: &[RunningRegistry], node: &WeakCluster) -> Option<Arc<Registry>> {
    running.iter().filter(|entry| entry.node == *node).find_map(|entry| entry.registry.upgrade())
}
