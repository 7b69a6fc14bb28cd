//! Tests of the supervisor, with a worker actor that panics on request.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, Addr, Arbiter, AsyncContext, Context, Handler, MailboxError, Message, System};

use super::*;

/// Runs a test in an actix system whose clock is paused.
fn paused<T>(test: impl Future<Output = T>) -> T {
    let runtime =
        || tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    System::with_tokio_rt(runtime).block_on(test)
}

/// The state that a test shares with all instances of its workers.
#[derive(Default, Clone)]
struct SharedState {
    /// The numbers of the handled [`Job::Note`] messages.
    seen: Rc<RefCell<Vec<u32>>>,
    starts: Rc<Cell<u32>>,
    /// Makes the next start panic.
    panic_in_started: Rc<Cell<bool>>,
    /// The names of the workers that have stopped, in order.
    stopped: Rc<RefCell<Vec<&'static str>>>,
}

struct Worker {
    name: &'static str,
    shared: SharedState,
}

impl Actor for Worker {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        self.shared.starts.set(self.shared.starts.get() + 1);
        let should_panic = self.shared.panic_in_started.replace(false);
        assert!(!should_panic, "in started");
        ctx.run_interval(Duration::from_secs(3600), |_, _| {});
    }
    fn stopped(&mut self, _: &mut Context<Self>) {
        self.shared.stopped.borrow_mut().push(self.name);
    }
}
impl actix::Supervised for Worker {}
impl Child for Worker {}

#[derive(Message)]
#[rtype(result = "u32")]
enum Job {
    Note(u32),
    Panic,
    PanicLater,
    CancelAndPanic,
}

impl Handler<Job> for Worker {
    type Result = u32;
    fn handle(&mut self, job: Job, ctx: &mut Context<Self>) -> u32 {
        match job {
            Job::Note(number) => self.shared.seen.borrow_mut().push(number),
            Job::Panic => panic!("as told"),
            Job::PanicLater => {
                ctx.run_later(Duration::from_millis(1), |_, _| panic!("in a timer"));
            }
            Job::CancelAndPanic => {
                let handle = ctx.run_later(Duration::from_secs(1), |_, _| {});
                ctx.cancel_future(handle);
                panic!("after a cancel");
            }
        }
        0
    }
}

/// A supervisor, with the events that it has reported.
struct Bench {
    supervisor: Supervisor,
    shared: SharedState,
    events: Rc<RefCell<Vec<Event>>>,
}

impl Bench {
    fn new(policy: RestartPolicy) -> Self {
        let events: Rc<RefCell<Vec<Event>>> = Rc::default();
        let log = events.clone();
        let supervisor = Supervisor::start(policy, move |event| log.borrow_mut().push(event));
        Self { supervisor, shared: SharedState::default(), events }
    }

    fn worker(&self, name: &'static str) -> Addr<Worker> {
        let shared = self.shared.clone();
        self.supervisor.supervise(name, 0, move || Worker { name, shared: shared.clone() })
    }

    fn restarts(&self) -> usize {
        self.events.borrow().iter().filter(|event| matches!(event, Event::Restarted { .. })).count()
    }
}

#[test]
fn panicked_child_loses_one_message_and_keeps_its_address() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let worker = bench.worker("worker");
        worker.do_send(Job::Note(1));
        let lost = worker.send(Job::Panic);
        worker.do_send(Job::Note(2));
        assert_eq!(lost.await, Err(MailboxError::Closed), "the sender gets an error");
        worker.send(Job::Note(3)).await.unwrap();
        assert_eq!(*bench.shared.seen.borrow(), [1, 2, 3]);
        assert_eq!(bench.shared.starts.get(), 2);
        let events = bench.events.borrow();
        let [Event::Restarted { actor: "worker", panic, nth: 1 }] = &events[..] else { panic!("{events:?}") };
        assert!(panic.contains("as told") && panic.contains("tests.rs"), "{panic}");
    });
}

#[test]
fn thousand_panics_lose_no_other_message_and_keep_the_order() {
    paused(async {
        let policy = RestartPolicy { immediate: u32::MAX, ..RestartPolicy::escalating() };
        let bench = Bench::new(policy);
        let worker = bench.worker("worker");
        for n in 0..1000 {
            worker.do_send(Job::Note(n));
            worker.do_send(Job::Panic);
        }
        worker.send(Job::Note(1000)).await.unwrap();
        assert!(bench.shared.seen.borrow().iter().copied().eq(0..=1000));
        assert_eq!(bench.restarts(), 1000);
    });
}

