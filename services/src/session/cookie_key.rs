//! The cookie key that all replicas agree on.
//!
//! `actix-session` encrypts its cookie, which holds only a session key with 178 random bits. The first
//! replica derives the cookie key from the cluster key, and later replicas adopt that cookie key. A rotation
//! of the cluster key therefore ends no session.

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
/// oldest proposal, so it wins on replicas of every version, also against proposals that it has never seen.
const REPLACEMENT_EPOCH: u64 = 1 << 44;

/// Version 0.1.4 dates a replacement one microsecond before the secret that it replaces. Proposals that are closer
/// than this to the oldest have therefore been replaced.
const REPLACED_WITHIN: u64 = 100;

/// The maximum number of secrets that are accepted beside the cluster's. Each costs a decryption for every request.
const MAX_OTHERS: usize = 8;

pub(super) type Secret = [u8; 32];

pub(super) struct CookieKey {
    /// The cookie secrets that replicas have proposed, each with the time of its proposal. A replica proposes
    /// its own secret if it finds the synced set empty. New clients get the oldest secret. Later secrets remain valid
    /// until a replacement, because a replica that has started apart may have issued cookies.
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

    /// Returns the valid secrets other than the cluster's, each with the earliest creation time of its sessions.
    pub(super) fn others(&self) -> Vec<(u64, Secret)> {
        others(self.proposals.to_vec())
    }

    /// Returns whether all replicas can decrypt a cookie that has this secret.
    pub(super) fn accepts(&self, secret: Secret) -> bool {
        self.current() == Some(secret) || self.others().iter().any(|(_, other)| *other == secret)
    }

    /// Returns every secret that this replica knows, valid or not.
    pub(super) fn all(&self) -> Vec<Secret> {
        let proposed = self.proposals.to_vec().into_iter().map(|(_, secret)| secret);
        proposed.filter(|secret| *secret != self.derived).chain([self.derived]).collect()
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
        let by_clock = REPLACEMENT_EPOCH.saturating_sub(self.copy.now() / 1000);
        let time = old.iter().map(|(time, _)| time.saturating_sub(1)).fold(by_clock, u64::min);
        self.proposals.insert((time, secret))?;
        old.iter().try_for_each(|proposal| self.proposals.remove(proposal))
    }
}

fn others(mut proposals: Vec<(u64, Secret)>) -> Vec<(u64, Secret)> {
    proposals.sort_unstable();
    let Some(&(oldest, current)) = proposals.first() else { return Vec::new() };
    let replaced_at = REPLACEMENT_EPOCH.saturating_sub(oldest) * 1000;
    let earliest = replaced_at.max(oldest.saturating_add(REPLACED_WITHIN));

    let mut others = Vec::new();
    for (time, secret) in proposals {
        let is_known = secret == current || others.iter().any(|(_, other)| *other == secret);
        if time >= earliest && !is_known {
            // A replica can derive a replaced secret again, which must not revive the earlier cookies.
            others.push((replaced_at.max(time.saturating_sub(MAX_CLOCK_SKEW)), secret));
        }
    }
    others.split_off(others.len().saturating_sub(MAX_OTHERS))
}

fn derive(node: &Cluster, store_name: &str) -> Secret {
    let cluster_key = node.keyring().and_then(|keyring| keyring.list().into_iter().next());
    let material = cluster_key.as_ref().map_or(&[][..], |key| key.as_bytes());
    let mut secret = Secret::default();
    // Expansion fails only for an output of more than 8,160 bytes.
    let _ = Hkdf::<Sha256>::new(Some(SALT), material).expand(store_name.as_bytes(), &mut secret);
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
        assert_eq!(others(proposals), [(NOW, [3; 32])]);
    }

    #[test]
    fn a_secret_that_version_0_1_4_has_replaced_is_invalid() {
        let oldest = NOW - REPLACED_WITHIN;
        let proposals = vec![(oldest, [0; 32]), (NOW - 1, [1; 32]), (NOW, [2; 32])];
        assert_eq!(others(proposals), [(NOW - MAX_CLOCK_SKEW, [2; 32])]);
    }

    #[test]
    fn only_the_latest_other_secrets_stay_valid() {
        let proposals = (0..10).map(|number| (NOW + u64::from(number) * 1000, [number; 32]));
        let secrets = Vec::from_iter(others(proposals.collect()).iter().map(|(_, secret)| secret[0]));
        assert_eq!(secrets, Vec::from_iter(2..10));
    }
}
