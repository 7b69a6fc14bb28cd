//! The keys of a host: their queues, and the starts and ends of their actors.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;

use super::{Host, Source};
use crate::keyed::activation::{Activation, Ending, Queue};
use crate::keyed::clock;
use crate::keyed::hosts::Hosting;
use crate::keyed::key::{Key, StopReason};
use crate::keyed::letter::{Letter, Load};
use crate::keyed::messages::Refusal;
use crate::keyed::placement::{Rule, Slot};
use crate::keyed::slot::{Phase, Step};

/// The most keys that have an actor or requests at one host.
const MAX_KEYS: usize = 1_000_000;

/// The most requests of one key, waiting or begun.
const MAX_OF_KEY: usize = 4096;

/// The least and the most time between two looks for requests that have expired, while any wait.
const SWEEP: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

/// The longest reason of a failed start that an asker is told, in characters.
const MAX_REASON: usize = 1000;

/// What a host has of one key.
#[derive(Default)]
struct KeyState {
    queue: Queue,
    activation: Option<Rc<Activation>>,
    is_in_backlog: bool,
}

impl KeyState {
    fn refuse_all(&self, why: &Refusal) {
        self.queue.take().into_iter().for_each(|letter| letter.asker.refuse(why.clone()));
    }
}

/// The keys that have an actor, or requests that wait for one.
pub(super) struct Keys {
    by_slot: Vec<BTreeMap<Arc<str>, KeyState>>,
    len: usize,
    /// The keys that may have requests in their queues. The others cost nothing in a sweep.
    backlog: Vec<(Slot, Arc<str>)>,
    /// The time of the next sweep.
    sweep_at: Option<Instant>,
    pub(super) load: Rc<Load>,
}

impl Keys {
    pub(super) fn new(rule: Rule) -> Self {
        let by_slot = (0..rule.slots()).map(|_| BTreeMap::new()).collect();
        Self { by_slot, len: 0, backlog: Vec::new(), sweep_at: None, load: Rc::new(Load::new()) }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether there is room for one more request of a key.
    pub(super) fn has_room(&self, slot: Slot, key: &str) -> bool {
        self.by_slot[usize::from(slot)].get(key).map_or(self.len < MAX_KEYS, |entry| {
            let begun = entry.activation.as_ref().map_or(0, |activation| activation.unanswered.get());
            entry.queue.borrow().len() + begun < MAX_OF_KEY
        })
    }

    fn get(&mut self, slot: Slot, key: &str) -> Option<&mut KeyState> {
        self.by_slot[usize::from(slot)].get_mut(key)
    }

    fn get_or_add(&mut self, slot: Slot, key: &Arc<str>) -> &mut KeyState {
        self.by_slot[usize::from(slot)].entry(key.clone()).or_insert_with(|| {
            self.len += 1;
            KeyState::default()
        })
    }

    /// Forgets a key that has neither an actor nor requests.
    fn remove_if_unused(&mut self, slot: Slot, key: &str) {
        if self
            .get(slot, key)
            .is_some_and(|entry| entry.activation.is_none() && entry.queue.borrow().is_empty())
        {
            self.by_slot[usize::from(slot)].remove(key);
            self.len -= 1;
        }
    }

    /// Has all actors dropped, and sends all requests back.
    pub(super) fn lose_all(&mut self) {
        for entry in self.by_slot.iter().flat_map(BTreeMap::values) {
            entry.refuse_all(&Refusal::Elsewhere(None));
            entry.activation.iter().for_each(|activation| activation.stop(StopReason::Lost));
        }
    }
}

/// The word of an activation that it has ended.
#[derive(Message)]
#[rtype(result = "()")]
struct ActivationEnded {
    slot: Slot,
    key: Arc<str>,
    ending: Ending,
}

impl Host {
    /// Adds a request to the queue of its key.
    pub(super) fn queue(&mut self, slot: Slot, key: Arc<str>, letter: Letter, ctx: &mut Context<Self>) {
        let left = letter.expires.saturating_duration_since(crate::state::now());
        let entry = self.keys.get_or_add(slot, &key);
        entry.queue.borrow_mut().push_back(letter);
        let is_new = !std::mem::replace(&mut entry.is_in_backlog, true);
        match &entry.activation {
            Some(activation) => activation.wake(),
            None => self.start_if_wanted(slot, &key, ctx),
        }
        if is_new {
            self.keys.backlog.push((slot, key));
        }
        self.sweep_by(clock::now() + left.clamp(SWEEP.0, SWEEP.1), ctx);
    }

    /// Has the next sweep take place at that time, or earlier.
    fn sweep_by(&mut self, at: Instant, ctx: &mut Context<Self>) {
        let at = self.keys.sweep_at.map_or(at, |planned| planned.min(at));
        self.keys.sweep_at = Some(at);
        self.advance_at(at, ctx);
    }

    /// Starts the actor of a key that has none, if requests wait for it and its slot is open.
    fn start_if_wanted(&mut self, slot: Slot, key: &Arc<str>, ctx: &mut Context<Self>) {
        let is_job = self.settings.hosting == Hosting::Job;
        let may_start = self.slots.phase(slot) == Phase::Open && self.permit.may_begin();
        let Some(entry) = self.keys.get(slot, key).filter(|entry| entry.activation.is_none()) else { return };
        if !may_start || !is_job && entry.queue.borrow().is_empty() {
            return self.keys.remove_if_unused(slot, key);
        }
        let term = match &mut self.source {
            Source::View(_) => None,
            Source::Register(by_register) => match by_register.next_term() {
                Some(term) => Some(term),
                // The next number of the register has terms again.
                None => return entry.refuse_all(&Refusal::Busy),
            },
        };
        let (queue, permit) = (entry.queue.clone(), self.permit.clone());
        let activation =
            Rc::new(Activation::new(Key::new(key.clone()), term, queue, permit, self.settings.limits));
        activation.state.replace(self.slots.at(slot).started(key));
        entry.activation = Some(activation.clone());
        self.stats.started += 1;
        let (body, host, key) = ((self.settings.body)(activation.clone()), ctx.address(), key.clone());
        #[expect(clippy::disallowed_methods, reason = "an activation catches the panics of its actor")]
        actix::spawn(async move {
            host.do_send(ActivationEnded { slot, key, ending: activation.run(body).await })
        });
    }

