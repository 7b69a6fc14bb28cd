//! The builder's settings for the states of keyed actors.

use memberlist_protocol::config::ConfigError;
use memberlist_protocol::membership::check_name;

use crate::assembly::builder::ClusterBuilder;

pub(super) const MACHINE_LIMIT: &str = "1 to 255 bytes without control characters";

impl ClusterBuilder {
    /// Sets the name of the machine on which this node runs, such as the name of its Kubernetes node. By default, the
    /// machine is unknown.
    ///
    /// Keyed actors with `keep_state` prefer a replica on another machine for their backups.
    ///
    /// [`start`](Self::start) fails unless the name has 1 to 255 bytes and no control characters.
    #[doc(alias = "failure domain", alias = "anti-affinity")]
    pub fn machine(mut self, name: impl Into<String>) -> Self {
        let name = name.into();
        if check_name(&name).is_err() {
            let error = ConfigError::new("machine", format!("{} bytes long", name.len()), MACHINE_LIMIT);
            self.plan.bad_argument.get_or_insert(error);
        }

        self.plan.states.machine = Some(name);
        self
    }

    /// Lets the replica become ready even if it cannot read the states of its peers' keyed actors.
    ///
    /// Before its first readiness, a replica with `keep_state` samples those states. By default, a replica that cannot
    /// read most of them stays unready, which stops the rollout of an incompatible release. A rollback may need this
    /// override. A key whose state is unreadable still refuses requests until the state is deleted.
    pub fn accept_unreadable_states(mut self) -> Self {
        self.plan.states.accepts_unreadable = true;
        self
    }
}
