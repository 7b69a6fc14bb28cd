//! The DNS records of a container platform, which appear late and are cached.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// The hosts of a service.
#[derive(Default)]
pub struct Records {
    lag: Duration,
    ttl: Duration,
    /// The time from which the name server lists each host.
    listed_from: BTreeMap<usize, Instant>,
    /// The latest response and its expiry. An empty response is cached too.
    cache: Option<(Vec<usize>, Instant)>,
}

impl Records {
    /// Creates records that appear after `lag`, behind a cache that keeps a response for `ttl`.
    pub fn new(lag: Duration, ttl: Duration) -> Self {
        Self { lag, ttl, ..Self::default() }
    }

    /// Adds a host, unless it is still listed.
    pub fn publish(&mut self, host: usize) {
        self.listed_from.entry(host).or_insert(Instant::now() + self.lag);
    }

    /// Removes a host.
    pub fn withdraw(&mut self, host: usize) {
        self.listed_from.remove(&host);
    }

    /// Returns the hosts that a lookup would find now.
    pub fn visible(&self) -> Vec<usize> {
        let now = Instant::now();
        match &self.cache {
            Some((hosts, expiry)) if now < *expiry => hosts.clone(),
            _ => self.listed_from.iter().filter(|(_, from)| **from <= now).map(|(host, _)| *host).collect(),
        }
    }

    /// Returns the visible hosts, and caches them.
    pub fn look_up(&mut self) -> Vec<usize> {
        let hosts = self.visible();
        let now = Instant::now();
        let is_cached = self.cache.as_ref().is_some_and(|(_, expiry)| now < *expiry);
        if !is_cached {
            self.cache = Some((hosts.clone(), now + self.ttl));
        }
        hosts
    }
}
