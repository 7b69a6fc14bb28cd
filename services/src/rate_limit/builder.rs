//! Configures and starts a rate limiter.

use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_memberlist::internal::{lock, respond_in_place, spawn_supervised};
use actix_memberlist::{Cluster, Stopped, Subscription};

use super::gcra::{Limit, MAX_DEBT};
use super::limiter::{RateLimiter, Running};
use super::messages::{Check, Checked, Reset, Transfer};
use super::owners::handler_number;
use super::shard::{Fallback, Rules};
use super::state::{Settings, State};
use super::upkeep::{NodeLimiters, Upkeep};
use crate::placement::hashing::SLOTS;
use crate::registry::entry::check_name;
use crate::registry::error::ServicesError;
use crate::services::Services;

const DEFAULT_MAX_KEYS: usize = 1 << 20;

/// The range of `max_keys`. At the maximum, the keys of one slot still fit into one message.
const LOWEST_MAX_KEYS: usize = 1 << 14;
const HIGHEST_MAX_KEYS: usize = 1 << 23;

const DEFAULT_TIMEOUT: Duration = Duration::from_millis(50);

/// The reason why a rate limiter could not start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RateLimiterError {
    /// The rate, the burst or the timeout is invalid. The string gives the reason.
    #[error("invalid rate limit: {0}")]
    Invalid(&'static str),
    /// This node already has a limiter with this name.
    #[error("this node already has a rate limiter named {0:?}; clone that limiter, or choose another name")]
    AlreadyStarted(String),
    /// The name is invalid, the registry is full, or the node has stopped.
    #[error(transparent)]
    Services(#[from] ServicesError),
}

actix_memberlist::internal::debug_as_display!(RateLimiterError);

impl From<Stopped> for RateLimiterError {
    fn from(stopped: Stopped) -> Self {
        Self::Services(stopped.into())
    }
}

/// A builder that configures and starts a [`RateLimiter`]. Created by [`Services::rate_limiter`].
#[derive(Debug)]
#[must_use = "the limiter does not exist until `start` is called"]
pub struct RateLimiterBuilder {
    services: Services,
    name: Arc<str>,
    requests: u32,
    period: Duration,
    burst: u32,
    max_keys: usize,
    timeout: Duration,
    fallback: Fallback,
}

impl Services {
    /// Returns a builder for a rate limiter that allows each key `requests` in each `period`, summed over all
    /// replicas that start a limiter with this name.
    ///
    /// The allowance returns evenly: with 100 requests a minute, a key gains one request every 0.6 s. The
    /// [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/rate-limits.md) has
    /// more examples.
    ///
    /// ```
    /// # use {actix_memberlist_services::Services, std::time::Duration};
    /// # async fn example(services: Services) -> Result<(), Box<dyn std::error::Error>> {
    /// let logins = services.rate_limiter("logins", 10, Duration::from_secs(60)).start()?;
    /// let decision = logins.check("ann").await;
    /// if !decision.is_allowed {
    ///     println!("try again in {:?}", decision.retry_after);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn rate_limiter(&self, name: &str, requests: u32, period: Duration) -> RateLimiterBuilder {
        RateLimiterBuilder {
            services: self.clone(),
            name: name.into(),
            requests,
            period,
            burst: requests,
            max_keys: DEFAULT_MAX_KEYS,
            timeout: DEFAULT_TIMEOUT,
            fallback: Fallback::Share,
        }
    }
}

impl RateLimiterBuilder {
    /// Sets the number of requests that an idle key may make without a pause. The default is the number of requests
    /// in one period.
    pub fn burst(self, burst: u32) -> Self {
        Self { burst, ..self }
    }

