//! Tests for handlers that run on a thread other than the node's.

use std::sync::mpsc;
use std::thread::{self, ThreadId};

use tokio::sync::Notify;

use super::*;

/// Records each answer with the thread that sent it.
#[derive(Default)]
struct ThreadAnswers {
    all: Mutex<Vec<(u64, HandlerResult, ThreadId)>>,
    more: Notify,
}

impl AnswerSink for ThreadAnswers {
    fn answer(&self, question: u64, answered: HandlerResult, _: Option<Instant>) -> Option<u64> {
        self.all.lock().unwrap().push((question, answered, thread::current().id()));
        self.more.notify_one();
        None
    }
}

impl ThreadAnswers {
    /// Waits until `questions` responses have been recorded, and returns them.
    async fn to(&self, questions: usize) -> Vec<(u64, HandlerResult, ThreadId)> {
        loop {
            let more = self.more.notified();
            if self.all.lock().unwrap().len() >= questions {
                return std::mem::take(&mut *self.all.lock().unwrap());
            }
            more.await;
        }
    }
}

/// A handler that stops when it receives the number `last`.
struct StoppingCounter {
    seen: Arc<Mutex<Vec<u32>>>,
    last: u32,
}

impl Actor for StoppingCounter {
    type Context = Context<Self>;
}

impl Handler<Number> for StoppingCounter {
    type Result = u32;
    fn handle(&mut self, Number(n): Number, ctx: &mut Context<Self>) -> u32 {
        self.seen.lock().unwrap().push(n);
        if n == self.last {
            ctx.stop();
        }
        n
    }
}

/// Starts a node whose counting handler runs on a separate thread, and sends 1,000 requests to that handler.
async fn ask_elsewhere(last: u32) -> (MessagingLocal, Arc<ThreadAnswers>, Arc<Mutex<Vec<u32>>>, Arbiter) {
    let (node, answers, arbiter) = (node().await, Arc::<ThreadAnswers>::default(), Arbiter::new());
    let seen = Arc::<Mutex<Vec<u32>>>::default();
    let counter = StoppingCounter { seen: seen.clone(), last };
    let counter = StoppingCounter::start_in_arbiter(&arbiter.handle(), |_| counter);
    node.register(HandlerRegistration::typed::<Number>(1, 0, None, counter.recipient()));
    // Block the handler until its mailbox is full.
    let (begin, gate) = mpsc::channel::<()>();
    arbiter.spawn_fn(move || {
        let _ = gate.recv();
    });
    for n in 0..1000 {
        let answer = Answer::new(answers.clone(), u64::from(n));
        assert_eq!(deliver_from(&node, &peer(), &Number(n), Some(answer)), Receipt::Taken);
    }
    settle().await;
    drop(begin);
    (node, answers, seen, arbiter)
}

/// Waits until all pumps have ended.
async fn pumps_end(node: &NodeLocal) {
    assert!(node.pumps.follow().until(|running| *running == 0).await.is_ok());
}

#[test]
fn pump_moves_to_the_thread_of_its_handler_and_keeps_the_order() {
    simulate(async {
        let (node, answers, seen, arbiter) = ask_elsewhere(u32::MAX).await;
        let all = answers.to(1000).await;
        assert_eq!(*seen.lock().unwrap(), (0..1000).collect::<Vec<_>>());
        assert!(all.iter().all(|(question, answer, _)| *answer == reply(*question as u32)));
        let own = thread::current().id();
        let answered_here = all.iter().filter(|(.., thread)| *thread == own).count();
        assert!(
            answered_here <= 64,
            "the pump should move during the first window, not after {answered_here}"
        );
        // Later messages are pumped on the handler's thread.
        for n in 1000..1100 {
            let answer = Answer::new(answers.clone(), n);
            deliver_from(&node, &peer(), &Number(n as u32), Some(answer));
        }
        assert!(answers.to(100).await.iter().all(|(.., thread)| *thread != own));
        // The handler still receives its queued messages after the node closes.
        tell(&node, &Number(1100));
        node.handlers.close();
        pumps_end(&node.local).await;
        assert_eq!(seen.lock().unwrap().last(), Some(&1100));
        arbiter.stop();
    });
}

