//! Compares the remote run of a step with its local run. Comments name the excuses that `mod.rs` lists.

use std::time::Duration;

use actix_memberlist::{AskError, Cause, Config, NotSent, SendError};
use memberlist_tests::campaign::Findings;
use memberlist_tests::{ms, secs};

use super::handlers::{HandlerKind, WINDOW};
use super::loads::{Call, Record};
use super::plan::{AtStop, Event, LOAD_TIMEOUTS, Load, Plan, Route, Step};

#[derive(Debug)]
pub enum Check {
    /// Each message and each response arrives with exactly the bytes that were sent.
    Contents,
    /// A request that succeeds locally with time to spare also succeeds remotely.
    RequestSucceeds,
    /// A sender that waits for capacity loses nothing.
    BackfillSucceeds,
    /// Each upload and its response arrive, with exactly the bytes that were sent.
    UploadSucceeds,
    /// After a stall or an overload, failures end at most one timeout later than they do locally.
    Recovery,
    /// An overloaded handler answers as many requests as it does locally, or 80 % of its capacity if it is concurrent.
    Goodput,
    /// An overload does not pile up work in the handler.
    BoundedWork,
    AcceptedIsHandled,
    /// A loss is logged, and the loss of an accepted message is also in the `LeaveReport`.
    LossIsReported,
    Order,
}

pub const SITUATIONS: [&str; 4] = [RECOVERY, OVERLOAD, LARGE_RESPONSES, LOSS_IN_SHUTDOWN];
const RECOVERY: &str = "recovery from timeouts";
const OVERLOAD: &str = "overload of a concurrent handler";
const LARGE_RESPONSES: &str = "responses that exceed their queue";
const LOSS_IN_SHUTDOWN: &str = "loss in a shutdown";

/// Lower bounds for the speed of the in-memory network.
const ROUND_TRIP: Duration = ms(20);
const BYTES_PER_SECOND: f64 = 8e6;

/// The additional round trip with which an encrypted connection opens.
const KEY_EXCHANGE: Duration = ms(4);

/// The receiver's deadline is earlier by this fraction of the timeout, because its clock may be slower.
const CLOCK_DRIFT_DIVISOR: u32 = 1000;

/// A keyed host refuses a queued request this long before its deadline, so that the refusal arrives in time.
const KEYED_MARGIN: Duration = ms(100);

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
        }
        self.check_order(findings);
        self.check_contents(findings);

        if let Some(failure) = self.remote.uploads.iter().find(|result| result.is_err()) {
            findings.fail(Check::UploadSucceeds, || format!("{failure:?}"));
        }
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

    /// Stopping. The senders keep the address of the first registration of a name.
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
            // Full queues.
            AskError::Send(SendError::Full) => {
                self.remote.calls.len() * request_size > Config::lan().peer_queue_bytes
            }
            // Stuck handlers.
            AskError::NotSent(NotSent::Never(Cause::Busy)) => self.step.stall() + service_time >= STUCK_AFTER,
            _ => false,
        }
    }

    fn check_burst(&self, count: usize, findings: &mut Findings) {
        let step = self.step;
        // Transfer.
        let bytes = count * (step.request_size + step.response_size);
        let transfer = ROUND_TRIP + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);

        let has_time_to_spare = |number: usize, local: &Call| {
            // Concurrency, and cancellation. The requests of other senders may all arrive first.
            let has_fixed_place = self.plan.senders == 1 && self.plan.route != Route::Keyed;
            let ahead = if has_fixed_place { number } else { count };
            let turns = 1 + ahead / self.plan.handler.concurrency_for(step.request_size);
            let latency = local.latency.max(step.service_time * turns as u32 + step.stall());
            // Overload.
            latency + transfer < step.timeout / 2
        };
        self.check_successes(Check::RequestSucceeds, has_time_to_spare, findings);

        let answered = self.remote.calls.iter().filter(|call| call.result.is_ok()).count();
        let bytes_per_sender = answered * step.response_size / self.plan.senders;
        findings.count(LARGE_RESPONSES, usize::from(bytes_per_sender > Config::lan().peer_queue_bytes));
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
            // Concurrency: a backlog remains for up to half a timeout.
            let backlog = disturbance.start..disturbance.end + step.timeout / 2;
            let may_wait = self.plan.handler.concurrency() == WINDOW && backlog.contains(&local.at);
            // Transfer: the request can arrive after the stall has begun.
            let is_in_transit = local.at.abs_diff(step.event_at) <= ROUND_TRIP;
            // Overload.
            !may_wait && !is_in_transit && local.latency + ROUND_TRIP < step.timeout / 2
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
        let is_keyed = self.plan.route == Route::Keyed;
        let expected = if concurrency > 1 && service_time <= timeout / 4 {
            findings.count(OVERLOAD, 1);
            (0.8 * concurrency as f64 * duration.div_duration_f64(service_time)) as usize
        } else if concurrency == WINDOW && !is_keyed {
            // Concurrency: only the requests that need not wait are certain to have enough time.
            WINDOW
        } else {
            // Transfer. The handler never makes up for the time that the first request has needed to open its link.
            let key_exchange = if self.plan.connections.has_key { KEY_EXCHANGE } else { Duration::ZERO };
            let spare_time = ROUND_TRIP + key_exchange + timeout / CLOCK_DRIFT_DIVISOR;
            answered(self.local, if is_keyed { spare_time + KEYED_MARGIN } else { spare_time })
        };
        let remote = answered(self.remote, Duration::ZERO);
        if remote < expected {
            findings
                .fail(Check::Goodput, || format!("{remote} requests were answered instead of {expected}"));
        }

        // An expired request may still be running when the next request takes its place.
        let running = self.remote.work.max_running;
        if running > 2 * WINDOW && !is_keyed {
            findings.fail(Check::BoundedWork, || format!("{running} requests ran concurrently"));
        }
    }

    fn check_accepted(&self, findings: &mut Findings) {
        let Record { calls, work, leave, event_duration, warnings, handler_gone, .. } = self.remote;
        let accepted = calls.iter().enumerate().filter(|(_, call)| call.result.is_ok());
        let lost = accepted.filter(|(number, _)| !work.finished.contains(number)).count() as u64;
        if lost == 0 {
            return;
        }

        // Stopping. A local actor that stops also loses its mailbox.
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
        let is_unordered = self.plan.route == Route::Keyed
            || self.step.event == Event::ReplaceHandler
            || matches!(self.plan.handler, HandlerKind::ConcurrentFunction(_));
        if is_unordered {
            return;
        }

        let mut latest = vec![None; self.plan.senders];
        for &number in &self.remote.work.started {
            let previous = latest[number % self.plan.senders].replace(number);
            if previous >= Some(number) {
                return findings.fail(Check::Order, || format!("{previous:?} overtook {number}"));
            }
        }
    }
}
