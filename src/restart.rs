//! The restart policy for actors that panic.
//!
//! Repeated panics escalate through four steps. With the [escalating](RestartPolicy::escalating) policy:
//!
//! 1. The actor restarts immediately.
//! 2. From the fourth panic within 1 s, the actor restarts after a backoff that doubles from 10 ms
//!    to 1 s. The backoff resets after 10 s without a panic.
//! 3. After 10 delayed restarts within 60 s, all actors restart.
//! 4. If that happens again within 60 s, the supervisor gives up.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::internal::Backoff;

/// The thresholds at which restarts of panicking actors escalate. The default is [`forever`](Self::forever), and fields
/// that a configuration file omits keep their defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    /// Whether actors are restarted. If `false`, the supervisor gives up at the first panic.
    pub enabled: bool,
    /// Number of immediate restarts allowed per actor within `window`. Default: 3.
    pub immediate: u32,
    /// The period over which panics are counted for `immediate`. Default: 1 s.
    #[serde(with = "crate::config::span")]
    pub window: Duration,
    /// Initial backoff before a delayed restart. The backoff doubles with each restart. Default: 10 ms.
    #[serde(with = "crate::config::span")]
    pub first_delay: Duration,
    /// Maximum backoff. Default: 1 s.
    #[serde(with = "crate::config::span")]
    pub max_delay: Duration,
    /// Time without a panic after which an actor's backoff resets to `first_delay`. Default: 10 s.
    #[serde(with = "crate::config::span")]
    pub quiet: Duration,
    /// Number of delayed restarts allowed across all actors within `escalation_window`. If this limit is
    /// exceeded, all actors are restarted. Default: `u32::MAX`, which means no limit.
    pub delayed_before_all: u32,
    /// The period over which delayed restarts are counted. If all actors would have to be restarted for a
    /// second time within this period, the supervisor gives up. Default: 60 s.
    #[serde(with = "crate::config::span")]
    pub escalation_window: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self::forever()
    }
}

impl RestartPolicy {
    /// Returns the policy of the node's own actors, which gives up after a few seconds of panics. Its
    /// `delayed_before_all` is 10.
    pub fn escalating() -> Self {
        Self {
            enabled: true,
            immediate: 3,
            window: Duration::from_secs(1),
            first_delay: Duration::from_millis(10),
            max_delay: Duration::from_secs(1),
            quiet: Duration::from_secs(10),
            delayed_before_all: 10,
            escalation_window: Duration::from_secs(60),
        }
    }

    /// Returns the default policy, which restarts an actor any number of times, and never restarts or stops its siblings.
    ///
    /// The backoff returns to `first_delay` whenever one of the actor's handlers returns, so occasional bad messages
    /// hardly delay the good ones. An actor that keeps panicking can then restart about 100 times a second.
    ///
    /// These rules apply to every enabled policy whose `delayed_before_all` is `u32::MAX`.
    pub fn forever() -> Self {
        Self { delayed_before_all: u32::MAX, ..Self::escalating() }
    }

    /// Returns this policy as it applies to the node's own actors, whose restarts always have a limit.
    #[must_use]
    pub fn with_limit(self) -> Self {
        if self.delayed_before_all == u32::MAX {
            Self { delayed_before_all: Self::escalating().delayed_before_all, ..self }
        } else {
            self
        }
    }

    /// Returns a policy that never restarts an actor.
    pub fn never() -> Self {
        Self { enabled: false, ..Self::escalating() }
    }
}

/// The action to take after a panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart the actor immediately.
    Now,
    /// Restart the actor after this delay.
    After(Duration),
    /// Restart all actors immediately, in order.
    All,
    /// Stop restarting actors.
    GiveUp,
}

/// The recent panics and current backoff of one actor.
#[derive(Clone, Debug, Default)]
pub struct PanicHistory {
    recent_panics: VecDeque<Instant>,
    backoff: Option<Backoff>,
    last_panic: Option<Instant>,
}

impl PanicHistory {
    /// Records a panic, and resets the backoff if a quiet period has preceded it.
    fn record(&mut self, policy: &RestartPolicy, now: Instant) {
        if self.last_panic.is_some_and(|last| now - last >= policy.quiet) {
            self.backoff = None;
        }
        self.last_panic = Some(now);

        expire(&mut self.recent_panics, policy.window, now);
        self.recent_panics.push_back(now);
    }
}

/// The restart state of a group of actors. Each actor also has its own [`PanicHistory`].
#[derive(Clone, Debug)]
pub struct RestartEscalation {
    policy: RestartPolicy,
    delayed_restarts: VecDeque<Instant>,
    last_restart_of_all: Option<Instant>,
}

impl RestartEscalation {
    /// Creates the state for a group with no panics so far.
    pub fn new(policy: RestartPolicy) -> Self {
        Self { policy, delayed_restarts: VecDeque::new(), last_restart_of_all: None }
    }

    /// Returns `false` if the policy restarts actors [forever](RestartPolicy::forever).
    pub fn may_give_up(&self) -> bool {
        !self.policy.enabled || self.policy.delayed_before_all != u32::MAX
    }

    /// Records that one of the actor's handlers has returned. That resets the backoff, unless the policy may give up.
    ///
    /// The restarts stay delayed, because a start that sends itself a good and a bad message would otherwise spin.
    pub fn progressed(&self, history: &mut PanicHistory) {
        if !self.may_give_up() {
            history.backoff = None;
        }
    }

