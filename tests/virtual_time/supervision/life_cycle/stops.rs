//! A supervisor stops its children, and reports those that end by themselves.

use super::*;

#[test]
fn instance_that_has_panicked_is_only_dropped_when_the_supervisor_stops() {
    paused(async {
        let bench = Bench::new(RestartPolicy { immediate: 0, ..RestartPolicy::default() });
        bench.probe.send(poison()).await.unwrap_err();
        bench.supervisor.stop().await;
        assert_eq!(bench.script.take_calls(), "new(1) started(1) drop(1)");
    });
}

#[test]
fn stop_warns_only_if_it_cuts_an_actor_off() {
    for (flush_time, is_cut_off) in [(ms(990), false), (ms(1010), true)] {
        Log::of(async |log| {
            let bench = Bench::started().await;
            bench.script.flush_time.set(flush_time);
            bench.supervisor.stop().await;

            assert_eq!(bench.script.take_calls().contains("flushed"), !is_cut_off);
            let lines = log.lines();
            assert_eq!(lines.len(), usize::from(is_cut_off), "{lines:?}");
            assert!(lines.iter().all(|line| line.level == Level::WARN && line.fields.contains("probe")));
        });
    }
}

#[test]
fn messages_whose_waits_take_no_time_are_handled_before_a_later_stop() {
    paused(async {
        let bench = Bench::started().await;
        for _ in 0..10 {
            bench.probe.do_send(Do(vec![Step::ShortWait, Step::Note("farewell")]));
        }
        bench.supervisor.stop().await;
        assert_eq!(bench.script.take_calls().matches("farewell").count(), 10);
    });
}

#[test]
fn panic_during_a_stop_is_logged() {
    Log::of(async |log| {
        let bench = Bench::started().await;
        bench.script.failing.borrow_mut().push("stopping");
        bench.supervisor.stop().await;
        assert_eq!(log.with("planned panic in stopping").len(), 1);
    });
}

#[test]
fn child_that_panics_while_its_sibling_stops_is_not_restarted() {
    paused(async {
        let bench = Bench::started().await;
        let script = Rc::<Script>::default();
        let shared = script.clone();
        let sibling = bench.supervisor.supervise("sibling", 16, move || Probe::new(&shared));
        sibling.send(note("first")).await.unwrap();
        script.take_calls();
        script.flush_time.set(ms(500));

        // The sibling stops first, because it was started last.
        let panic = async {
            sleep(ms(100)).await;
            bench.probe.do_send(poison());
        };
        timeout(secs(5), async { tokio::join!(bench.supervisor.stop(), panic) }).await.unwrap();

        assert_eq!(script.take_calls(), "stopping(1) flushed(1) stopping(1) stopped(1) drop(1)");
        assert_eq!(bench.script.take_calls(), "drop(1)");
        assert_eq!(bench.restarts.get(), 0);
    });
}

#[test]
fn stop_ends_a_child_whose_factory_keeps_panicking_and_fails_its_requests() {
    paused(async {
        let bench = Bench::started().await;
        bench.script.failing.borrow_mut().extend(["new"; 100]);
        let calls = bench.calls_after_panic().await;
        assert!(calls.contains("drop(1) new(2) new(3)"), "{calls}");
        let request = bench.probe.send(note("waiting"));

        timeout(ms(10), bench.supervisor.stop()).await.expect("the stop should not wait for a restart");

        assert_eq!(timeout(secs(1), request).await, Ok(Err(MailboxError::Closed)));
        sleep(secs(60)).await;
        assert_eq!(bench.script.take_calls(), "");
    });
}

#[test]
fn end_of_a_child_whose_stream_has_ended_is_logged() {
    Log::of(async |log| {
        let bench = Bench::started().await;
        bench.probe.do_send(Do(vec![Step::EndingStream]));
        sleep(ms(10)).await;

        assert_eq!(bench.script.take_calls(), "item(1) stopping(1) stopped(1) drop(1)");
        let [line] = &log.with("actor has ended")[..] else { panic!("{:?}", log.lines()) };
        assert!(line.fields.contains("probe"), "{line:?}");
    });
}

#[test]
fn siblings_outlive_the_arbiter_of_a_child_only_if_the_policy_never_gives_up() {
    for (policy, survives) in [(RestartPolicy::forever(), true), (RestartPolicy::escalating(), false)] {
        Log::of(async |log| {
            let bench = Bench::new(policy);
            let supervisor = bench.supervisor.clone();
            let run_child = async move {
                let child = supervisor.supervise("elsewhere", 16, || Probe::new(&Rc::default()));
                child.send(note("first")).await.unwrap();
            };
            std::thread::spawn(move || System::new().block_on(run_child)).join().unwrap();

            let ended = timeout(secs(5), bench.supervisor.ended()).await.ok();
            assert_eq!(ended, (!survives).then_some(Ended::GaveUp { actor: "elsewhere" }));
            assert_eq!(bench.probe.send(note("later")).await.is_ok(), survives);
            assert!(log.with("actor has ended")[0].fields.contains("its arbiter has stopped"));
        });
    }
}
