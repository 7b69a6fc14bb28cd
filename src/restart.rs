//! The restart policy of actors that panic: an escalation from "at once" over "after a pause" and
//! "all of them" to "no more".
//!
//! ```text
//!  panic ──► at once ──► from the 4th within 1 s: after 10 ms, doubling to 1 s ──► 10 of these within 60 s:
//!              ▲                    │                                               all restart
//!              └── 10 s of quiet ───┘                              again within 60 s ──► give up
//! ```

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

old_names!(restart);

/// The steps of the escalation. The default is that of a node. Fields that are left out in a
/// settings file have their default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RestartPolicy {
    /// Whether actors are restarted at all. If not, the first panic gives up.
    pub enabled: bool,
    /// Panics of one actor within `window` after which it is restarted at once. 3.
    pub immediate: u32,
    /// The time in which panics count for `immediate`. 1 s.
    #[serde(with = "crate::config::span")]
    pub window: Duration,
    /// First pause before a delayed restart. It doubles each time. 10 ms.
    #[serde(with = "crate::config::span")]
    pub first_delay: Duration,
    /// Longest pause. 1 s.
    #[serde(with = "crate::config::span")]
    pub max_delay: Duration,
    /// Time without a panic of an actor after which its next pause is the first one again. 10 s.
    #[serde(with = "crate::config::span")]
    pub quiet: Duration,
    /// Delayed restarts, of all actors together within `escalation_window`, after which all actors
    /// are restarted. 10.
    pub delayed_before_all: u32,
    /// The time in which delayed restarts are counted. A second restart of all actors within it
    /// gives up. 60 s.
    #[serde(with = "crate::config::span")]
    pub escalation_window: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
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
}

impl RestartPolicy {
    /// A policy that never restarts an actor.
    pub fn never() -> Self {
        Self { enabled: false, ..Self::default() }
    }
}

/// The answer to a panic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartDecision {
    /// Restart that actor now.
    Now,
    /// Restart that actor after a pause.
    After(Duration),
    /// Restart all of them now, in order.
    All,
    /// Restart nothing any more.
    GiveUp,
}

/// The panics of one actor so far, and its last pause.
#[derive(Clone, Debug, Default)]
pub struct PanicHistory {
    recent: VecDeque<Instant>,
    delay: Option<Duration>,
    last: Option<Instant>,
}

/// The escalation of a group of actors. Each has a [`PanicHistory`] of its own.
#[derive(Clone, Debug)]
pub struct RestartEscalation {
    policy: RestartPolicy,
    delayed: VecDeque<Instant>,
    all: Option<Instant>,
}

impl RestartEscalation {
    /// An escalation at its first step.
    pub fn new(policy: RestartPolicy) -> Self {
        Self { policy, delayed: VecDeque::new(), all: None }
    }

    /// Decides about a panic at `now` of the actor with that history.
    pub fn panicked(&mut self, history: &mut PanicHistory, now: Instant) -> RestartDecision {
        let policy = &self.policy;
        if !policy.enabled {
            return RestartDecision::GiveUp;
        }
        if history.last.is_some_and(|last| now - last >= policy.quiet) {
            history.delay = None;
        }
        history.last = Some(now);
        expire(&mut history.recent, policy.window, now);
        history.recent.push_back(now);
        if history.recent.len() <= policy.immediate as usize {
            return RestartDecision::Now;
        }
        let delay = history.delay.map_or(policy.first_delay, |last| (last * 2).min(policy.max_delay));
        history.delay = Some(delay);
        expire(&mut self.delayed, policy.escalation_window, now);
        self.delayed.push_back(now);
        if self.delayed.len() <= policy.delayed_before_all as usize {
            return RestartDecision::After(delay);
        }
        self.delayed.clear();
        match self.all.replace(now) {
            Some(last) if now - last <= policy.escalation_window => RestartDecision::GiveUp,
            _ => RestartDecision::All,
        }
    }
}

/// Drops times that lie further back than `window`. The rest is bounded, because an actor panics no
/// more often than it is restarted.
fn expire(times: &mut VecDeque<Instant>, window: Duration, now: Instant) {
    while times.front().is_some_and(|then| now - *then >= window) {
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
    fn three_panics_in_a_second_restart_at_once_and_the_fourth_waits() {
        let (mut escalation, mut history, now) =
            (RestartEscalation::new(RestartPolicy::default()), PanicHistory::default(), Instant::now());
        for _ in 0..3 {
            assert_eq!(escalation.panicked(&mut history, now), RestartDecision::Now);
        }
        assert_eq!(escalation.panicked(&mut history, now + ms(999)), RestartDecision::After(ms(10)));
    }

    #[test]
    fn panics_a_third_of_a_second_apart_never_wait() {
        let (mut escalation, mut history, mut now) =
            (RestartEscalation::new(RestartPolicy::default()), PanicHistory::default(), Instant::now());
        for _ in 0..1000 {
            assert_eq!(escalation.panicked(&mut history, now), RestartDecision::Now);
            now += ms(334);
        }
    }

    #[test]
    fn the_pause_doubles_up_to_a_second_and_is_forgotten_after_ten_quiet_ones() {
        let policy = RestartPolicy { immediate: 0, delayed_before_all: 100, ..RestartPolicy::default() };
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
    fn ten_pauses_in_a_minute_restart_all_and_ten_more_give_up() {
        let policy = RestartPolicy { immediate: 0, ..RestartPolicy::default() };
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
        let policy = RestartPolicy { immediate: 0, ..RestartPolicy::default() };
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
