//! The cookie key that all replicas agree on.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use actix_memberlist::{Cluster, MapOptions, ShareError, SharedSet, SyncState};
use actix_web::cookie::Key;
use hkdf::Hkdf;
use sha2::Sha256;

/// The HKDF salt for the cookie key. It keeps the cookie key independent of all other uses of the cluster
/// key.
const SALT: &[u8] = b"actix-memberlist session cookie key v1";

type Secret = [u8; 32];

pub(super) struct CookieKey {
    /// The cookie secrets that replicas have proposed, each with the time of its proposal. A replica proposes
    /// its own secret if it finds this set empty. All replicas use the oldest secret. A replica that starts
    /// in isolation therefore cannot replace the secret of its peers.
    proposals: SharedSet<(u64, Secret)>,
    derived: Secret,
    /// The cookie secret that was passed to the session middleware. It cannot be changed afterwards.
    in_use: OnceLock<Secret>,
    is_conflict_logged: AtomicBool,
}

impl CookieKey {
    pub(super) async fn open(node: &Cluster, store_name: &str, now: u64) -> Result<Self, ShareError> {
        let proposals = node.shared_set_with(&format!("{store_name}.cookie-key"), MapOptions::new()).await?;
        let derived = derive(node, store_name);
        if proposals.is_empty() {
            proposals.insert((now, derived))?;
        }
        Ok(Self { proposals, derived, in_use: OnceLock::new(), is_conflict_logged: AtomicBool::new(false) })
    }

    pub(super) fn get(&self) -> Key {
        Key::derive_from(self.in_use.get_or_init(|| self.agreed()))
    }

    /// Returns whether the replicas agree on the cookie key. The result is `Unsynced` if the local middleware
    /// may be using a different key than the other replicas.
    pub(super) fn sync_state(&self) -> SyncState {
        if self.in_use.get().is_none_or(|secret| *secret == self.agreed()) {
            return self.proposals.sync_state();
        }
        if !self.is_conflict_logged.swap(true, Relaxed) {
            tracing::error!(
                "the session cookie key differs from the key of the other replicas; restart this replica"
            );
        }
        SyncState::Unsynced
    }

    fn agreed(&self) -> Secret {
        self.proposals.to_vec().into_iter().min().map_or(self.derived, |(_, secret)| secret)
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
