//! A supervisor replaces an instance that has panicked.

use super::*;

#[test]
fn default_policy_never_gives_up_but_that_of_the_node_does() {
    let from_file: Config = toml::from_str("[restarts]\nimmediate = 2").unwrap();
    for (policy, survives) in
        [(RestartPolicy::default(), true), (Config::lan().restarts, false), (from_file.restarts, false)]
    {
        paused(async {
            let bench = Bench::new(policy);
            for _ in 0..100 {
                let _ = bench.probe.send(poison()).await;
            }
            assert_eq!(bench.probe.send(note("good")).await.is_ok(), survives);
        });
    }
}

#[test]
fn neither_instance_cancels_the_futures_of_the_other() {
    let cases = [
        (vec![Step::CancelEarlyHandles], vec![Step::Timer]),
        (vec![Step::Timer, Step::Notify], vec![Step::CancelNewTimer]),
        (vec![Step::Timer], vec![Step::Wait]),
    ];
    for (on_restart, on_start) in cases {
        paused(async {
            let bench = Bench::started().await;
            bench.script.on_restart.replace(on_restart);
            bench.script.on_start.replace(on_start);
            bench.probe.do_send(poison());
            bench.probe.do_send(Do(vec![Step::CancelNewTimer]));
            sleep(secs(1)).await;

            let calls = bench.script.take_calls();
            assert!(calls.contains("scheduled(2)") && calls.contains("timer(2)"), "{calls}");
            assert!(!calls.contains("cancelled"), "{calls}");
        });
    }
}

#[test]
fn restart_drops_the_old_instance_and_then_starts_a_new_one() {
    paused(async {
        let bench = Bench::started().await;
        bench.script.on_start.replace(vec![Step::Wait, Step::Timer]);
        let weak = bench.probe.downgrade();

        let calls = bench.calls_after_panic().await;
        assert!(calls.starts_with("restarting(1) drop(1) new(2) started(2) waited(2) "), "{calls}");
        assert!(["queued(2)", "scheduled(2)", "timer(2)"].iter().all(|call| calls.contains(call)), "{calls}");

        drop(bench.probe);
        weak.upgrade().unwrap().send(Do(vec![Step::SendToSelf])).await.unwrap();
        sleep(ms(1)).await;
        assert_eq!(bench.script.take_calls(), "own(2)");
    });
}

#[test]
fn old_instance_keeps_its_guards_during_the_backoff() {
    paused(async {
        let bench =
            Bench::new(RestartPolicy { immediate: 0, first_delay: secs(1), ..RestartPolicy::forever() });
        bench.probe.send(poison()).await.unwrap_err();
        bench.script.take_calls();

        sleep(ms(990)).await;
        assert_eq!(bench.script.take_calls(), "");
        sleep(ms(20)).await;
        assert_eq!(bench.script.take_calls(), "restarting(1) drop(1) new(2) started(2) scheduled(2)");
    });
}

#[test]
fn restart_survives_a_panic_in_each_of_its_steps() {
    let cases = [
        ("restarting", "new(2) started(2) queued(2)"),
        ("drop", "new(2) started(2) queued(2) scheduled(2)"),
        ("new", "new(2) new(3) started(3) queued(3) scheduled(3)"),
        ("started", "new(2) started(2) restarting(2) drop(2) new(3) started(3) queued(3) scheduled(3)"),
    ];
    for (step, expected) in cases {
        Log::of(async |log| {
            let bench = Bench::started().await;
            bench.script.failing.borrow_mut().push(step);
            assert_eq!(bench.calls_after_panic().await, format!("restarting(1) drop(1) {expected}"));

            // The panic is reported either as a restart or in the log.
            let logged = log.with(&format!("planned panic in {step}")).len();
            assert_eq!(bench.restarts.get() as usize + logged, 2, "{step}");
        });
    }
}

#[test]
fn broken_start_backs_off() {
    for step in ["new", "started"] {
        paused(async {
            let bench = Bench::started().await;
            bench.script.failing.replace(vec![step; 100]);
            bench.probe.do_send(poison());

            sleep(secs(3)).await;
            let restarts = bench.restarts.get();
            sleep(secs(10)).await;
            assert!(restarts <= 15, "{step}: {restarts}");
            assert!((10..=40).contains(&(bench.restarts.get() - restarts)), "{step}: {:?}", bench.restarts);
            bench.script.failing.take();
        });
    }
}

#[test]
fn start_that_sends_itself_a_good_and_a_bad_message_does_not_spin() {
    paused(async {
        let bench = Bench::new(RestartPolicy::forever());
        bench.script.on_start.replace(vec![Step::SendToSelf, Step::SendPanicToSelf]);
        sleep(secs(1)).await;
        assert!((50..=110).contains(&bench.restarts.get()), "{:?}", bench.restarts);
    });
}

#[test]
fn good_requests_are_answered_while_every_twentieth_request_panics() {
    paused(async {
        let bench = Bench::started().await;
        let mut requests = Vec::new();
        for number in 1..=2000 {
            if number % 20 == 0 {
                bench.probe.do_send(poison());
            } else {
                requests.push(spawn(timeout(ms(100), bench.probe.send(note("good")))));
            }
            sleep(ms(5)).await;
        }

        sleep(secs(1)).await;
        let responses = join_all(requests).await;
        assert_eq!(responses.iter().filter(|response| !matches!(response, Ok(Ok(Ok(()))))).count(), 0);
        assert_eq!(bench.restarts.get(), 100);
    });
}