    /// Sets the number of keys in the whole cluster whose usage is remembered. The default is 1,048,576, and the
    /// value is clamped to between 16,384 and 8,388,608.
    ///
    /// A key is stored only until its whole burst is available again. If the limiter is full, it forgets the keys
    /// with the least usage, but never a key whose requests are being refused.
    ///
    /// A key takes 16 to 32 bytes on its owner, whatever its length, and as much on each replica that
    /// remembers its refusal. The default needs at most 16 MiB on each replica. While owners do not respond, a
    /// replica can need twice that in addition.
    ///
    /// The keys are hashed to 1,024 slots of equal capacity, and the limiter logs a warning when a slot
    /// forgets keys. If refused keys fill a slot, its other keys share one limit until there is room again.
    /// The hash is public, so a client can aim at a slot. Raise `max_keys` to make that more expensive.
    pub fn max_keys(self, keys: usize) -> Self {
        Self { max_keys: keys.clamp(LOWEST_MAX_KEYS, HIGHEST_MAX_KEYS), ..self }
    }

    /// Sets how long a check waits for the key's owner. The default is 50 ms. Raise it if the round-trip time between
    /// replicas comes close to that.
    ///
    /// After the timeout, this replica decides from its share of the limit, which is the rate and the burst divided by
    /// the number of replicas. [`whole_limit_without_owner`](Self::whole_limit_without_owner),
    /// [`whole_burst_without_owner`](Self::whole_burst_without_owner) and
    /// [`refuse_without_owner`](Self::refuse_without_owner) change that. If several are called, the last call applies.
    ///
    /// While an owner is stalled, each of its keys can get one extra burst. A key can get more in these
    /// cases:
    ///
    /// - A share always has room for one request whose cost fits into the burst. If that cost times the
    ///   number of replicas exceeds the burst, the shares add up to more than the limit. The same is true if
    ///   replicas that are not eligible still receive requests, because only the eligible replicas are
    ///   counted.
    /// - If an owner always responds too late, its keys can get up to twice their rate. Raise `timeout` in
    ///   that case.
    /// - If two replicas cannot reach each other but both remain members, each keeps deciding from its share
    ///   for the other's keys, in addition to the owner's limit.
    ///
    /// A key can get less than its limit in these cases:
    ///
    /// - Retries that are refused without the owner do not use up the key's allowance. A late owner can still
    ///   count the requests that a replica sent before its first timeout for that key, or that competed for
    ///   the last request of a share. By default, it can also count an allowed request more than once.
    /// - For about 0.1 s after a late owner has recovered, a request beyond the replica's share needs two
    ///   round trips. If they exceed `timeout`, the request is refused, and can still be counted.
    /// - By default, a used share returns only at the replica's share of the rate. With ten replicas, that
    ///   takes ten times as long as for the owner's burst, so a second fault in that time finds less than a
    ///   whole share.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Allows a key its whole burst and its whole rate on this replica if the key's owner does not respond within the
    /// [timeout](Self::timeout).
    ///
    /// Use this for pages and APIs, where a stalled or slow replica should cause no refusals on its peers. Never use
    /// it for logins, because a client that reaches all replicas gets the limit from each while its owner is late.
    #[doc(alias = "fail open")]
    pub fn whole_limit_without_owner(self) -> Self {
        Self { fallback: Fallback::WholeLimit, ..self }
    }

    /// Works like [`whole_limit_without_owner`](Self::whole_limit_without_owner), but the burst returns only at this
    /// replica's share of the rate while the owner is late.
    ///
    /// A client that reaches all replicas then gets one extra burst from each. If an owner stays slow, a client that
    /// uses one replica is refused below its limit.
    ///
    /// A client within its limit that sends at most one burst during a fault is not refused. For the next
    /// fault, that burst returns at the whole rate, from about 0.1 s after the owner responds in time again.
    pub fn whole_burst_without_owner(self) -> Self {
        Self { fallback: Fallback::WholeBurst, ..self }
    }

