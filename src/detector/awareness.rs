//! Local health (Lifeguard, section IV.A): an estimate of how likely this node is to be the cause of failed
//! probes.

use std::time::Duration;

/// The local health score, a saturating counter where 0 means healthy. The failure detector multiplies its
/// timeouts by `score + 1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(alias = "local health")]
pub(crate) struct Awareness {
    score: u32,
    max: u32,
}

impl Awareness {
    /// Creates a health score of 0 (healthy). The score can rise to `multiplier - 1`, or stays at 0 if
    /// `multiplier` is 0.
    pub(crate) fn new(multiplier: u32) -> Self {
        Self { score: 0, max: multiplier.saturating_sub(1) }
    }

    /// Returns the health score, where 0 means healthy. A score of `n` makes the probe interval `n + 1` times
    /// as long as configured.
    pub(crate) fn score(self) -> u32 {
        self.score
    }

    /// Adds `delta` to the score, clamping the result between 0 and the maximum. A positive `delta` means
    /// worse health.
    pub(crate) fn apply(&mut self, delta: i32) {
        self.score = self.score.saturating_add_signed(delta).min(self.max);
    }

    /// Returns `base * (score + 1)`.
    pub(crate) fn scale(self, base: Duration) -> Duration {
        base.saturating_mul(self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_score_is_clamped_and_scales_a_duration() {
        let mut health = Awareness::new(8);
        let base = Duration::from_secs(1);
        let deltas = [0, -1, -10, 1, 10, -1, -1, -1, -1, -1, -1, -1, -1];
        let scores = deltas.map(|delta| {
            health.apply(delta);
            assert_eq!(health.scale(base), base * (health.score() + 1));
            health.score()
        });
        assert_eq!(scores, [0, 0, 0, 1, 7, 6, 5, 4, 3, 2, 1, 0, 0]);
    }

    #[test]
    fn a_limit_of_zero_or_one_never_leaves_the_range() {
        for limit in [0, 1] {
            let mut health = Awareness::new(limit);
            health.apply(3);
            assert_eq!(health.scale(Duration::from_secs(1)), Duration::from_secs(1));
        }
    }
}