    /// Records a panic in the actor's `history` and returns the action to take.
    pub fn panicked(&mut self, history: &mut PanicHistory, now: Instant) -> RestartDecision {
        let policy = &self.policy;
        if !policy.enabled {
            return RestartDecision::GiveUp;
        }

        history.record(policy, now);
        if history.recent_panics.len() <= policy.immediate as usize {
            return RestartDecision::Now;
        }

        let backoff = history.backoff.get_or_insert(Backoff::new(policy.first_delay, policy.max_delay));
        let delay = backoff.next_delay();
        expire(&mut self.delayed_restarts, policy.escalation_window, now);
        self.delayed_restarts.push_back(now);
        if self.delayed_restarts.len() <= policy.delayed_before_all as usize {
            return RestartDecision::After(delay);
        }

        // Delayed restarts have not helped. Restart all actors, unless that has been tried recently.
        self.delayed_restarts.clear();
        match self.last_restart_of_all.replace(now) {
            Some(last) if now - last <= policy.escalation_window => RestartDecision::GiveUp,
            _ => RestartDecision::All,
        }
    }
}

/// Removes entries older than `window`. The queue stays bounded, because an actor panics at most once per
/// restart.
fn expire(times: &mut VecDeque<Instant>, window: Duration, now: Instant) {
    while times.front().is_some_and(|oldest| now - *oldest >= window) {
        times.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn fourth_panic_in_a_second_is_delayed() {
        let (mut escalation, mut history, now) =
            (RestartEscalation::new(RestartPolicy::escalating()), PanicHistory::default(), Instant::now());
        for _ in 0..3 {
            assert_eq!(escalation.panicked(&mut history, now), RestartDecision::Now);
        }
        assert_eq!(escalation.panicked(&mut history, now + ms(999)), RestartDecision::After(ms(10)));
    }

    #[test]
    fn panics_a_third_of_a_second_apart_never_wait() {
        let (mut escalation, mut history, mut now) =
            (RestartEscalation::new(RestartPolicy::escalating()), PanicHistory::default(), Instant::now());
        for _ in 0..1000 {
            assert_eq!(escalation.panicked(&mut history, now), RestartDecision::Now);
            now += ms(334);
        }
    }

    #[test]
    fn backoff_doubles_and_resets_after_quiet_period() {
        let policy = RestartPolicy { immediate: 0, delayed_before_all: 100, ..RestartPolicy::escalating() };
        let (mut escalation, mut history, mut now) =
            (RestartEscalation::new(policy), PanicHistory::default(), Instant::now());
        for delay in [10, 20, 40, 80, 160, 320, 640, 1000, 1000] {
            assert_eq!(escalation.panicked(&mut history, now), RestartDecision::After(ms(delay)));
            now += ms(1);
        }
        now += ms(10_000);
        assert_eq!(escalation.panicked(&mut history, now), RestartDecision::After(ms(10)));
    }

    #[test]
    fn progress_resets_the_backoff_only_if_the_policy_never_gives_up() {
        for (delayed_before_all, delays) in [(u32::MAX, [10, 10, 10]), (u32::MAX - 1, [10, 20, 40])] {
            let policy = RestartPolicy { immediate: 0, delayed_before_all, ..RestartPolicy::escalating() };
            let mut escalation = RestartEscalation::new(policy);
            let mut history = PanicHistory::default();
            for delay in delays {
                assert_eq!(
                    escalation.panicked(&mut history, Instant::now()),
                    RestartDecision::After(ms(delay))
                );
                escalation.progressed(&mut history);
            }
        }
    }

    #[test]
    fn delayed_restarts_escalate_to_restart_all_then_give_up() {
        let policy = RestartPolicy { immediate: 0, ..RestartPolicy::escalating() };
        let (mut escalation, mut now) = (RestartEscalation::new(policy), Instant::now());
        let mut records = [PanicHistory::default(), PanicHistory::default()];
        let mut seen = Vec::new();
        for i in 0..22 {
            seen.push(escalation.panicked(&mut records[i % 2], now));
            now += ms(1000);
        }
        assert!(seen[..10].iter().all(|v| matches!(v, RestartDecision::After(_))));
        assert_eq!(seen[10], RestartDecision::All);
        assert!(seen[11..21].iter().all(|v| matches!(v, RestartDecision::After(_))));
        assert_eq!(seen[21], RestartDecision::GiveUp);
    }

    #[test]
    fn a_second_restart_of_all_after_more_than_a_minute_does_not_give_up() {
        let policy = RestartPolicy { immediate: 0, ..RestartPolicy::escalating() };
        let (mut escalation, mut history, now) =
            (RestartEscalation::new(policy), PanicHistory::default(), Instant::now());
        let late = now + ms(61_000);
        for start in [now, late] {
            for _ in 0..10 {
                assert!(matches!(escalation.panicked(&mut history, start), RestartDecision::After(_)));
            }
            assert_eq!(escalation.panicked(&mut history, start), RestartDecision::All);
        }
    }

    #[test]
    fn policy_without_restarts_gives_up_at_the_first_panic() {
        let mut escalation = RestartEscalation::new(RestartPolicy::never());
        assert_eq!(
            escalation.panicked(&mut PanicHistory::default(), Instant::now()),
            RestartDecision::GiveUp
        );
    }
}
