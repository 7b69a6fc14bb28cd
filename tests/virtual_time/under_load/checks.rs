//! Compares the remote run of a step with its local run. Comments name the rules whose excuses `mod.rs` lists.

use std::time::Duration;

use actix_memberlist::{AskError, Cause, Config, NotSent, SendError};
use memberlist_tests::campaign::Findings;
use memberlist_tests::{ms, secs};

use super::handlers::{FAR_BEHIND_BYTES, HandlerKind};
use super::loads::{Call, Record};
use super::plan::{AtStop, Event, LOAD_TIMEOUTS, Load, Plan, Route, Step};

#[derive(Debug)]
pub enum Check {
    /// Each message and each response arrives with exactly the bytes that were sent.
    Contents,
    /// No job starts twice, or after an error that says that it will never start.
    AtMostOnce,
    /// No request starts after its timeout.
    ExpiredIsSkipped,
    /// A handler runs as many requests concurrently as it does locally.
    Concurrency,
    /// A request that succeeds locally with time to spare also succeeds remotely.
    RequestSucceeds,
    /// A sender that waits for capacity loses nothing.
    BackfillSucceeds,
    /// A sender that ignores each `Sent` gets an error before it has lost more than one queue of messages.
    FeedEnds,
    /// Each upload and its response arrive, with exactly the bytes that were sent.
    UploadSucceeds,
    /// After a stall or an overload, failures end at most one timeout later than they do locally.
    Recovery,
    /// An overloaded handler answers as many requests as it does locally, or 80 % of its capacity if it is concurrent.
    Goodput,
    AcceptedIsHandled,
    /// A loss is logged, and the loss of an accepted message is also in the `LeaveReport`.
    LossIsReported,
    /// The jobs of a sender start in order, whatever their sizes.
    Order,
    /// A request does not pass the earlier jobs of its sender.
    OrderAcrossTypes,
}

pub const SITUATIONS: [&str; 9] = [
    RECOVERY,
    OVERLOAD,
    LARGE_RESPONSES,
    LOSS_IN_SHUTDOWN,
    FORWARDING,
    BARRIER,
    MIXED_SIZES,
    LONG_RESPONSES,
    INTERRUPTED_FEED,
];
const RECOVERY: &str = "recovery from timeouts";
const OVERLOAD: &str = "overload of a concurrent handler";
const LARGE_RESPONSES: &str = "responses that exceed their queue";
const LOSS_IN_SHUTDOWN: &str = "loss in a shutdown";
const FORWARDING: &str = "handler that forwards its own type";
const BARRIER: &str = "request after many sends";
const MIXED_SIZES: &str = "mixed sizes within one type";
const LONG_RESPONSES: &str = "hundreds of concurrent long responses";
const INTERRUPTED_FEED: &str = "consumer that leaves during a feed";

/// Lower bounds for the speed of the in-memory network.
const ROUND_TRIP: Duration = ms(20);
const BYTES_PER_SECOND: f64 = 8e6;

/// The additional round trip with which an encrypted connection opens.
const KEY_EXCHANGE: Duration = ms(4);

/// The receiver's deadline is earlier by this fraction of the timeout, because its clock may be slower.
const CLOCK_DRIFT_DIVISOR: u32 = 1000;

/// A keyed host refuses a queued request this long before its deadline, so that the refusal arrives in time.
const KEYED_MARGIN: Duration = ms(100);

/// The size of the pending requests that one keyed actor gets.
const KEYED_BYTES: usize = 16 << 20;

const STUCK_AFTER: Duration = secs(30);
const TIME_FOR_BACKLOG: Duration = secs(21);

pub struct Comparison<'a> {
    pub plan: Plan,
    pub step: &'a Step,
    pub local: &'a Record,
    pub remote: &'a Record,
}

