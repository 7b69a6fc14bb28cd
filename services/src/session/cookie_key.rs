//! The cookie key that all replicas agree on.
//!
//! `actix-session` encrypts its cookie, which holds only a session key with 178 random bits. The first
//! replica derives the cookie key from the cluster key, and later replicas adopt that cookie key. A rotation
//! of the cluster key therefore ends no session.
//!
//! The replicas agree through a shared set of *proposals*, each of which is a time and a secret. The oldest
//! proposal wins. To replace the key, a replica therefore adds a proposal that is dated before all others.
//! Times are microseconds since 1970.

use std::sync::{Arc, Mutex, Weak};

use actix_memberlist::internal::{LocalCopy, lock};
use actix_memberlist::{Cluster, MapOptions, ShareError, SharedSet};
use hkdf::Hkdf;
use sha2::Sha256;

use super::options::MAX_CLOCK_SKEW;

/// The HKDF salt for the cookie key. It keeps the cookie key independent of all other uses of the cluster
/// key.
const SALT: &[u8] = b"actix-memberlist session cookie key v1";

/// A replacement is dated this far after 1970, minus its real time in milliseconds. The latest replacement is then the
/// oldest proposal, so it also wins against proposals that it has never seen.
const REPLACEMENT_EPOCH: u64 = 1 << 44;

/// In the files of version 0.1.4, a replacement is dated one microsecond before the secret that it replaces. Proposals
/// that are closer than this to the oldest have therefore been replaced.
const REPLACED_WITHIN: u64 = 100;

/// The maximum number of secrets that are accepted beside the cluster's. Each costs a decryption for every request.
const MAX_OTHER_SECRETS: usize = 8;

const MILLISECOND: u64 = 1000;

pub(super) type Secret = [u8; 32];

/// The time of a proposal, and the proposed secret.
type Proposal = (u64, Secret);

pub(super) struct CookieKey {
    /// The cookie secrets that replicas have proposed, each with the time of its proposal. A replica proposes
    /// its own secret if it finds the synced set empty. New clients get the oldest secret. Later secrets remain valid
    /// until a replacement, because a replica that has started apart may have issued cookies.
    pub(super) proposals: SharedSet<Proposal>,
    local_copy: LocalCopy,
    /// The secret that this replica has derived from its cluster key.
    derived: Secret,
    /// The secrets of the middlewares that cannot change their key.
    pinned: Mutex<Vec<Weak<Secret>>>,
}

impl CookieKey {
    pub(super) async fn open(
        node: &Cluster,
        store_name: &str,
        options: MapOptions,
    ) -> Result<Self, ShareError> {
        let name = format!("{store_name}.cookie-key");
        let proposals = node.shared_set_with(&name, options).await?;

        let local_copy = LocalCopy::of_set(&proposals);
        let derived = derive_secret(node, store_name);
        Ok(Self { proposals, local_copy, derived, pinned: Mutex::default() })
    }

    /// Returns the secret of the cluster, or `None` while this replica cannot know it. If the cluster has no
    /// secret yet, this proposes the derived secret.
    pub(super) fn current_or_propose(&self) -> Option<Secret> {
        if !self.proposals.sync_state().is_synced() {
            return None;
        }

        if self.proposals.is_empty() {
            let proposal = (self.local_copy.now(), self.derived);
            self.proposals.insert(proposal).ok()?;
        }
        self.oldest_secret()
    }

    /// Returns the secret that is most likely the secret of the cluster, even on a replica that is not synced.
    /// Like [`current_or_propose`](Self::current_or_propose), this may propose the derived secret.
    pub(super) fn best_guess(&self) -> Secret {
        self.current_or_propose().or_else(|| self.oldest_secret()).unwrap_or(self.derived)
    }

    fn oldest_secret(&self) -> Option<Secret> {
        let (_, secret) = self.proposals.to_vec().into_iter().min()?;
        Some(secret)
    }

    /// Returns the valid secrets other than the cluster's, each with the earliest creation time of its sessions.
    pub(super) fn other_secrets(&self) -> Vec<(u64, Secret)> {
        other_valid_secrets(self.proposals.to_vec())
    }

    /// Returns whether all replicas can decrypt a cookie that has this secret.
    pub(super) fn accepts(&self, secret: Secret) -> bool {
        self.current_or_propose() == Some(secret)
            || self.other_secrets().iter().any(|(_, other)| *other == secret)
    }

    /// Returns every secret that this replica knows, valid or not. The derived secret is the last.
    pub(super) fn all_secrets(&self) -> Vec<Secret> {
        let proposed = self.proposals.to_vec().into_iter().map(|(_, secret)| secret);
        proposed.filter(|secret| *secret != self.derived).chain([self.derived]).collect()
    }

    /// Returns a number that changes whenever [`best_guess`](Self::best_guess) does.
    pub(super) fn revision(&self) -> u64 {
        self.local_copy.revision()
    }

