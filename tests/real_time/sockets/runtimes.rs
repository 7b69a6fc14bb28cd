//! Every feature on plain tokio, and the stop of the actix system by actix-web.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::supervisor::{Child, Ended, RestartPolicy, Supervisor};
use actix_memberlist::{BeforeLeave, Cluster, GracefulShutdown, PeerMessage, TracedAddr, handler_fn};
use actix_memberlist_services::{
    JobError, KeyedBuilder, MemoryLeaseStore, Schedule, Services, ServicesError,
};
use actix_web::{App, HttpServer};
use memberlist_tests::log::Log;
use memberlist_tests::loopback::{WAIT_LIMIT, local, real, started, wait_until};
use memberlist_tests::{ms, secs};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u64")]
#[peer_message(kind = "runtimes.Increment/1")]
struct Increment;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(kind = "runtimes.Numbered/1")]
struct Numbered(u32);

#[derive(Default, Serialize, Deserialize)]
struct Counter(u64);

impl Actor for Counter {
    type Context = Context<Self>;
}

impl Supervised for Counter {}

impl Child for Counter {}

impl Handler<Increment> for Counter {
    type Result = u64;

    fn handle(&mut self, _: Increment, _: &mut Context<Self>) -> u64 {
        self.0 += 1;
        self.0
    }
}

fn counters(services: &Services) -> KeyedBuilder<Counter> {
    services.keyed("counter", async |_| Ok(Counter::default())).handles::<Increment>().keep_state()
}

/// Runs a test as `#[tokio::main]` runs its function.
fn on_tokio(test: impl AsyncFnOnce(Cluster, Services)) {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(async {
        let node = started(local("node")).await;
        test(node.clone(), Services::start(&node).await.unwrap()).await;
        node.shutdown().await;
    });
}

#[test]
fn keyed_actors_on_plain_tokio_need_threads_and_the_error_says_so() {
    on_tokio(async |_, services| {
        let error = counters(&services).start().unwrap_err();
        assert_eq!(error, ServicesError::NoActixSystem);
        assert!(error.to_string().contains("keyed_on_threads"), "{error}");

        let keyed = services.keyed_on_threads(1, counters).unwrap();
        assert!(matches!(services.keyed_on_threads(1, counters), Err(ServicesError::Taken(_))));
        for count in 1..=3 {
            assert_eq!(keyed.at("key").ask(&Increment, WAIT_LIMIT).await, Ok(count));
        }
        keyed.stop_hosting().await;
    });
}

#[test]
fn function_on_plain_tokio_runs_on_a_worker_and_keeps_the_order() {
    on_tokio(async |node, _| {
        let (sender, mut calls) = mpsc::unbounded_channel();
        let function = handler_fn(async move |Numbered(number)| {
            sender.send((number, Handle::current().runtime_flavor())).unwrap();
            tokio::task::yield_now().await;
        });
        let _serving = node.serve(function).unwrap();

        for number in 0..10_000 {
            drop(node.loopback().send_wait(&Numbered(number)).await.unwrap());
        }
        for number in 0..10_000 {
            let call = timeout(WAIT_LIMIT, calls.recv()).await.unwrap();
            assert_eq!(call, Some((number, RuntimeFlavor::MultiThread)));
        }
    });
}

#[test]
fn keyed_actors_start_in_a_local_set_without_an_actix_system() {
    on_tokio(async |_, services| {
        let test = async { counters(&services).start().unwrap().at("key").ask(&Increment, WAIT_LIMIT).await };
        assert_eq!(LocalSet::new().run_until(test).await, Ok(1));
    });
}

#[test]
fn jobs_on_plain_tokio_use_the_runtime_of_their_caller() {
    on_tokio(async |_, services| {
        let every = || Schedule::every(ms(100));
        let error = services.schedule("plain", every()).start(async |_| ()).await.unwrap_err();
        assert!(matches!(error, JobError::NoActixSystem) && error.to_string().contains("start_on_thread"));

        let report = async |runs: &mpsc::UnboundedSender<RuntimeFlavor>| {
            sleep(ms(1)).await;
            let _ = runs.send(Handle::current().runtime_flavor());
        };
        let [(plain, plain_runs), (fenced, fenced_runs)] = [(); 2].map(|()| mpsc::unbounded_channel());
        let plain = services.schedule("plain", every()).start_on_thread(async move |_| report(&plain).await);
        let with_lease = |services: &Services| services.fenced(MemoryLeaseStore::default());
        let fenced = services
            .schedule("fenced", every())
            .start_fenced_on_thread(with_lease, async move |_, _| report(&fenced).await);
        for (job, mut runs) in [(plain.await.unwrap(), plain_runs), (fenced.await.unwrap(), fenced_runs)] {
            assert_eq!(timeout(WAIT_LIMIT, runs.recv()).await, Ok(Some(RuntimeFlavor::MultiThread)));
            job.stop().await;
        }
    });
}

#[test]
fn singletons_run_on_plain_tokio() {
    on_tokio(async |_, services| {
        assert_eq!(timeout(WAIT_LIMIT, services.while_claimed("plain", async || 1)).await, Ok(Ok(1)));
        let fenced = services.fenced(MemoryLeaseStore::default());
        assert_eq!(timeout(WAIT_LIMIT, fenced.while_claimed("fenced", async |_| 2)).await, Ok(Ok(2)));
    });
}

#[test]
fn actors_of_the_application_report_a_missing_actix_system() {
    Log::during(|log| {
        on_tokio(async |_, _| {
            assert!(TracedAddr::start(Counter(0)).recipient().send(Increment).await.is_err());
            let supervisor = Supervisor::start(RestartPolicy::default(), drop);
            assert!(supervisor.supervise("counter", 1, Counter::default).send(Increment).await.is_err());
            assert_eq!(supervisor.ended().await, Ended::ArbiterGone);
        });
        assert_eq!(log.with("outside an actix system").len(), 3, "{:?}", log.lines());
    });
}

#[test]
fn dropped_supervisor_logs_that_it_stops_its_children() {
    Log::of(async |log| {
        let counter =
            Supervisor::start(RestartPolicy::default(), drop).supervise("counter", 1, Counter::default);
        sleep(secs(1)).await;
        assert!(!counter.connected());
        assert!(matches!(&log.with("was dropped")[..], [line] if line.fields.contains("counter")));
    });
}

#[test]
fn actix_web_stops_the_arbiters_only_after_the_leave() {
    real(async {
        let (node, arbiter) = (started(local("node")).await, Arbiter::new());
        let shutdown = GracefulShutdown::manual(&node).drain_delay(Duration::ZERO);
        let (has_handed_off, (report, recipient)) =
            (Arc::new(AtomicBool::new(false)), std::sync::mpsc::channel());
        let flag = has_handed_off.clone();
        let hand_off = async move |_: BeforeLeave| {
            sleep(ms(100)).await;
            flag.store(true, SeqCst);
        };
        arbiter.spawn_fn(move || drop(report.send(handler_fn(hand_off))));
        node.before_leave(recipient.recv().unwrap());

        let server = HttpServer::new(App::new).workers(1).shutdown_signal(shutdown.stop_serving());
        shutdown.begin();
        shutdown.run(server.bind("127.0.0.1:0").unwrap().run()).await.unwrap();
        assert!(has_handed_off.load(SeqCst));
        wait_until("the stop of the application's arbiters", || !arbiter.spawn(async {})).await;
    });
}