impl Comparison<'_> {
    pub fn check(&self, findings: &mut Findings) {
        match self.step.load {
            Load::OpenLoop { percent } => self.check_open_loop(percent, findings),
            Load::Burst { count, .. } => self.check_burst(count, findings),
            Load::Backfill { .. } => {
                self.check_successes(Check::BackfillSucceeds, |_, _| true, findings);
                self.check_accepted(findings);
            }
            Load::Feed { .. } => self.check_feed(findings),
            Load::Barrier { count, .. } => {
                self.check_successes(Check::BackfillSucceeds, |_, _| true, findings);
                self.check_barriers(count, findings);
            }
        }
        findings.count(FORWARDING, usize::from(self.step.forwards));
        self.check_starts(findings);
        self.check_order(findings);
        self.check_contents(findings);

        if let Some(failure) = self.remote.uploads.iter().find(|result| result.is_err()) {
            findings.fail(Check::UploadSucceeds, || format!("{failure:?}"));
        }
    }

    fn check_starts(&self, findings: &mut Findings) {
        let Record { calls, work, began, .. } = self.remote;
        if work.started.len() > work.start_times.len() {
            findings.fail(Check::AtMostOnce, || "a job has started twice".to_owned());
        }

        // A forwarded request has a timeout of its own.
        let has_deadlines = self.has_requests() && !self.step.forwards;
        for (&number, &start_time) in &work.start_times {
            let call = &calls[number];
            let describe = || format!("job {number} has started after {:?}: {call:?}", start_time - *began);
            if call.result.as_ref().is_err_and(|error| !error.is_outcome_unknown()) {
                return findings.fail(Check::AtMostOnce, describe);
            }
            // The caller's timer may round the time of the call up to a millisecond.
            if has_deadlines && start_time > *began + call.at + self.step.timeout + ms(1) {
                return findings.fail(Check::ExpiredIsSkipped, describe);
            }
        }
    }

    fn has_requests(&self) -> bool {
        matches!(self.step.load, Load::OpenLoop { .. } | Load::Burst { .. })
    }

    /// Rule 5.
    fn skips_early(&self) -> bool {
        !self.plan.handler.is_actor() || self.plan.route == Route::Keyed
    }

    /// Returns the latency up to which a request must succeed.
    fn usable_time(&self) -> Duration {
        let timeout = self.step.timeout;
        if self.skips_early() { timeout / 2 } else { timeout - timeout / CLOCK_DRIFT_DIVISOR }
    }

    fn check_contents(&self, findings: &mut Findings) {
        let Record { calls, work, undecodable, .. } = self.remote;
        if let Some(difference) = work.corruptions.first() {
            findings.fail(Check::Contents, || difference.clone());
        }
        if let Some(call) = calls.iter().find(|call| matches!(call.result, Err(AskError::Reply(_)))) {
            findings.fail(Check::Contents, || format!("{call:?}"));
        }
        if *undecodable > 0 {
            findings.fail(Check::Contents, || format!("{undecodable} messages could not be decoded"));
        }
    }

    /// Checks the calls that have succeeded locally, and that `must_succeed` selects by their number and local call.
    fn check_successes(
        &self,
        check: Check,
        must_succeed: impl Fn(usize, &Call) -> bool,
        findings: &mut Findings,
    ) {
        for (number, (local, remote)) in self.local.calls.iter().zip(&self.remote.calls).enumerate() {
            let Err(error) = &remote.result else { continue };
            if local.result.is_err() || self.is_refused_by_stop(error) {
                continue;
            }

            let describe = || format!("call {number} is {local:?} locally, and {remote:?} remotely");
            if must_succeed(number, local) && !self.is_at_limit(error) {
                return findings.fail(check, describe);
            }
            if self.remote.warnings.is_empty() && !self.remote.work.finished.contains(&number) {
                findings.fail(Check::LossIsReported, describe);
            }
        }
    }

    /// Rule 1. The senders keep the address of the first registration of a name.
    fn is_refused_by_stop(&self, error: &AskError) -> bool {
        let has_stopped = match self.step.event {
            Event::DropGuard | Event::Shutdown(_) => true,
            Event::ServeAgain | Event::ReplaceHandler => {
                matches!(self.plan.route, Route::Named | Route::Address)
            }
            Event::None | Event::Stall(_) => false,
        };
        has_stopped && *error == AskError::NotSent(NotSent::Never(Cause::NoHandler))
    }

    fn is_at_limit(&self, error: &AskError) -> bool {
        let Step { request_size, service_time, .. } = *self.step;
        match error {
            // Rule 4.
            AskError::Send(SendError::Full) => {
                self.remote.calls.len() * request_size > Config::lan().peer_queue_bytes
            }
            AskError::NotSent(NotSent::Never(Cause::Busy)) => self.step.stall() + service_time >= STUCK_AFTER,
            _ => false,
        }
    }

    fn check_burst(&self, count: usize, findings: &mut Findings) {
        let step = self.step;
        // Rule 1.
        let bytes = count * (step.request_size + step.response_size);
        let transfer = ROUND_TRIP + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);

        let has_time_to_spare = |number: usize, local: &Call| {
            // Rules 3 and 5. The requests of other senders may all arrive first.
            let has_fixed_place = self.plan.senders == 1 && self.plan.route != Route::Keyed;
            let ahead = if has_fixed_place { number } else { count };
            let turns =
                1 + ahead / self.plan.handler.concurrency_within(FAR_BEHIND_BYTES / 2, step.request_size);
            let latency = local.latency.max(step.service_time * turns as u32 + step.stall());
            latency + transfer < self.usable_time()
        };
        self.check_successes(Check::RequestSucceeds, has_time_to_spare, findings);

        if step.service_time > transfer && step.event == Event::None {
            self.check_concurrency(findings);
        }

        let answered = self.remote.calls.iter().filter(|call| call.result.is_ok()).count();
        let bytes_per_sender = answered * step.response_size / self.plan.senders;
        findings.count(LARGE_RESPONSES, usize::from(bytes_per_sender > Config::lan().peer_queue_bytes));
    }

    fn check_concurrency(&self, findings: &mut Findings) {
        // Rule 3.
        let max_bytes = if self.plan.route == Route::Keyed { KEYED_BYTES } else { FAR_BEHIND_BYTES };
        let max_running = self.plan.handler.concurrency_within(max_bytes, self.step.request_size);
        let expected = self.local.work.max_running.min(max_running);
        findings.count(LONG_RESPONSES, usize::from(expected >= 200));

        let running = self.remote.work.max_running;
        if running < expected {
            findings.fail(Check::Concurrency, || format!("{running} ran concurrently instead of {expected}"));
        }
    }

    fn check_open_loop(&self, percent: u32, findings: &mut Findings) {
        let step = self.step;
        let disturbance = if percent > 100 {
            self.check_overload(findings);
            Duration::ZERO..step.timeout * LOAD_TIMEOUTS
        } else {
            step.event_at - ROUND_TRIP..step.event_at + step.stall()
        };

        let has_time_to_spare = |_, local: &Call| {
            // Rule 1: the request can arrive after the stall has begun.
            let is_in_transit = local.at.abs_diff(step.event_at) <= ROUND_TRIP;
            // Rule 1: so can a request ahead of it in a backlog, which is then handled instead of skipped.
            let displacement =
                if self.plan.handler.is_unlimited() { Duration::ZERO } else { step.service_time };
            !is_in_transit && local.latency + ROUND_TRIP + displacement < self.usable_time()
        };
        self.check_successes(Check::RequestSucceeds, has_time_to_spare, findings);

        let last_failure = |record: &Record| Some(record.calls.iter().rfind(|call| call.result.is_err())?.at);
        let local = last_failure(self.local).unwrap_or_default().max(disturbance.end);
        let Some(remote) = last_failure(self.remote) else { return };
        findings.count(RECOVERY, 1);
        if remote > local + step.timeout {
            findings.fail(Check::Recovery, || format!("calls fail until {remote:?} instead of {local:?}"));
        }
    }

    fn check_overload(&self, findings: &mut Findings) {
        let Step { timeout, service_time, .. } = *self.step;
        let duration = timeout * LOAD_TIMEOUTS;
        let answered = |record: &Record, spare_time: Duration| {
            let is_in_time = |call: &&Call| call.result.is_ok() && call.latency + spare_time <= timeout;
            record.calls.iter().filter(|call| call.at < duration).filter(is_in_time).count()
        };

        let concurrency = self.plan.handler.concurrency();
        let is_pool = matches!(self.plan.handler, HandlerKind::ConcurrentFunction(_));
        let is_keyed = self.plan.route == Route::Keyed;
        let expected = if is_pool && service_time <= timeout / 4 {
            findings.count(OVERLOAD, 1);
            (0.8 * concurrency as f64 * duration.div_duration_f64(service_time)) as usize
        } else {
            // Rule 1. The handler never makes up for the time that the first request has needed to open its link.
            let key_exchange = if self.plan.connections.has_key { KEY_EXCHANGE } else { Duration::ZERO };
            let spare_time = ROUND_TRIP + key_exchange + timeout / CLOCK_DRIFT_DIVISOR;
            answered(self.local, if is_keyed { spare_time + KEYED_MARGIN } else { spare_time })
        };
        let remote = answered(self.remote, Duration::ZERO);
        if remote < expected {
            findings
                .fail(Check::Goodput, || format!("{remote} requests were answered instead of {expected}"));
        }
    }

    fn check_feed(&self, findings: &mut Findings) {
        let Record { calls, work, leave, .. } = self.remote;
        let queued = calls.iter().enumerate().filter(|(_, call)| call.result.is_ok());
        let lost = queued.filter(|(number, _)| !work.finished.contains(number)).count();
        findings.count(INTERRUPTED_FEED, usize::from(calls.iter().any(|call| call.result.is_err())));

        let reported = leave.as_ref().map_or(0, |leave| leave.unhandled as usize);
        if lost > reported + self.plan.senders * Config::lan().peer_queue_depth {
            findings.fail(Check::FeedEnds, || format!("{lost} messages were lost without an error"));
        }
    }

    fn check_barriers(&self, count: usize, findings: &mut Findings) {
        findings.count(BARRIER, 1);

        let senders = self.plan.senders;
        for (sender, response) in self.remote.barriers.iter().enumerate() {
            let is_own = |number: &&usize| *number % senders == sender;
            let seen = response.as_ref().map(|started| started.iter().filter(is_own).count());
            let sent = (sender..count).step_by(senders).len();
            if seen != Ok(sent) {
                findings.fail(Check::OrderAcrossTypes, || format!("a request saw {seen:?} of {sent} jobs"));
            }
        }
    }

    fn check_accepted(&self, findings: &mut Findings) {
        let Record { calls, work, leave, event_duration, warnings, handler_gone, .. } = self.remote;
        let accepted = calls.iter().enumerate().filter(|(_, call)| call.result.is_ok());
        let lost = accepted.filter(|(number, _)| !work.finished.contains(number)).count() as u64;
        if lost == 0 {
            return;
        }

        // Rule 1. A local actor that stops also loses its mailbox.
        let has_stopped = self.step.event == Event::Shutdown(AtStop::DropReceiver);
        if !has_stopped && *event_duration < TIME_FOR_BACKLOG {
            return findings.fail(Check::AcceptedIsHandled, || format!("{lost} accepted messages were lost"));
        }

        findings.count(LOSS_IN_SHUTDOWN, 1);
        let is_in_report = leave.as_ref().is_some_and(|leave| leave.unhandled >= lost);
        let words = if has_stopped { "accepted messages were lost" } else { "leaving before the handlers" };
        let is_logged = warnings.iter().any(|warning| warning.contains(words));
        if !is_in_report || !is_logged || has_stopped && *handler_gone != lost {
            findings.fail(Check::LossIsReported, || format!("{lost} were lost: {leave:?}, {warnings:?}"));
        }
    }

    fn check_order(&self, findings: &mut Findings) {
        // Rule 2.
        let is_unordered = self.plan.route == Route::Keyed
            || self.step.event == Event::ReplaceHandler
            || self.step.forwards
            || matches!(self.plan.handler, HandlerKind::ConcurrentFunction(_));
        if is_unordered {
            return;
        }

        findings.count(MIXED_SIZES, usize::from(self.step.large_one_in.is_some()));

        let mut latest = vec![None; self.plan.senders];
        for &number in &self.remote.work.started {
            let previous = latest[number % self.plan.senders].replace(number);
            if previous >= Some(number) {
                return findings.fail(Check::Order, || format!("{previous:?} overtook {number}"));
            }
        }
    }
}