    /// Returns the secret for a middleware that cannot change its key. The secret counts as pinned for as long as
    /// the middleware keeps the result.
    pub(super) fn pin_secret(&self) -> Arc<Secret> {
        let secret = Arc::new(self.best_guess());

        let mut pinned = lock(&self.pinned);
        pinned.retain(|earlier| earlier.strong_count() > 0);
        pinned.push(Arc::downgrade(&secret));
        secret
    }

    fn pinned_secrets(&self) -> Vec<Arc<Secret>> {
        lock(&self.pinned).iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns whether a middleware on this replica cannot change its key.
    pub(super) fn is_pinned(&self) -> bool {
        !self.pinned_secrets().is_empty()
    }

    /// Returns whether a middleware on this replica is stuck with another secret than the cluster's.
    pub(super) fn has_conflict(&self) -> bool {
        let pinned = self.pinned_secrets();
        if pinned.is_empty() {
            return false;
        }

        let Some(current) = self.current_or_propose() else { return false };
        pinned.iter().any(|secret| **secret != current)
    }

    /// Replaces the cluster's secret with `secret`, which must be random.
    pub(super) fn replace(&self, secret: Secret) -> Result<(), ShareError> {
        let old_proposals = self.proposals.to_vec();

        // The new proposal must be the oldest, even if the local clock is behind.
        let now_millis = self.local_copy.now() / MILLISECOND;
        let mut time = REPLACEMENT_EPOCH.saturating_sub(now_millis);
        for (old_time, _) in &old_proposals {
            time = time.min(old_time.saturating_sub(1));
        }

        self.proposals.insert((time, secret))?;
        for proposal in &old_proposals {
            self.proposals.remove(proposal)?;
        }
        Ok(())
    }
}

/// Returns the secrets that replicas have proposed after the last replacement, except for the cluster's secret.
/// Each comes with the earliest creation time of its sessions.
fn other_valid_secrets(mut proposals: Vec<Proposal>) -> Vec<(u64, Secret)> {
    proposals.sort_unstable();
    let Some(&(oldest_time, current_secret)) = proposals.first() else { return Vec::new() };

    // This reverses the dating in `replace`, and yields the real time of the last replacement. An ordinary proposal
    // is dated after the epoch, and yields 0.
    let replaced_at = REPLACEMENT_EPOCH.saturating_sub(oldest_time) * MILLISECOND;
    let earliest_valid_time = replaced_at.max(oldest_time.saturating_add(REPLACED_WITHIN));

    let mut secrets = Vec::new();
    for (time, secret) in proposals {
        let is_duplicate = secret == current_secret || secrets.iter().any(|(_, other)| *other == secret);
        if time >= earliest_valid_time && !is_duplicate {
            // A replica can derive a replaced secret again, which must not revive the earlier cookies.
            let sessions_since = replaced_at.max(time.saturating_sub(MAX_CLOCK_SKEW));
            secrets.push((sessions_since, secret));
        }
    }

    // Only the latest secrets stay valid.
    let excess = secrets.len().saturating_sub(MAX_OTHER_SECRETS);
    secrets.split_off(excess)
}

/// Derives a secret from the node's first cluster key, or from nothing if the cluster has no key.
fn derive_secret(node: &Cluster, store_name: &str) -> Secret {
    let cluster_key = node.keyring().and_then(|keyring| keyring.list().into_iter().next());
    let key_material: &[u8] = match &cluster_key {
        Some(key) => key.as_bytes(),
        None => &[],
    };

    let mut secret = Secret::default();
    let hkdf = Hkdf::<Sha256>::new(Some(SALT), key_material);
    // Expansion fails only for an output of more than 8,160 bytes.
    let _ = hkdf.expand(store_name.as_bytes(), &mut secret);
    secret
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_800_000_000_000_000;

    #[test]
    fn only_a_proposal_after_the_latest_replacement_stays_valid() {
        let latest = REPLACEMENT_EPOCH - NOW / 1000;
        let proposals = vec![(latest, [0; 32]), (latest + 5000, [1; 32]), (NOW - 1, [2; 32]), (NOW, [3; 32])];
        assert_eq!(other_valid_secrets(proposals), [(NOW, [3; 32])]);
    }

    #[test]
    fn a_secret_that_version_0_1_4_has_replaced_is_invalid() {
        let oldest = NOW - REPLACED_WITHIN;
        let proposals = vec![(oldest, [0; 32]), (NOW - 1, [1; 32]), (NOW, [2; 32])];
        assert_eq!(other_valid_secrets(proposals), [(NOW - MAX_CLOCK_SKEW, [2; 32])]);
    }

    #[test]
    fn only_the_latest_other_secrets_stay_valid() {
        let proposals = (0..10).map(|number| (NOW + u64::from(number) * 1000, [number; 32]));
        let secrets =
            Vec::from_iter(other_valid_secrets(proposals.collect()).iter().map(|(_, secret)| secret[0]));
        assert_eq!(secrets, Vec::from_iter(2..10));
    }
}
