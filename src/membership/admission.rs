//! Admission control, which lets the application accept or reject joining nodes. A node that is waiting for a
//! decision does not delay other work.

use std::time::{Duration, Instant};

use crate::internal::SortedMap;
use crate::membership::{Name, NodeId};
use crate::util::timer_queue::TimerQueue;
use crate::wire::message::{Alive, Remembered};

/// How long the application's rejection of a joining node is cached. The cached rejection lapses early if the
/// node announces a higher incarnation.
///
/// Gossip repeats each alive message many times. The cache ensures that the application is asked only once.
const REJECTION_TTL: Duration = Duration::from_secs(60);

/// The result of requesting admission for a joining node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// A new admission request was created, and the application must be asked whether to admit the node. The
    /// value is the ID of the request.
    Ask(u64),
    /// An admission request for a node with this name is already pending.
    Asked,
    /// The application recently rejected the node.
    Refused,
    /// Too many admission requests are pending.
    Crowded,
}

/// A joining node that is waiting for the application's decision.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingNewcomer {
    /// The update that announced the node.
    pub news: Remembered,
    /// Whether to suppress the broadcast of the node's join.
    pub quiet: bool,
    /// The ID of the admission request.
    number: u64,
}

/// Tracks pending admission requests and recent rejections, up to `max` of each.
#[derive(Debug)]
pub struct AdmissionControl {
    /// The pending requests. An entry is removed when its timer in `timeouts` fires.
    waiting: SortedMap<Name, PendingNewcomer>,
    timeouts: TimerQueue<Name>,
    /// The incarnation at which each node was rejected. An entry is removed when its timer in `expiries`
    /// fires.
    refused: SortedMap<NodeId, u32>,
    expiries: TimerQueue<NodeId>,
    max: usize,
    /// The ID of the next admission request.
    next: u64,
}

impl AdmissionControl {
    /// Creates an admission controller that tracks at most `max` pending requests and `max` rejections.
    pub fn new(max: usize) -> Self {
        Self {
            waiting: SortedMap::new(),
            timeouts: TimerQueue::default(),
            refused: SortedMap::new(),
            expiries: TimerQueue::default(),
            max,
            next: 1,
        }
    }

    /// Requests admission for the joining node that `update` announces. The request is dropped if the
    /// application has not decided by `deadline`. `is_quiet` suppresses the broadcast of the node's join.
    pub fn request(
        &mut self,
        update: Remembered,
        is_quiet: bool,
        deadline: Instant,
        now: Instant,
    ) -> Admission {
        if self.is_rejected(&update.alive, now) {
            return Admission::Refused;
        }
        // Keep the update that the application was asked about. Newer updates will be gossiped again.
        let name = update.alive.id.shared_name();
        if self.waiting.contains_key(name) {
            return Admission::Asked;
        }
        if self.waiting.len() >= self.max {
            return Admission::Crowded;
        }

        let number = self.next;
        self.next += 1;
        self.timeouts.set(name.clone(), deadline);
        self.waiting.insert(name.clone(), PendingNewcomer { news: update, quiet: is_quiet, number });
        Admission::Ask(number)
    }

    /// Returns `true` if the application has recently rejected this node, at this incarnation or a higher one.
    fn is_rejected(&self, alive: &Alive, now: Instant) -> bool {
        let Some(&rejected_incarnation) = self.refused.get(&alive.id) else { return false };
        alive.incarnation <= rejected_incarnation
            && self.expiries.get(&alive.id).is_some_and(|expiry| expiry > now)
    }

    /// Handles the application's decision on the admission request with the ID `number`. Returns the joining
    /// node that was waiting for this decision. Returns `None` if the request is not pending any more.
    pub fn answer(
        &mut self,
        name: &str,
        number: u64,
        is_admitted: bool,
        now: Instant,
    ) -> Option<PendingNewcomer> {
        let pending = self.waiting.get(name).filter(|pending| pending.number == number)?;
        if !is_admitted {
            let alive = &pending.news.alive;
            self.remember_rejection(alive.id.clone(), alive.incarnation, now);
        }

        let (name, newcomer) = self.waiting.remove_entry(name)?;
        self.timeouts.cancel(&name);
        Some(newcomer)
    }

