//! A supervised actor has the life cycle of a plain actix actor, in each of its instances.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::Config;
use actix_memberlist::supervisor::{Child, Ended, Event, RestartPolicy, Supervisor};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use memberlist_tests::campaign::spawn;
use memberlist_tests::log::Log;
use memberlist_tests::{ms, paused, secs};
use tokio::time::{sleep, timeout};
use tracing::Level;

mod restarts;
mod stops;

/// The state that a test shares with all instances of its actor.
#[derive(Default)]
struct Script {
    /// The calls so far, each with the number of its instance.
    calls: RefCell<Vec<String>>,
    instances: Cell<u32>,
    /// Stands in for a port or a file lock, which only one instance can have.
    is_locked: Cell<bool>,
    /// The calls that panic, once for each entry.
    failing: RefCell<Vec<&'static str>>,
    /// The steps that each instance takes in `started`.
    on_start: RefCell<Vec<Step>>,
    /// The steps that each instance takes in `restarting`.
    on_restart: RefCell<Vec<Step>>,
    /// The time for which the next `stopping` delays the stop.
    flush_time: Cell<Duration>,
}

impl Script {
    fn take_calls(&self) -> String {
        self.calls.take().join(" ")
    }

    fn note(&self, call: &str, instance: u32) {
        self.calls.borrow_mut().push(format!("{call}({instance})"));
        let position = self.failing.borrow().iter().position(|name| *name == call);
        if let Some(position) = position {
            self.failing.borrow_mut().remove(position);
            panic!("planned panic in {call}");
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Note(&'static str),
    Panic,
    Notify,
    Timer,
    Stream,
    EndingStream,
    /// Adds an endless stream that begins after a second, and whose handler waits for each item.
    SlowStream,
    /// Adds such a stream without the delay.
    BusyStream,
    Wait,
    /// Waits for a future that is already complete.
    ShortWait,
    SendToSelf,
    SendPanicToSelf,
    CancelOwnHandle,
    /// Cancels the handles that the first futures of a context have.
    CancelEarlyHandles,
    CancelNewTimer,
    /// Cancels a future that has finished, and terminates. That makes actix spin if any future remains.
    Close,
    CloseInTimer,
    CloseInWait,
    Heartbeat,
    Stop,
    Terminate,
}

const BACKGROUND_STEPS: [Step; 4] = [Step::Notify, Step::Timer, Step::Stream, Step::EndingStream];

#[derive(Message)]
#[rtype(result = "()")]
struct Do(Vec<Step>);

fn note(text: &'static str) -> Do {
    Do(vec![Step::Note(text)])
}

fn poison() -> Do {
    Do(vec![Step::Panic])
}

struct Probe {
    instance: u32,
    script: Rc<Script>,
}

impl Probe {
    fn new(script: &Rc<Script>) -> Self {
        script.instances.set(script.instances.get() + 1);
        script.note("new", script.instances.get());
        assert!(!script.is_locked.replace(true), "the old instance still has the lock");
        Self { instance: script.instances.get(), script: script.clone() }
    }

    fn note(&self, call: &str) {
        self.script.note(call, self.instance);
    }

    fn take(&self, step: Step, ctx: &mut Context<Self>) {
        match step {
            Step::Note(text) => self.note(text),
            Step::Panic => panic!("planned panic"),
            Step::Notify => ctx.notify(note("notified")),
            Step::Timer => _ = ctx.run_later(ms(10), |probe, _| probe.note("timer")),
            Step::Stream => {
                let items = stream::iter([(), ()]).chain(stream::pending());
                ctx.add_stream(items);
            }
            Step::EndingStream => _ = ctx.add_stream(stream::iter([()])),
            Step::SlowStream => {
                _ = ctx.add_stream(stream::once(sleep(secs(1))).flat_map(|()| stream::repeat(Step::Wait)))
            }
            Step::BusyStream => _ = ctx.add_stream(stream::repeat(Step::Wait)),
            Step::Wait => ctx.wait(sleep(ms(20)).into_actor(self).map(|(), probe, _| probe.note("waited"))),
            Step::ShortWait => ctx.wait(fut::ready(())),
            Step::SendToSelf => ctx.address().do_send(note("own")),
            Step::SendPanicToSelf => ctx.address().do_send(poison()),
            Step::CancelOwnHandle => _ = ctx.cancel_future(ctx.handle()),
            Step::CancelEarlyHandles => {
                let handles =
                    std::iter::successors(Some(SpawnHandle::default()), |handle| Some(handle.next()));
                for handle in handles.take(8) {
                    ctx.cancel_future(handle);
                }
            }
            Step::CancelNewTimer => {
                let handle = ctx.run_later(ms(10), |probe, _| probe.note("cancelled"));
                ctx.cancel_future(handle);
            }
            Step::Close => {
                ctx.cancel_future(SpawnHandle::default());
                ctx.terminate();
            }
            Step::CloseInTimer => _ = ctx.run_later(ms(10), |probe, ctx| probe.take(Step::Close, ctx)),
            Step::CloseInWait => {
                ctx.wait(sleep(ms(10)).into_actor(self).map(|(), probe, ctx| probe.take(Step::Close, ctx)));
            }
            Step::Heartbeat => _ = ctx.run_interval(secs(1), |probe, _| probe.note("beat")),
            Step::Stop => ctx.stop(),
            Step::Terminate => ctx.terminate(),
        }
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.script.is_locked.set(false);
        self.note("drop");
    }
}

impl Actor for Probe {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        self.note("started");
        for step in self.script.on_start.borrow().iter() {
            self.take(*step, ctx);
        }
    }

    fn stopping(&mut self, ctx: &mut Context<Self>) -> Running {
        self.note("stopping");
        let flush_time = self.script.flush_time.take();
        if flush_time.is_zero() {
            return Running::Stop;
        }

        ctx.wait(sleep(flush_time).into_actor(self).map(|(), probe, ctx| {
            probe.note("flushed");
            ctx.stop();
        }));
        Running::Continue
    }

    fn stopped(&mut self, _: &mut Context<Self>) {
        self.note("stopped");
    }
}

impl Supervised for Probe {
    fn restarting(&mut self, ctx: &mut Context<Self>) {
        self.note("restarting");
        ctx.notify_later(note("scheduled"), ms(1));
        for step in self.script.on_restart.borrow().iter() {
            self.take(*step, ctx);
        }
    }
}

impl Child for Probe {}

impl Handler<Do> for Probe {
    type Result = ();

    fn handle(&mut self, Do(steps): Do, ctx: &mut Context<Self>) {
        for step in steps {
            self.take(step, ctx);
        }
    }
}

impl StreamHandler<()> for Probe {
    fn handle(&mut self, (): (), _: &mut Context<Self>) {
        self.note("item");
    }
}

impl StreamHandler<Step> for Probe {
    fn handle(&mut self, step: Step, ctx: &mut Context<Self>) {
        self.take(step, ctx);
    }
}

/// A probe under its own supervisor.
struct Bench {
    supervisor: Supervisor,
    probe: Addr<Probe>,
    script: Rc<Script>,
    restarts: Rc<Cell<u32>>,
}

impl Bench {
    fn new(policy: RestartPolicy) -> Self {
        let restarts = Rc::<Cell<u32>>::default();
        let counter = restarts.clone();
        let supervisor = Supervisor::start(policy, move |event| {
            counter.set(counter.get() + u32::from(matches!(event, Event::Restarted { .. })));
        });

        let script = Rc::<Script>::default();
        let shared = script.clone();
        let probe = supervisor.supervise("probe", 16, move || Probe::new(&shared));
        Self { supervisor, probe, script, restarts }
    }

    /// Returns a bench whose first instance has started, with an empty list of calls.
    async fn started() -> Self {
        let bench = Self::new(RestartPolicy::forever());
        bench.probe.send(note("first")).await.unwrap();
        assert_eq!(bench.script.take_calls(), "new(1) started(1) first(1)");
        bench
    }

    /// Makes the probe panic, with one more message in its mailbox. Returns the calls that follow.
    async fn calls_after_panic(&self) -> String {
        self.probe.do_send(poison());
        self.probe.do_send(note("queued"));
        sleep(secs(5)).await;
        self.script.take_calls()
    }
}

/// Runs a probe that takes `on_start` in `started`, `on_message` for its first message, and then gets a second message.
/// Returns the calls without and with a supervisor.
async fn plain_and_supervised(on_start: &[Step], on_message: &[Step], flush_time: Duration) -> [String; 2] {
    let plain_script = Rc::<Script>::default();
    let plain = Probe::new(&plain_script).start();
    let bench = Bench::new(RestartPolicy::forever());

    let probes = [(&plain, &plain_script), (&bench.probe, &bench.script)];
    for (probe, script) in probes {
        script.on_start.replace(on_start.to_vec());
        script.flush_time.set(flush_time);
        probe.do_send(Do([&[Step::Note("first")], on_message].concat()));
        probe.do_send(note("second"));
    }
    sleep(secs(1)).await;
    for (probe, _) in probes {
        probe.do_send(Do(vec![Step::Note("last"), Step::Stop]));
    }
    sleep(secs(1)).await;

    probes.map(|(_, script)| script.take_calls())
}

/// Leaves out the calls of notifications, timers and streams.
fn without_background_calls(calls: &str) -> Vec<&str> {
    calls.split(' ').filter(|call| !["notified(1)", "timer(1)", "item(1)"].contains(call)).collect()
}

/// Returns all sequences of up to two steps.
fn short_scripts() -> Vec<Vec<Step>> {
    use Step::*;
    let steps = [Notify, Timer, Stream, EndingStream, Wait, SendToSelf, Stop, Terminate];
    let pairs = steps.iter().flat_map(|first| steps.map(|second| vec![*first, second]));
    pairs.chain(steps.map(|step| vec![step])).chain([vec![]]).collect()
}

#[test]
fn supervised_actor_makes_the_calls_of_a_plain_actor_in_the_same_order() {
    let scripts = short_scripts();
    let cases =
        scripts.iter().flat_map(|on_start| scripts.iter().map(move |on_message| (on_start, on_message)));
    paused(async {
        for (on_start, on_message) in
            cases.filter(|(on_start, on_message)| on_start.len() + on_message.len() <= 3)
        {
            for flush_time in [Duration::ZERO, ms(50)] {
                let [plain, supervised] = plain_and_supervised(on_start, on_message, flush_time).await;
                let case = format!("{on_start:?} {on_message:?} {flush_time:?}");

                // Around a wait, background work can take another turn. That moves the stop of an ending stream too.
                let waits = on_message.contains(&Step::Wait) || !flush_time.is_zero();
                let has_ending_stream =
                    on_start.contains(&Step::EndingStream) || on_message.contains(&Step::EndingStream);
                let spawns = |steps: &[Step]| steps.iter().any(|step| BACKGROUND_STEPS.contains(step));
                if !waits && supervised != plain {
                    // Only the futures of `started` and of the first message can swap their turns.
                    assert!(
                        spawns(on_start) && spawns(on_message),
                        "{case}: {supervised} instead of {plain}"
                    );
                    assert_eq!(
                        without_background_calls(&supervised),
                        without_background_calls(&plain),
                        "{case}"
                    );
                    assert!(has_ending_stream || supervised.len() == plain.len(), "{case}");
                } else if !has_ending_stream {
                    assert_eq!(
                        without_background_calls(&supervised),
                        without_background_calls(&plain),
                        "{case}"
                    );
                }
            }
        }
    });
}

#[test]
fn after_a_wait_a_notification_can_precede_the_next_message() {
    paused(async {
        let [plain, supervised] =
            plain_and_supervised(&[], &[Step::Notify, Step::Wait], Duration::ZERO).await;
        assert!(plain.contains("waited(1) second(1) notified(1)"), "{plain}");
        assert!(supervised.contains("waited(1) notified(1) second(1)"), "{supervised}");
    });
}

#[test]
fn handler_that_cancels_its_own_handle_gets_further_messages() {
    paused(async {
        let [plain, supervised] = plain_and_supervised(&[], &[Step::CancelOwnHandle], Duration::ZERO).await;
        assert!(plain.contains("second(1) last(1)"), "{plain}");
        assert_eq!(supervised, plain);
    });
}

#[test]
fn streams_that_wait_do_not_starve_the_mailbox() {
    paused(async {
        for (streams, earlier_waits, has_restarted) in
            (2..5).flat_map(|n| [(n, 0, false), (n, 1, false), (n, 2, true)])
        {
            let bench = Bench::started().await;
            if has_restarted {
                bench.calls_after_panic().await;
            }
            for _ in 0..streams {
                for _ in 0..earlier_waits {
                    bench.probe.do_send(Do(vec![Step::Wait]));
                }
                bench.probe.do_send(Do(vec![Step::SlowStream]));
            }

            sleep(secs(2)).await;
            for _ in 0..20 {
                let response = timeout(secs(1), bench.probe.send(Do(vec![Step::Wait]))).await;
                assert_eq!(response, Ok(Ok(())), "{streams} {earlier_waits} {has_restarted}");
            }
            bench.supervisor.stop().await;
        }
    });
}

#[test]
fn handlers_that_wait_do_not_starve_a_timer() {
    paused(async {
        let bench = Bench::started().await;
        bench.probe.send(Do(vec![Step::Timer])).await.unwrap();
        for _ in 0..100 {
            bench.probe.do_send(Do(vec![Step::Wait]));
        }
        sleep(ms(50)).await;
        assert!(bench.script.take_calls().contains("timer(1)"));
    });
}

#[test]
fn timer_keeps_firing_behind_a_busy_stream_and_a_busy_mailbox() {
    for steps in [[Step::BusyStream, Step::Heartbeat], [Step::Heartbeat, Step::BusyStream]] {
        paused(async {
            let bench = Bench::new(RestartPolicy::default());
            bench.script.on_start.replace(steps.to_vec());
            for _ in 0..5000 {
                bench.probe.do_send(Do(vec![Step::Note("message"), Step::Wait]));
            }

            sleep(ms(60_500)).await;
            let calls = bench.script.take_calls();
            assert_eq!(calls.matches("beat").count(), 60, "{steps:?}");
            assert!(calls.matches("message").count() >= 900, "{steps:?}");
        });
    }
}

#[test]
fn actor_that_cancels_a_future_and_terminates_stops_wherever_a_plain_actor_does() {
    let (sender, finished) = std::sync::mpsc::channel();
    // A failure spins, so the cases run on a thread that the test can abandon.
    std::thread::spawn(move || {
        for close in [Step::Close, Step::CloseInTimer, Step::CloseInWait] {
            for (has_restarted, has_backlog) in [(false, false), (false, true), (true, false), (true, true)] {
                paused(async {
                    let bench = Bench::started().await;
                    if has_restarted {
                        bench.calls_after_panic().await;
                    }
                    bench.probe.do_send(Do(vec![close]));
                    for _ in 0..u32::from(has_backlog) * 20 {
                        bench.probe.do_send(note("backlog"));
                        sleep(ms(1)).await;
                    }
                    sleep(secs(1)).await;
                    assert!(bench.script.take_calls().contains("stopped"), "{close:?}");
                });
            }
        }
        sender.send(()).unwrap();
    });
    finished.recv_timeout(secs(60)).unwrap();
}
