//! Decides how long the states live if the hosts have different lifetimes.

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
    is_closing: bool,
    lost_at: Option<Instant>,
}

pub(super) struct Lifetimes {
    own: Duration,
    longer: BTreeMap<HostId, LongerLifetime>,
}

impl Lifetimes {
    pub(super) fn new(own: Duration) -> Self {
        Self { own, longer: BTreeMap::new() }
    }

    pub(super) fn follow(&mut self, stores: &[ListedStore], now: Instant) {
        let mut lost = 0;
        self.longer.retain(|id, host| {
            let is_lost = !host.is_closing && !stores.iter().any(|store| store.id == *id);
            host.lost_at.get_or_insert(now);
            lost += usize::from(is_lost);
            is_lost && lost <= MAX_LOST_HOSTS
        });

        for store in stores {
            let Some(profile) = store.profile.filter(|profile| profile.lifetime > self.own) else { continue };
            let lifetime = profile.lifetime.min(MAX_DURATION);
            self.longer.insert(
                store.id.clone(),
                LongerLifetime { lifetime, is_closing: store.is_closing, lost_at: None },
            );
        }
    }

    pub(super) fn longest(&mut self, now: Instant) -> Duration {
        self.longer.retain(|_, host| host.lost_at.is_none_or(|at| now < at + LOST_HOST_RETENTION));
        self.longer.values().map(|host| host.lifetime).max().unwrap_or(self.own)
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
