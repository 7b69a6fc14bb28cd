//! Tracks the last contact with peers, to determine whether they may have declared this node dead.
//!
//! Peers declare a node dead only after it has been unresponsive for some time. While the last contact is
//! recent, no peer can have done so. A process pause counts as lost contact: after a pause, the node is out
//! of contact until a newly sent ping is acknowledged.
//!
//! The exception is a flapping node, which is declared dead without delay. It calls [`LastContact::doubt`] when
//! it learns of the verdict.

use std::time::{Duration, Instant};

use crate::config::Config;
use crate::membership::suspicion::Bounds;

/// The time of this node's last contact with a peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastContact {
    /// Send time of the most recent acknowledged ping.
    last: Option<Instant>,
    /// Until this time, a message that declares this node dead may still be in transit to this node.
    doubtful_until: Option<Instant>,
}

impl LastContact {
    /// Returns the shortest time that a node must be unresponsive before its peers can declare it dead.
    ///
    /// This is the duration of one failed probe plus the minimum suspicion timeout. The result is capped at
    /// [`Config::frozen_limit`].
    pub fn limit(config: &Config, members: usize) -> Duration {
        let limit = config.suspicion_base() + Bounds::new(config, members).shortest();
        match config.frozen_limit() {
            Some(frozen_limit) => limit.min(frozen_limit),
            None => limit,
        }
    }

    /// Records an ack for a ping that was sent at `sent`. If the ack ends a gap in contact that was long
    /// enough for peers to declare this node dead, the node remains [in doubt](Self::doubt) for some time.
    pub fn answered(&mut self, sent: Instant, now: Instant, config: &Config, members: usize) {
        if let Some(last) = self.last
            && sent.saturating_duration_since(last) > Self::limit(config, members)
        {
            self.doubt(now, config, members);
        }
        self.last = self.last.max(Some(sent));
    }

    /// Records that peers may have declared this node dead. [`is_sure`](Self::is_sure) then returns `false`
    /// until enough time has passed for such a declaration to reach this node.
    pub fn doubt(&mut self, now: Instant, config: &Config, members: usize) {
        self.doubtful_until = Some(now + config.settling_time(members));
    }

    /// Returns `true` if this node can be certain that no peer has declared it dead. This requires recent
    /// contact with a peer.
    pub fn is_sure(&self, now: Instant, config: &Config, members: usize) -> bool {
        let Some(last) = self.last else { return false };
        let is_recent = now.saturating_duration_since(last) <= Self::limit(config, members);
        let is_in_doubt = self.doubtful_until.is_some_and(|until| now < until);
        is_recent && !is_in_doubt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paused_node_is_unsure_until_acked_and_settled() {
        let (config, start) = (Config::lan(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let sure = |contact: LastContact, seconds| contact.is_sure(at(seconds), &config, 10);
        let mut contact = LastContact::default();
        assert!(!sure(contact, 0), "no contact yet");
        contact.answered(at(1), at(1), &config, 10);
        contact.answered(at(2), at(2), &config, 10);
        assert!(sure(contact, 2) && sure(contact, 4));
        // The node was paused for 18 s. Older acks that are still in the socket buffer prove nothing.
        assert!(!sure(contact, 20));
        contact.answered(at(3), at(20), &config, 10);
        assert!(!sure(contact, 20));
        contact.answered(at(20), at(20), &config, 10);
        assert!(!sure(contact, 20), "peers may have declared it dead");
        contact.answered(at(22), at(22), &config, 10);
        let settled = at(20) + config.settling_time(10);
        contact.answered(settled, settled, &config, 10);
        assert!(contact.is_sure(settled, &config, 10));
    }

    #[test]
    fn node_in_doubt_is_unsure_however_recent_its_last_answer() {
        let (config, now) = (Config::lan(), Instant::now());
        let mut contact = LastContact::default();
        contact.answered(now, now, &config, 10);
        assert!(contact.is_sure(now, &config, 10));
        contact.doubt(now, &config, 10);
        assert!(!contact.is_sure(now, &config, 10));
        let settled = now + config.settling_time(10);
        contact.answered(settled, settled, &config, 10);
        assert!(contact.is_sure(settled, &config, 10));
    }

    #[test]
    fn contact_limit_ends_before_others_can_declare_the_node_dead() {
        for (config, members) in
            [(Config::lan(), 2), (Config::lan(), 300), (Config::wan(), 20), (Config::local(), 3)]
        {
            let bounds = Bounds::new(&config, members);
            assert!(
                LastContact::limit(&config, members)
                    < config.probe_interval + bounds.min + Duration::from_millis(1)
            );
            assert!(LastContact::limit(&config, members) > config.probe_interval);
        }
    }
}
