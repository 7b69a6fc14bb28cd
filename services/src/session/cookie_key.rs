//! The cookie key that all replicas agree on.

use std::sync::{Arc, Mutex, Weak};

use actix_memberlist::internal::{LocalCopy, lock};
use actix_memberlist::{Cluster, MapOptions, ShareError, SharedSet};
use hkdf::Hkdf;
use sha2::Sha256;

/// The HKDF salt for the cookie key. It keeps the cookie key independent of all other uses of the cluster
/// key.
const SALT: &[u8] = b"actix-memberlist session cookie key v1";

pub(super) type Secret = [u8; 32];

pub(super) struct CookieKey {
    /// The cookie secrets that replicas have proposed, each with the time of its proposal. A replica proposes
    /// its own secret if it finds the synced set empty. All replicas use the oldest secret. A replica that starts
    /// in isolation therefore cannot replace the secret of its peers.
    pub(super) proposals: SharedSet<(u64, Secret)>,
    copy: LocalCopy,
    derived: Secret,
    /// The secrets of the middlewares that cannot change their key.
    fixed: Mutex<Vec<Weak<Secret>>>,
}

impl CookieKey {
    pub(super) async fn open(
        node: &Cluster,
        store_name: &str,
        options: MapOptions,
    ) -> Result<Self, ShareError> {
        let proposals = node.shared_set_with(&format!("{store_name}.cookie-key"), options).await?;
        let copy = LocalCopy::of_set(&proposals);
        Ok(Self { proposals, copy, derived: derive(node, store_name), fixed: Mutex::default() })
    }

    /// Returns the secret of the cluster, or `None` while this replica cannot know it.
    pub(super) fn current(&self) -> Option<Secret> {
        if !self.proposals.sync_state().is_synced() {
            return None;
        }
        if self.proposals.is_empty() {
            self.proposals.insert((self.copy.now(), self.derived)).ok()?;
        }
        self.oldest().map(|(_, secret)| secret)
    }

    /// Returns the secret that is most likely the secret of the cluster.
    pub(super) fn likely(&self) -> Secret {
        self.current().or_else(|| Some(self.oldest()?.1)).unwrap_or(self.derived)
    }

    /// Returns a number that changes whenever [`likely`](Self::likely) does.
    pub(super) fn revision(&self) -> u64 {
        self.copy.revision()
    }

    fn oldest(&self) -> Option<(u64, Secret)> {
        self.proposals.to_vec().into_iter().min()
    }

    /// Returns the secret for a middleware that cannot change its key. The middleware must keep the result.
    pub(super) fn fix(&self) -> Arc<Secret> {
        let secret = Arc::new(self.likely());
        let mut fixed = lock(&self.fixed);
        fixed.retain(|secret| secret.strong_count() > 0);
        fixed.push(Arc::downgrade(&secret));
        secret
    }

    fn fixed(&self) -> Vec<Arc<Secret>> {
        lock(&self.fixed).iter().filter_map(Weak::upgrade).collect()
    }

    pub(super) fn is_fixed(&self) -> bool {
        !self.fixed().is_empty()
    }

    /// Returns whether a middleware on this replica is stuck with another secret than the cluster's.
    pub(super) fn has_conflict(&self) -> bool {
        let fixed = self.fixed();
        !fixed.is_empty()
            && self.current().is_some_and(|current| fixed.iter().any(|secret| **secret != current))
    }

    /// Replaces the secret with `secret`, which must be random.
    pub(super) fn replace(&self, secret: Secret) -> Result<(), ShareError> {
        let old = self.proposals.to_vec();
        // The new secret is dated back, so that it also wins against an outdated copy of the set.
        let time =
            old.iter().map(|(time, _)| time.saturating_sub(1)).min().unwrap_or_else(|| self.copy.now());
        self.proposals.insert((time, secret))?;
        old.iter().try_for_each(|proposal| self.proposals.remove(proposal))
    }
}

fn derive(node: &Cluster, store_name: &str) -> Secret {
    let cluster_key = node.keyring().and_then(|keyring| keyring.list().into_iter().next());
    let material = cluster_key.as_ref().map_or(&[][..], |key| key.as_bytes());
    let mut secret = Secret::default();
    // Expansion fails only for an output of more than 8,160 bytes.
    let _ = Hkdf::<Sha256>::new(Some(SALT), material).expand(store_name.as_bytes(), &mut secret);
    secret
}