#[test]
fn stopped_handler_on_another_thread_fails_each_request_once() {
    simulate(async {
        let (node, answers, seen, arbiter) = ask_elsewhere(500).await;
        let mut all = answers.to(1000).await;
        pumps_end(&node.local).await;
        all.sort_unstable_by_key(|(question, ..)| *question);
        assert!(all.iter().map(|(question, ..)| *question).eq(0..1000));
        let answered = all.iter().filter(|(_, answer, _)| *answer != HandlerResult::HandlerGone).count();
        assert_eq!((answered, seen.lock().unwrap().len()), (501, 501));
        assert_eq!(dropped(&node, "handler_gone"), 499);
        let answer = Answer::new(answers.clone(), 1);
        assert_eq!(deliver_from(&node, &peer(), &Number(1), Some(answer)), Receipt::NoHandler);
        arbiter.stop();
    });
}

/// A test handler that blocks its thread whenever it receives a number below 10. The thread stays blocked
/// until the test releases it.
struct Blocker {
    seen: Arc<Mutex<Vec<u32>>>,
    resume: mpsc::Receiver<()>,
}

impl Actor for Blocker {
    type Context = Context<Self>;
}

impl Handler<Number> for Blocker {
    type Result = u32;
    fn handle(&mut self, Number(n): Number, _: &mut Context<Self>) -> u32 {
        self.seen.lock().unwrap().push(n);
        if n < 10 {
            let _ = self.resume.recv();
        }
        n
    }
}

#[test]
fn request_that_expires_while_the_thread_is_blocked_is_not_handled() {
    simulate(async {
        let (node, answers, arbiter) = (node().await, Arc::<ThreadAnswers>::default(), Arbiter::new());
        let (seen, (begin, resume)) = (Arc::<Mutex<Vec<u32>>>::default(), mpsc::channel());
        let blocker = Blocker { seen: seen.clone(), resume };
        let blocker = Blocker::start_in_arbiter(&arbiter.handle(), |_| blocker);
        node.register(HandlerRegistration::typed::<Number>(1, 0, None, blocker.recipient()));
        let ask = |n: u32, until| {
            let answer = Some(Answer::new(answers.clone(), n.into()));
            let (from, bytes) = (peer(), encoded(&Number(n)));
            let arrived = IncomingMessage {
                answer,
                until,
                ..IncomingMessage::new(&from, Number::KIND, Payload::Own(bytes))
            };
            assert_eq!(node.deliver(arrived), Receipt::Taken);
        };
        let until = Some(Instant::now() + Duration::from_millis(300));
        for (n, until) in [(1, None), (2, None), (11, until), (12, None), (13, until)] {
            ask(n, until);
        }
        settle().await;

        // The first result moves the pump to the blocked thread. The two cancellations then show as progress.
        begin.send(()).unwrap();
        block_until(|| seen.lock().unwrap().len() == 2);
        settle().await;
        block_until(|| progress(&node) == 2);

        begin.send(()).unwrap();
        let answered: Vec<_> = answers.to(3).await.into_iter().map(|(question, ..)| question).collect();
        assert_eq!((&answered, &*seen.lock().unwrap()), (&vec![1, 2, 12], &vec![1, 2, 12]));
        block_until(|| dropped(&node, "expired") == 2);
        arbiter.stop();
    });
}

#[test]
fn handler_shows_progress_while_it_keeps_its_pump_from_running() {
    simulate(async {
        let node = node().await;
        let arbiter = Arbiter::new();
        let seen = Arc::<Mutex<Vec<u32>>>::default();
        let (release, resume) = mpsc::channel();
        let blocker = Blocker { seen: seen.clone(), resume };
        let blocker = Blocker::start_in_arbiter(&arbiter.handle(), |_| blocker);
        node.register(HandlerRegistration::typed::<Number>(1, 0, None, blocker.recipient()));
        for n in 0..10 {
            assert_eq!(tell(&node, &Number(n)), Receipt::Taken);
        }
        settle().await;

        let mut readings = Vec::new();
        for started in 2..10 {
            release.send(()).unwrap();
            block_until(|| seen.lock().unwrap().len() == started);
            settle().await;
            readings.push(progress(&node));
        }
        assert!(readings.is_sorted_by(|earlier, later| earlier < later), "{readings:?}");
        arbiter.stop();
    });
}

fn progress(node: &MessagingLocal) -> u64 {
    let route = node.handlers.table.open_route(HandlerName::of(Number::KIND)).unwrap();
    route.queue.as_ref().unwrap().progress()
}

/// Waits for another thread, without letting the paused clock advance.
#[track_caller]
fn block_until(is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < Duration::from_secs(60), "timed out");
        thread::sleep(Duration::from_millis(1));
    }
}