#[test]
fn panic_in_a_timer_or_in_started_is_caught() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let worker = bench.worker("worker");
        worker.send(Job::PanicLater).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert_eq!(bench.restarts(), 1);
        bench.shared.panic_in_started.set(true);
        worker.do_send(Job::Panic);
        worker.send(Job::Note(1)).await.unwrap();
        assert_eq!(bench.restarts(), 3);
    });
}

/// Checks that the timers of a restarted actor are not cancelled by mistake. Actix keeps its list of
/// cancelled futures across a restart, but it reuses handle numbers. A new timer could therefore get the
/// handle of a cancelled future.
#[test]
fn timers_of_started_are_not_cancelled_by_the_former_instance() {
    struct Ticker(Rc<Cell<u32>>);
    impl Actor for Ticker {
        type Context = Context<Self>;
        fn started(&mut self, ctx: &mut Context<Self>) {
            for _ in 0..8 {
                ctx.run_interval(Duration::from_millis(10), |ticker, _| ticker.0.set(ticker.0.get() + 1));
            }
        }
    }
    impl actix::Supervised for Ticker {}
    impl Child for Ticker {}
    impl Handler<Job> for Ticker {
        type Result = u32;
        fn handle(&mut self, _: Job, ctx: &mut Context<Self>) -> u32 {
            for _ in 0..8 {
                let handle = ctx.run_later(Duration::from_secs(9), |_, _| {});
                ctx.cancel_future(handle);
            }
            panic!("after some cancels");
        }
    }
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let ticks: Rc<Cell<u32>> = Rc::default();
        let inner = ticks.clone();
        let ticker = bench.supervisor.supervise("ticker", 0, move || Ticker(inner.clone()));
        assert!(ticker.send(Job::CancelAndPanic).await.is_err());
        ticks.set(0);
        tokio::time::sleep(Duration::from_millis(105)).await;
        assert!(ticks.get() >= 80, "{} ticks", ticks.get());
    });
}

#[test]
fn child_restarts_immediately_three_times_and_then_with_backoff() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let worker = bench.worker("worker");
        let start = Instant::now();
        for _ in 0..3 {
            assert!(worker.send(Job::Panic).await.is_err());
        }
        worker.send(Job::Note(1)).await.unwrap();
        assert_eq!(start.elapsed(), Duration::ZERO);
        assert!(worker.send(Job::Panic).await.is_err());
        worker.send(Job::Note(2)).await.unwrap();
        assert_eq!(start.elapsed(), Duration::from_millis(10), "messages wait for the backoff");
    });
}