    /// Refuses a request if the key's owner does not respond within the [timeout](Self::timeout), instead of deciding
    /// from a share of the limit.
    #[doc(alias = "fail closed")]
    pub fn refuse_without_owner(self) -> Self {
        Self { fallback: Fallback::Refuse, ..self }
    }

    /// Starts the limiter. It works in any runtime, and needs no readiness check.
    ///
    /// # Errors
    /// Returns a [`RateLimiterError`] if a setting or the name is invalid, the name is in use on this node, the
    /// registry is full, or the node has stopped.
    pub fn start(self) -> Result<RateLimiter, RateLimiterError> {
        let settings = self.settings().map_err(RateLimiterError::Invalid)?;
        check_name(&self.name).map_err(|why| ServicesError::text(&self.name, why))?;
        let registry = &self.services.registry;
        let node = registry.node.upgrade().filter(Cluster::is_running).ok_or(Stopped)?;

        // The lock is held until the limiter is listed, so that two threads cannot start the same name.
        let mut limiters = lock(&registry.extensions.get::<NodeLimiters>().upkeeps);
        limiters.retain(|other| other.upgrade().is_some_and(|other| !other.is_stopped()));
        if limiters.iter().filter_map(Weak::upgrade).any(|other| other.state.name == self.name) {
            return Err(RateLimiterError::AlreadyStarted(self.name.to_string()));
        }

        let state = Arc::new(State::new(self.name.clone(), settings));
        let handlers = serve(&node, &state)?;
        let upkeep = Arc::new(Upkeep::new(state.clone(), registry, &node));
        limiters.push(Arc::downgrade(&upkeep));
        drop(limiters);

        let limiter = RateLimiter(Arc::new(Running { state, upkeep: upkeep.clone(), _handlers: handlers }));
        upkeep.follow_hosts()?;
        spawn_upkeep(&node, Arc::downgrade(&upkeep))?;
        Ok(limiter)
    }

    fn settings(&self) -> Result<Settings, &'static str> {
        if self.requests == 0 || self.burst == 0 || self.period.is_zero() || self.timeout.is_zero() {
            return Err("the requests, the period, the burst and the timeout must be more than zero");
        }

        // A key regains one request in each interval, and its whole burst in one window.
        let interval = self.period.as_nanos().div_ceil(self.requests.into());
        let window = interval.saturating_mul(self.burst.into());
        if window > MAX_DEBT.into() {
            return Err("a whole burst would take more than ten years to become available again");
        }

        let limit = Limit { interval: interval as u64, window: window as u64 };
        let rules = Rules { limit, capacity: self.max_keys.div_ceil(SLOTS.into()), fallback: self.fallback };
        Ok(Settings { rules, timeout: self.timeout })
    }
}

/// Starts the limiter's background task, which follows the owners of the keys, and frees memory.
fn spawn_upkeep(node: &Cluster, upkeep: Weak<Upkeep>) -> Result<(), Stopped> {
    spawn_supervised(node, "rate limiter", move || {
        let upkeep = upkeep.upgrade();
        Box::pin(async move {
            if let Some(upkeep) = upkeep {
                upkeep.run().await;
            }
        })
    })
}

/// Registers the handlers for the messages of peers.
fn serve(node: &Cluster, state: &Arc<State>) -> Result<[Subscription; 3], Stopped> {
    let number = handler_number(&state.name);

    let weak = Arc::downgrade(state);
    let response = move |check: Check| weak.upgrade().map_or(Checked::Gone, |state| state.respond(check));

    let weak = Arc::downgrade(state);
    let receive = move |transfer: Transfer| weak.upgrade().is_some_and(|state| state.receive(transfer));

    let weak = Arc::downgrade(state);
    let reset = move |reset: Reset| {
        if let Some(state) = weak.upgrade() {
            state.reset(reset);
        }
    };

    Ok([
        respond_in_place(node, number, response)?,
        respond_in_place(node, number, receive)?,
        respond_in_place(node, number, reset)?,
    ])
}