    fn remember_rejection(&mut self, id: NodeId, incarnation: u32, now: Instant) {
        if self.refused.len() >= self.max
            && !self.refused.contains_key(&id)
            && let Some(oldest) = self.expiries.pop()
        {
            self.refused.remove(&oldest);
        }
        self.refused.insert(id.clone(), incarnation);
        self.expiries.set(id, now + REJECTION_TTL);
    }

    /// Returns the time at which [`AdmissionControl::on_time`] should next be called.
    pub fn due(&self) -> Option<Instant> {
        let timers = [self.timeouts.next_due(), self.expiries.next_due()];
        timers.into_iter().flatten().min()
    }

    /// Drops timed-out requests and expired rejections. Returns the number of timed-out requests.
    pub fn on_time(&mut self, now: Instant) -> usize {
        while let Some(id) = self.expiries.pop_due(now) {
            self.refused.remove(&id);
        }

        let mut unanswered = 0;
        while let Some(name) = self.timeouts.pop_due(now) {
            self.waiting.remove(&name);
            unanswered += 1;
        }
        unanswered
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{Member, MemberState};

    fn news(name: &str, run: u64, incarnation: u32) -> Remembered {
        let addr = ([10, 0, 0, 1], 7946).into();
        let alive = Alive::of(&Member::new(NodeId::new(name, run), addr, incarnation, Instant::now()));
        Remembered { alive, state: MemberState::Alive }
    }

    #[test]
    fn application_is_asked_once_per_joining_node() {
        let (mut admission, now) = (AdmissionControl::new(2), Instant::now());
        let until = now + Duration::from_secs(2);
        assert_eq!(admission.request(news("a", 1, 1), false, until, now), Admission::Ask(1));
        assert_eq!(admission.request(news("a", 1, 3), false, until, now), Admission::Asked);
        assert_eq!(
            admission.request(news("a", 2, 9), false, until, now),
            Admission::Asked,
            "another instance with the same name must wait"
        );
        assert_eq!(admission.request(news("b", 1, 1), false, until, now), Admission::Ask(2));
        assert_eq!(admission.request(news("c", 1, 1), false, until, now), Admission::Crowded);
        let admitted = admission.answer("a", 1, true, now).unwrap();
        assert_eq!(
            (admitted.news.alive.incarnation, admitted.news.alive.id.run()),
            (1, 1),
            "the original update is admitted"
        );
        assert_eq!(admission.answer("a", 1, true, now), None, "once");
    }

    #[test]
    fn a_refusal_holds_for_a_minute_and_for_that_incarnation() {
        let (mut admission, now) = (AdmissionControl::new(8), Instant::now());
        let until = now + Duration::from_secs(2);
        admission.request(news("a", 1, 5), false, until, now);
        admission.answer("a", 1, false, now);
        assert_eq!(admission.request(news("a", 1, 5), false, until, now), Admission::Refused);
        assert_eq!(admission.request(news("a", 1, 6), false, until, now), Admission::Ask(2));
        admission.answer("a", 2, false, now);
        let later = now + REJECTION_TTL;
        assert_eq!(admission.due(), Some(later));
        assert_eq!(admission.on_time(later), 0);
        assert_eq!(
            admission.request(news("a", 1, 6), false, later + until.duration_since(now), later),
            Admission::Ask(3)
        );
        assert_eq!(admission.due(), Some(later + Duration::from_secs(2)));
    }

    #[test]
    fn timed_out_admission_leaves_no_state() {
        let (mut admission, now) = (AdmissionControl::new(8), Instant::now());
        let until = now + Duration::from_secs(2);
        admission.request(news("a", 1, 5), false, until, now);
        assert_eq!((admission.on_time(now), admission.due()), (0, Some(until)));
        assert_eq!((admission.on_time(until), admission.due()), (1, None));
        assert_eq!(admission.answer("a", 1, true, until), None, "too late");
        assert_eq!(admission.request(news("a", 1, 5), false, until, until), Admission::Ask(2));
    }

    #[test]
    fn refusals_are_bounded() {
        let (mut admission, now) = (AdmissionControl::new(3), Instant::now());
        for i in 0..20 {
            let name = format!("n{i}");
            let Admission::Ask(number) = admission.request(news(&name, 1, 1), false, now, now) else {
                panic!()
            };
            admission.answer(&name, number, false, now + Duration::from_millis(i));
        }
        assert_eq!((admission.refused.len(), admission.expiries.len()), (3, 3));
        assert_eq!(admission.request(news("n19", 1, 1), false, now, now), Admission::Refused);
    }
}