#[test]
fn restart_backoff_doubles_up_to_its_limit() {
    paused(async {
        let policy = RestartPolicy { immediate: 0, delayed_before_all: 1000, ..RestartPolicy::escalating() };
        let bench = Bench::new(policy);
        let worker = bench.worker("worker");
        for millis in [10, 20, 40, 80, 160, 320, 640, 1000, 1000] {
            let start = Instant::now();
            assert!(worker.send(Job::Panic).await.is_err());
            worker.send(Job::Note(1)).await.unwrap();
            assert_eq!(start.elapsed(), Duration::from_millis(millis));
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        let start = Instant::now();
        assert!(worker.send(Job::Panic).await.is_err());
        worker.send(Job::Note(1)).await.unwrap();
        assert_eq!(
            start.elapsed(),
            Duration::from_millis(10),
            "the backoff resets after ten seconds without a panic"
        );
    });
}

#[test]
fn supervisor_restarts_all_after_too_many_delayed_restarts_then_gives_up() {
    paused(async {
        let policy = RestartPolicy { immediate: 0, ..RestartPolicy::escalating() };
        let bench = Bench::new(policy);
        let worker = bench.worker("worker");
        let other = bench.worker("other");
        other.send(Job::Note(0)).await.unwrap();
        for _ in 0..10 {
            assert!(worker.send(Job::Panic).await.is_err());
            worker.send(Job::Note(1)).await.unwrap();
        }
        let starts = bench.shared.starts.get();
        assert!(worker.send(Job::Panic).await.is_err());
        worker.send(Job::Note(2)).await.unwrap();
        other.send(Job::Note(3)).await.unwrap();
        assert_eq!(bench.shared.starts.get(), starts + 2, "both were restarted");
        assert!(bench.events.borrow().contains(&Event::AllRestarted));
        for _ in 0..10 {
            assert!(worker.send(Job::Panic).await.is_err());
            worker.send(Job::Note(4)).await.unwrap();
        }
        assert!(worker.send(Job::Panic).await.is_err());
        assert_eq!(bench.supervisor.ended().await, Ended::GaveUp { actor: "worker" });
        assert!(matches!(bench.events.borrow().last(), Some(Event::GaveUp { actor: "worker", .. })));
        assert!(other.send(Job::Note(5)).await.is_err(), "all children have stopped");
    });
}

#[test]
fn supervisor_without_restarts_ends_with_the_first_panic() {
    paused(async {
        let bench = Bench::new(RestartPolicy::never());
        let worker = bench.worker("worker");
        assert!(worker.send(Job::Panic).await.is_err());
        assert_eq!(bench.supervisor.ended().await, Ended::GaveUp { actor: "worker" });
        assert!(worker.send(Job::Note(1)).await.is_err());
    });
}

#[test]
fn supervisor_that_panics_itself_stops_its_children() {
    paused(async {
        let supervisor =
            Supervisor::start(RestartPolicy::escalating(), |event| panic!("observer of {event:?}"));
        let shared = SharedState::default();
        let inner = shared.clone();
        let worker =
            supervisor.supervise("worker", 0, move || Worker { name: "worker", shared: inner.clone() });
        let inner = shared.clone();
        let _sibling =
            supervisor.supervise("sibling", 0, move || Worker { name: "sibling", shared: inner.clone() });
        assert!(worker.send(Job::Panic).await.is_err());
        let Ended::Panicked(panic) = supervisor.ended().await else { panic!() };
        assert!(panic.contains("observer of"), "{panic}");
        tokio::time::sleep(Duration::from_millis(10)).await;
        assert!(worker.send(Job::Note(1)).await.is_err());
        // An instance that has panicked is only dropped.
        assert_eq!(*shared.stopped.borrow(), ["sibling"]);
    });
}

#[test]
fn supervisor_stops_the_last_child_first_and_runs_its_hooks() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let first = bench.worker("first");
        let _second = bench.worker("second");
        bench.supervisor.stop().await;
        assert_eq!(bench.supervisor.ended().await, Ended::Stopped);
        assert_eq!(*bench.shared.stopped.borrow(), ["second", "first"]);
        assert!(first.send(Job::Note(1)).await.is_err());
    });
}

#[test]
fn task_that_panics_is_an_event_and_disturbs_no_child() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let worker = bench.worker("worker");
        bench.supervisor.spawn("task", async { panic!("in a task") });
        tokio::time::sleep(Duration::from_millis(1)).await;
        worker.send(Job::Note(1)).await.unwrap();
        assert!(matches!(&bench.events.borrow()[..], [Event::TaskPanicked { task: "task", .. }]));
    });
}

#[test]
fn supervisor_reports_that_its_arbiter_is_gone() {
    System::new().block_on(async {
        let arbiter = Arbiter::new();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        arbiter.spawn_fn(move || {
            let bench = Bench::new(RestartPolicy::escalating());
            let worker = bench.worker("worker");
            let _ = sender.send((bench.supervisor.clone(), worker));
        });
        let (supervisor, worker) = receiver.await.unwrap();
        arbiter.stop();
        assert_eq!(supervisor.ended().await, Ended::ArbiterGone);
        assert!(worker.send(Job::Note(1)).await.is_err());
        arbiter.join().unwrap();
    });
}

#[test]
fn supervisor_stops_its_other_children_when_the_arbiter_of_one_is_gone() {
    paused(async {
        let bench = Bench::new(RestartPolicy::escalating());
        let _local = bench.worker("local");

        let supervisor = bench.supervisor.clone();
        let short_lived_system = move || {
            System::new().block_on(async {
                let factory = || Worker { name: "remote", shared: SharedState::default() };
                let remote = supervisor.supervise("remote", 0, factory);
                remote.send(Job::Note(1)).await.unwrap();
                remote
            })
        };
        let _remote = std::thread::spawn(short_lived_system).join().unwrap();

        let ended = tokio::time::timeout(Duration::from_secs(60), bench.supervisor.ended()).await;
        assert_eq!(ended, Ok(Ended::GaveUp { actor: "remote" }));
        assert_eq!(*bench.shared.stopped.borrow(), ["local"]);
    });
}
