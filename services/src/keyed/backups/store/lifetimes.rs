//! Decides how long the kept states live if the hosts are configured with different lifetimes. The longest lifetime
//! applies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::keyed::clock::MAX_DURATION;
use crate::placement::hashing::HostId;
use crate::placement::stores::ListedStore;

/// How long a host that has vanished without leaving still counts. It may be serving on the other side of a partition,
/// and a merge could take the expiry of its states for deletions.
const LOST_HOST_RETENTION: Duration = Duration::from_secs(86_400);

/// The number of such hosts that are remembered.
const MAX_LOST_HOSTS: usize = 256;

/// A host whose lifetime is longer than the local one.
struct LongerLifetime {
    lifetime: Duration,
    /// Whether the host is leaving, so that it stops counting as soon as it is gone.
    is_closing: bool,
    /// When the host vanished from the registry.
    lost_at: Option<Instant>,
}

pub(super) struct Lifetimes {
    local: Duration,
    longer: BTreeMap<HostId, LongerLifetime>,
}

impl Lifetimes {
    pub(super) fn new(local: Duration) -> Self {
        Self { local, longer: BTreeMap::new() }
    }

    /// Updates the lifetimes from the `stores` that the registry lists.
    pub(super) fn follow(&mut self, stores: &[ListedStore], now: Instant) {
        self.retain_lost_hosts(stores, now);

        for store in stores {
            if let Some(profile) = store.profile
                && profile.lifetime > self.local
            {
                let lifetime = profile.lifetime.min(MAX_DURATION);
                let host = LongerLifetime { lifetime, is_closing: store.is_closing, lost_at: None };
                self.longer.insert(store.id.clone(), host);
            }
        }
    }

    /// Keeps only the hosts that have vanished without leaving.
    fn retain_lost_hosts(&mut self, stores: &[ListedStore], now: Instant) {
        let mut lost_hosts = 0;
        self.longer.retain(|id, host| {
            if host.is_closing || stores.iter().any(|store| store.id == *id) {
                return false;
            }

            host.lost_at.get_or_insert(now);
            lost_hosts += 1;
            lost_hosts <= MAX_LOST_HOSTS
        });
    }

    pub(super) fn longest(&mut self, now: Instant) -> Duration {
        self.longer.retain(|_, host| host.lost_at.is_none_or(|lost_at| now < lost_at + LOST_HOST_RETENTION));
        self.longer.values().map(|host| host.lifetime).max().unwrap_or(self.local)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::stores::Profile;
    use crate::placement::versions::tests::host;

    #[test]
    fn host_that_vanishes_counts_for_a_day_unless_it_was_leaving() {
        let longest_after = |is_closing, seconds| {
            let start = Instant::now();
            let profile = Some(Profile { lifetime: Duration::from_secs(9), machine: None });
            let mut lifetimes = Lifetimes::new(Duration::from_secs(1));
            lifetimes.follow(&[ListedStore { id: host(0), is_closing, profile }], start);
            lifetimes.follow(&[], start);
            lifetimes.longest(start + Duration::from_secs(seconds)).as_secs()
        };

        assert_eq!(longest_after(false, 86_399), 9);
        assert_eq!(longest_after(false, 86_400), 1);
        assert_eq!(longest_after(true, 0), 1);
    }
}
