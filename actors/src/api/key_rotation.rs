//! Key rotation, and changes of the label and the encryption mode of a whole cluster.

use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::{Member, MemberState};
use memberlist_protocol::wire::key_rotation::RotationCommand;

use crate::api::cluster::Cluster;
use crate::api::rotation;
use crate::api::rotation::Rollout;
use crate::runtime::now;
use crate::security::Keyring;

/// The time in which a member that has left is expected back. Most members leave to be restarted, and the reboot of a
/// host with all its services takes less than this.
const RESTART: Duration = Duration::from_secs(5 * 60);

impl Keyring {
    /// Rotates the encryption key of a running cluster in steps: all nodes accept the new key too, all
    /// encrypt with it, all remove the others. After each step all members are asked whether they have
    /// applied it. If some have not when the time is up, which is for all steps together, the rotation
    /// stops. It may be repeated then; no node is cut off meanwhile.
    ///
    /// The new key is sent encrypted with the old one, to members that do not have it, and while both are accepted
    /// also to newcomers with the old one. If the old key is compromised, first give the new one to each node by
    /// hand, with [`install`](Self::install): a key that was installed by hand on this node is never sent from it,
    /// and the rotation stops at a node that does not have it.
    ///
    /// Until the last step is done, messages with the old key are still accepted.
    ///
    /// A member that is dead when the old key is removed could not come back. So the rotation also stops at members
    /// that only others know as dead, because this node joined later, and names them: see [`Rollout::members`]. It does
    /// not wait for members that have left. Those that are only restarted would miss it, and need the new key in their
    /// configuration: see [`Cluster::expected_back`] first.
    ///
    /// Run one rotation at a time. Of two with different keys neither may end well, and each may remove a key that
    /// the other still needs. In that case repeat the first one, with its key, on the node that it began on.
    ///
    /// # Errors
    /// The step that some nodes have not applied, those nodes, and the reasons. Dead members are among them.
    pub async fn rotate_cluster(&self, c: &Cluster, to: Key, within: Duration) -> Result<Rollout, Rollout> {
        c.rotate(rotation::to_key(to), within).await
    }
}

impl Cluster {
    /// The members that are away and may come back: the dead, and those that left in the last five minutes, as members
    /// do that are restarted. A change of the key, the label or the encryption would lock them out.
    /// [`force_leave`](Cluster::force_leave) declares that one will not come back.
    pub fn expected_back(&self) -> Vec<Arc<Member>> {
        let (view, now) = (self.view(), now());
        let is_expected = |member: &&Arc<Member>| match member.state {
            MemberState::Alive | MemberState::Suspect => false,
            MemberState::Dead => true,
            MemberState::Left => {
                now.saturating_duration_since(member.since) < RESTART
                    && member.id != view.local().id
                    && !self.node().is_declared_gone(member.name())
            }
        };
        view.all().filter(is_expected).cloned().collect()
    }

    /// Enables encryption in a running cluster without it. All nodes have the key that this one has in
    /// use, and are [`Off`](crate::EncryptionMode::Off) so far; then all encrypt, and then all
    /// require encryption. Nodes that already do more are left as they are. It works like
    /// [`Keyring::rotate_cluster`], except that newcomers do not get the change. So start nodes that
    /// join or return later with
    /// [`Config::gossip_verify_outgoing`](crate::Config::gossip_verify_outgoing) and
    /// [`gossip_verify_incoming`](crate::Config::gossip_verify_incoming) as they are at the end.
    ///
    /// # Errors
    /// The step that some nodes have not applied, those nodes, and the reasons.
    pub async fn seal_cluster(&self, within: Duration) -> Result<Rollout, Rollout> {
        let steps = self.keyring().map(|node| rotation::to_encryption(&node)).unwrap_or_default();
        self.rotate(steps, within).await
    }

    /// Changes the label of a running, encrypted cluster in steps: all nodes accept the new one too, all send it, all
    /// accept it alone. It works like [`Keyring::rotate_cluster`].
    ///
    /// # Errors
    /// The step that some nodes have not applied, those nodes, and the reasons.
    pub async fn relabel_cluster(&self, label: &str, within: Duration) -> Result<Rollout, Rollout> {
        self.rotate(rotation::to_label(label), within).await
    }

    async fn rotate(&self, steps: Vec<RotationCommand>, within: Duration) -> Result<Rollout, Rollout> {
        let local = self.view().local().id.clone();
        let failed = |why: &str| Rollout::impossible(local.clone(), why);
        if self.keyring().is_none() {
            return Err(failed("without a key nobody follows orders"));
        }
        if !self.node().config.wire.has_key_rotation() {
            return Err(failed("HashiCorp's wire has no orders: change the keys of each node"));
        }
        let rotated =
            self.node().work(rotation::rotate(self.node().joining.node.clone(), steps, within)).await;
        rotated.ok().flatten().unwrap_or_else(|| Err(failed("this node is busy, or has stopped")))
    }
}
