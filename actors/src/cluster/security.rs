//! The methods of `Cluster` for the keys, labels and certificate of this node.

use memberlist_protocol::keyring::EncryptionMode;
use memberlist_protocol::wire::packet::Labels;

use super::Cluster;
use crate::public_types::errors::ConfigError;
use crate::runtime::refused_peers::RefusedPeer;
use crate::security::Keyring;

impl Cluster {
    /// Returns the peers whose traffic this node rejected in the last hour, each with the reason for the
    /// rejection. The reason is a mismatched encryption key, cluster label, protocol version or network.
    ///
    /// The list has at most 64 entries, with the most frequently rejected peer first.
    pub fn refused_peers(&self) -> Vec<RefusedPeer> {
        self.node().core.refused.list()
    }

    /// Returns this node's encryption keys, or `None` if the node was started without a key.
    pub fn keyring(&self) -> Option<Keyring> {
        self.node().shared.credentials.keyring.clone()
    }

    /// Returns a warning if this node's TLS certificate has expired, expires soon, or is not valid yet. Peers
    /// refuse an invalid certificate.
    pub fn certificate_warning(&self) -> Option<String> {
        #[cfg(feature = "tls")]
        return self.node().tls.as_ref()?.warning();
        #[cfg(not(feature = "tls"))]
        None
    }

    /// Returns the step of the TLS rollout that this node is at: `"off"` without TLS, and otherwise the
    /// `TlsUse` as the agent's settings spell it, which is `"heard"`, `"spoken"` or `"required"`.
    pub fn tls_mode(&self) -> &'static str {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.node().tls {
            return match tls.uses() {
                crate::tls::TlsUse::Allowed => "heard",
                crate::tls::TlsUse::Preferred => "spoken",
                crate::tls::TlsUse::Required => "required",
            };
        }
        "off"
    }

    /// Returns this node's encryption mode. A node without keys returns [`EncryptionMode::Off`].
    #[doc(alias = "encryption_mode")]
    pub fn sealing(&self) -> EncryptionMode {
        let credentials = &self.node().shared.credentials;
        if credentials.keyring.is_some() { credentials.read().sealing } else { EncryptionMode::Off }
    }

    /// Sets the encryption mode of this node only. Has no effect on a node without keys. To enable encryption
    /// on all nodes, use [`seal_cluster`](Self::seal_cluster).
    ///
    /// The initial mode is derived from
    /// [`Config::gossip_verify_outgoing`](crate::Config::gossip_verify_outgoing) and
    /// [`gossip_verify_incoming`](crate::Config::gossip_verify_incoming).
    ///
    /// Unlike the validation at startup, this method does not check whether other hosts can reach the node.
    /// In any mode other than [`EncryptionMode::Required`], anyone who can reach the node can join the
    /// cluster and forge messages.
    #[doc(alias = "set_encryption_mode")]
    pub fn set_sealing(&self, sealing: EncryptionMode) {
        self.node().shared.credentials.set_sealing(sealing);
    }

    /// Returns the cluster label that this node puts on outgoing traffic, and the additional labels that it
    /// accepts on incoming traffic.
    pub fn labels(&self) -> (String, Vec<String>) {
        let labels = self.node().shared.credentials.read().labels;
        (labels.own, labels.accepted)
    }

    /// Sets the cluster label that this node sends, and the additional labels that it accepts from peers. To
    /// change the label on all nodes, use [`relabel_cluster`](Self::relabel_cluster).
    ///
    /// # Errors
    /// Returns a [`ConfigError`] if there are more than 16 labels, or if a label does not
    /// fit into the space reserved in packets. The reserved space is 32 bytes. If a longer label was
    /// configured at startup, the space equals the length of the longest such label. No label may exceed 255
    /// bytes.
    pub fn set_labels(&self, own: &str, accept: &[&str]) -> Result<(), ConfigError> {
        let accepted = accept.iter().map(|label| (*label).to_owned()).collect();
        self.node().shared.credentials.set_labels(Labels { own: own.to_owned(), accepted })
    }
}