    /// Carries out what the rules of the slots have decided.
    pub(super) fn take_steps(&mut self, ctx: &mut Context<Self>) {
        for (slot, step) in self.slots.take_steps() {
            if step == Step::Open && self.settings.hosting == Hosting::Job {
                self.keys.get_or_add(slot, &"".into());
            }
            let mut without_actor = Vec::new();
            for (key, entry) in &self.keys.by_slot[usize::from(slot)] {
                match (step, &self.source) {
                    (Step::Stop(StopReason::Lost), Source::Register(by_register)) => {
                        entry.refuse_all(&Refusal::NoLease(by_register.trouble.clone()));
                    }
                    (Step::Stop(StopReason::Moved | StopReason::Lost), _) => {
                        entry.refuse_all(&Refusal::Elsewhere(self.slots.owner(slot).cloned()));
                    }
                    _ => {}
                }
                let Some(activation) = &entry.activation else {
                    without_actor.push(key.clone());
                    continue;
                };
                activation.is_open.set(step == Step::Open);
                match step {
                    Step::Stop(reason) => activation.stop(reason),
                    Step::Open | Step::Pause => activation.wake(),
                }
            }
            for key in without_actor {
                self.start_if_wanted(slot, &key, ctx);
            }
        }
    }

    /// Sends back the requests whose time is nearly over, each with what it has waited for.
    pub(super) fn sweep(&mut self, now: Instant, ctx: &mut Context<Self>) {
        self.slots.drop_old_states(self.settings.limits.idle, now);
        if self.keys.sweep_at.take_if(|at| *at <= now).is_none() {
            return self.keys.sweep_at.into_iter().for_each(|at| self.advance_at(at, ctx));
        }
        let (time, may_begin) = (crate::state::now(), self.permit.may_begin());
        let mut next: Option<Instant> = None;
        for (slot, key) in std::mem::take(&mut self.keys.backlog) {
            let Some(entry) = self.keys.get(slot, &key).filter(|entry| entry.is_in_backlog) else { continue };
            let why = match &entry.activation {
                _ if !may_begin && matches!(self.source, Source::View(_)) => Refusal::OutOfTouch,
                _ if self.slots.phase(slot) != Phase::Open => Refusal::Moving,
                Some(activation) if activation.is_started.get() => Refusal::Busy,
                _ => Refusal::Starting,
            };
            let is_over = |letter: &Letter| letter.expires <= time;
            if entry.queue.borrow().iter().any(is_over) {
                let (over, left): (Vec<_>, Vec<_>) = entry.queue.take().into_iter().partition(is_over);
                entry.queue.replace(left.into());
                over.into_iter().for_each(|letter| letter.asker.refuse(why.clone()));
            }
            let first = entry.queue.borrow().iter().map(|letter| letter.expires).min();
            entry.is_in_backlog = first.is_some();
            match first {
                Some(first) => {
                    next = Some(next.map_or(first, |next| next.min(first)));
                    self.keys.backlog.push((slot, key));
                }
                None => self.keys.remove_if_unused(slot, &key),
            }
        }
        if let Some(next) = next {
            self.sweep_by(now + (next - time).clamp(SWEEP.0, SWEEP.1), ctx);
        }
    }
}

impl Handler<ActivationEnded> for Host {
    type Result = ();

    fn handle(&mut self, ActivationEnded { slot, key, ending }: ActivationEnded, ctx: &mut Context<Self>) {
        let Some(entry) = self.keys.get(slot, &key) else { return };
        let Some(activation) = entry.activation.take() else { return };
        match ending {
            Ending::Stopped => {}
            Ending::Failed(why) => {
                entry.refuse_all(&Refusal::Start(why.chars().take(MAX_REASON).collect()));
                self.stats.failed_starts += 1;
                self.warn("a keyed actor could not be started", &why);
            }
            Ending::Panicked(why) => {
                self.stats.panics += 1;
                self.warn("a keyed actor has ended, and its next message starts another one", &why);
            }
            Ending::Late => {
                self.stats.stopped_late += 1;
                self.warn("a keyed actor was dropped", &"it had not stopped in time");
            }
        }
        let reason = activation.key.stop_reason();
        self.stats.moved += u64::from(reason == Some(StopReason::Moved));
        self.stats.replaced += u64::from(reason == Some(StopReason::Replaced));
        let state = activation.state.take().filter(|_| !activation.is_stale.get());
        let has_no_room = state.is_some_and(|state| !self.slots.at(slot).keep_state(key.clone(), state));
        if has_no_room || activation.has_dropped_state.get() {
            self.stats.dropped_states += 1;
            let why =
                if has_no_room { "those of its slot take more than 4 MiB" } else { "its type does not fit" };
            self.warn("the state of a keyed actor was not handed over", &why);
        }
        if self.slots.at(slot).ended() {
            self.asking.has_more();
            self.advance_soon(ctx);
        }
        self.start_if_wanted(slot, &key, ctx);
    }
}
