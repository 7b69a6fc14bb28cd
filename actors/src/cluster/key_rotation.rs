//! Cluster-wide changes of the encryption key, the label and the encryption mode.

use std::sync::Arc;
use std::time::Duration;

use memberlist_protocol::keyring::Key;
use memberlist_protocol::membership::Member;
use memberlist_protocol::wire::key_rotation::RotationCommand;

use crate::cluster::Cluster;
use crate::cluster::rotation;
use crate::cluster::rotation::Rollout;
use crate::joining::absent;
use crate::security::Keyring;

impl Keyring {
    /// Rotates the encryption key of a running cluster without downtime.
    ///
    /// The rotation has three steps: all nodes install the new key, all nodes start to encrypt with it, and
    /// all nodes remove every key except the new key. Each step begins only after every member has confirmed
    /// the previous step. `within` is the timeout for the whole rotation. If it expires, the rotation stops
    /// without disconnecting any node, and you can retry it. The old key is accepted until the last step
    /// completes.
    ///
    /// # Compromised keys
    /// The new key is encrypted with the old key, and sent to members that lack it. While both keys are
    /// accepted, it is also sent to nodes that join with the old key.
    ///
    /// If the old key is compromised, first [`install`](Self::install) the new key manually on every node.
    /// This node never sends a key that was installed manually, so the rotation stops if a member lacks that
    /// key.
    ///
    /// # Absent members
    /// A member that is dead when the old key is removed cannot rejoin. The rotation therefore stops and
    /// reports dead members, including members that died before this node joined; see [`Rollout::members`].
    ///
    /// The rotation does not wait for members that have left. A member that is restarting misses the
    /// rotation, and needs the new key in its configuration. Check [`Cluster::expected_back`] before you
    /// begin.
    ///
    /// # Concurrent rotations
    /// Run only one rotation at a time. Two rotations to different keys may both fail, and each may remove a
    /// key that the other needs. To recover, repeat the first rotation with the same key on the same node.
    ///
    /// # Errors
    /// Returns a [`Rollout`] with the step that failed, the nodes that did not apply it (including dead
    /// members), and the reasons.
    pub async fn rotate_cluster(
        &self,
        cluster: &Cluster,
        to: Key,
        within: Duration,
    ) -> Result<Rollout, Rollout> {
        cluster.roll_out(rotation::steps_to_key(to), within).await
    }
}

impl Cluster {
    /// Returns the absent members that may rejoin. The list contains all dead members. It also contains the
    /// members that left in the last five minutes, because they may be restarting.
    ///
    /// A [rejoin file](crate::ClusterBuilder::rejoin_file) preserves the list across restarts. If all members
    /// went down together, those that have not returned are listed as dead, although they are not in the
    /// [view](Cluster::view).
    ///
    /// The list is this node's own. It lacks the members that left or went down before this node joined.
    ///
    /// Changing the key, the label or the encryption mode would lock these members out. Use
    /// [`force_leave`](Cluster::force_leave) to declare that a member will not return.
    pub fn expected_back(&self) -> Vec<Arc<Member>> {
        absent::expected_back(&self.node().joining, &self.view())
    }

    /// Enables encryption in a running, unencrypted cluster.
    ///
    /// Every node must already have this node's primary key. Starting from
    /// [`Off`](crate::cluster_keys::EncryptionMode::Off), all nodes first encrypt outgoing traffic, and then require
    /// incoming traffic to be encrypted. Nodes that are already in a stricter mode keep that mode.
    ///
    /// The steps are coordinated as in [`Keyring::rotate_cluster`], except that nodes which join later do not
    /// receive the change. Start those nodes with both
    /// [`Config::gossip_verify_outgoing`](crate::Config::gossip_verify_outgoing) and
    /// [`gossip_verify_incoming`](crate::Config::gossip_verify_incoming) enabled.
    ///
    /// # Errors
    /// Returns a [`Rollout`] with the step that failed, the nodes that did not apply it, and the reasons.
    #[doc(alias = "enable_encryption")]
    pub async fn seal_cluster(&self, within: Duration) -> Result<Rollout, Rollout> {
        let steps = match self.keyring() {
            Some(keyring) => rotation::steps_to_encryption(&keyring),
            // `roll_out` reports the missing key.
            None => Vec::new(),
        };
        self.roll_out(steps, within).await
    }

    /// Changes the label of a running, encrypted cluster.
    ///
    /// The change has three steps: all nodes accept the new label, all nodes start to send it, and all nodes
    /// stop accepting any label except the new label. The steps are coordinated as in
    /// [`Keyring::rotate_cluster`].
    ///
    /// # Errors
    /// Returns a [`Rollout`] with the step that failed, the nodes that did not apply it, and the reasons.
    pub async fn relabel_cluster(&self, label: &str, within: Duration) -> Result<Rollout, Rollout> {
        self.roll_out(rotation::steps_to_label(label), within).await
    }

    /// Applies `steps` to all nodes, provided that the cluster supports such a change.
    async fn roll_out(&self, steps: Vec<RotationCommand>, within: Duration) -> Result<Rollout, Rollout> {
        let node = self.node();
        let local_id = self.view().local().id.clone();
        if self.keyring().is_none() {
            return Err(Rollout::impossible(local_id, "cluster-wide changes require an encryption key"));
        }
        if !node.core.config.wire.has_key_rotation() {
            return Err(Rollout::impossible(
                local_id,
                "HashiCorp's wire protocol does not support cluster-wide changes; change the keys on \
                each node",
            ));
        }

        let rotation = rotation::rotate(node.joining.clone(), steps, within);
        match node.run_on_node_thread(rotation).await {
            Ok(Some(result)) => result,
            Ok(None) | Err(_) => Err(Rollout::impossible(local_id, "this node is overloaded or has stopped")),
        }
    }
}
