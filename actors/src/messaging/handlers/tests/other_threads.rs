//! Tests for handlers that run on a thread other than the node's.

use std::sync::mpsc;
use std::thread::{self, ThreadId};

use tokio::sync::Notify;

use super::*;

/// Records each response with the thread that sent it.
#[derive(Default)]
struct ThreadResponses {
    responses: Mutex<Vec<RecordedResponse>>,
    recorded: Notify,
}

struct RecordedResponse {
    request_number: u64,
    result: HandlerResult,
    thread: ThreadId,
}

impl ResponseSink for ThreadResponses {
    fn respond(&self, request_number: u64, result: HandlerResult, _: Option<Instant>) -> Option<u64> {
        let thread = thread::current().id();
        self.responses.lock().unwrap().push(RecordedResponse { request_number, result, thread });
        self.recorded.notify_one();
        None
    }
}

impl ThreadResponses {
    /// Waits until `count` responses have been recorded, and returns them.
    async fn wait_for(&self, count: usize) -> Vec<RecordedResponse> {
        loop {
            let recorded = self.recorded.notified();
            if self.responses.lock().unwrap().len() >= count {
                return std::mem::take(&mut *self.responses.lock().unwrap());
            }
            recorded.await;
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
    fn handle(&mut self, Number(number): Number, ctx: &mut Context<Self>) -> u32 {
        self.seen.lock().unwrap().push(number);
        if number == self.last {
            ctx.stop();
        }
        number
    }
}

/// A node whose [`StoppingCounter`] runs on a separate arbiter.
struct Fixture {
    node: MessagingLocal,
    responses: Arc<ThreadResponses>,
    seen: Arc<Mutex<Vec<u32>>>,
    arbiter: Arbiter,
}

/// Starts a node whose counting handler runs on a separate thread, and sends 1,000 requests to that handler.
async fn ask_elsewhere(last: u32) -> Fixture {
    let node = node().await;
    let arbiter = Arbiter::new();
    let seen = Arc::<Mutex<Vec<u32>>>::default();
    let counter = StoppingCounter { seen: seen.clone(), last };
    let counter = StoppingCounter::start_in_arbiter(&arbiter.handle(), |_| counter);
    node.register(HandlerRegistration::typed::<Number>(1, 0, None, counter.recipient()));

    // Block the handler until its mailbox is full.
    let (release, released) = mpsc::channel::<()>();
    arbiter.spawn_fn(move || {
        let _ = released.recv();
    });
    let responses = Arc::<ThreadResponses>::default();
    for number in 0..1000 {
        ask_until(&node, number, responses.clone(), None);
    }
    settle().await;
    drop(release);

    Fixture { node, responses, seen, arbiter }
}

/// Waits until all pumps have ended.
async fn pumps_end(node: &NodeLocal) {
    assert!(node.pumps.follow().until(|running| *running == 0).await.is_ok());
}

#[test]
fn pump_moves_to_the_thread_of_its_handler_and_keeps_the_order() {
    simulate(async {
        let Fixture { node, responses, seen, arbiter } = ask_elsewhere(u32::MAX).await;
        let all = responses.wait_for(1000).await;
        assert_eq!(*seen.lock().unwrap(), (0..1000).collect::<Vec<_>>());
        assert!(all.iter().all(|response| response.result == responder(response.request_number as u32)));

        // Later messages are pumped on the handler's thread.
        let node_thread = thread::current().id();
        for n in 1000..1100 {
            let responder = PeerResponder::new(responses.clone(), n);
            deliver_from(&node, &peer(), &Number(n as u32), Some(responder));
        }
        assert!(responses.wait_for(100).await.iter().all(|response| response.thread != node_thread));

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
        let Fixture { node, responses, seen, arbiter } = ask_elsewhere(500).await;
        let mut all = responses.wait_for(1000).await;
        pumps_end(&node.local).await;

        all.sort_unstable_by_key(|response| response.request_number);
        assert!(all.iter().map(|response| response.request_number).eq(0..1000));
        let answered = all.iter().filter(|response| response.result != HandlerResult::HandlerGone).count();
        assert_eq!((answered, seen.lock().unwrap().len()), (501, 501));
        assert_eq!(dropped(&node, "handler_gone"), 499);
        let responder = PeerResponder::new(responses.clone(), 1);
        assert_eq!(deliver_from(&node, &peer(), &Number(1), Some(responder)), Receipt::NoHandler);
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
    fn handle(&mut self, Number(number): Number, _: &mut Context<Self>) -> u32 {
        self.seen.lock().unwrap().push(number);
        if number < 10 {
            let _ = self.resume.recv();
        }
        number
    }
}

#[test]
fn request_that_expires_while_the_thread_is_blocked_is_not_handled() {
    simulate(async {
        let node = node().await;
        let responses = Arc::<ThreadResponses>::default();
        let arbiter = Arbiter::new();
        let seen = Arc::<Mutex<Vec<u32>>>::default();
        let (release, resume) = mpsc::channel();
        let blocker = Blocker { seen: seen.clone(), resume };
        let blocker = Blocker::start_in_arbiter(&arbiter.handle(), |_| blocker);
        node.register(HandlerRegistration::typed::<Number>(1, 0, None, blocker.recipient()));

        let deadline = Some(Instant::now() + Duration::from_millis(300));
        for (n, deadline) in [(1, None), (2, None), (11, deadline), (12, None), (13, deadline)] {
            ask_until(&node, n, responses.clone(), deadline);
        }
        settle().await;

        // The first result moves the pump to the blocked thread. The two cancellations then show as progress.
        release.send(()).unwrap();
        block_until(|| seen.lock().unwrap().len() == 2);
        settle().await;
        block_until(|| progress(&node) == 2);

        release.send(()).unwrap();
        let responses = responses.wait_for(3).await;
        let answered: Vec<_> = responses.iter().map(|response| response.request_number).collect();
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

struct Pool;

impl Actor for Pool {
    type Context = actix::SyncContext<Self>;
}

impl Handler<Wait> for Pool {
    type Result = ();
    fn handle(&mut self, _: Wait, _: &mut Self::Context) {
        drop(POOL_GATE.lock());
    }
}

/// A [`Pool`] finishes nothing while this is locked.
static POOL_GATE: Mutex<()> = Mutex::new(());

#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "()")]
struct Wait;

impl PeerMessage for Wait {
    const KIND: &'static str = "wait/1";
}

#[test]
fn sync_arbiter_gets_64_messages_at_a_time_after_its_first_result() {
    simulate(async {
        let node = node().await;
        let responses = Arc::<ThreadResponses>::default();
        let pool = actix::SyncArbiter::start(1, || Pool);
        node.register(HandlerRegistration::typed::<Wait>(1, 0, None, pool.recipient()));
        let route = node.handlers.table.open_route(HandlerName::of(Wait::KIND)).unwrap();

        for queued in [0, 200 - 64] {
            let gate = POOL_GATE.lock();
            for number in 0..200 {
                deliver_from(&node, &peer(), &Wait, Some(PeerResponder::new(responses.clone(), number)));
            }
            settle().await;
            assert_eq!(route.queue.as_ref().unwrap().len(), queued);

            drop(gate);
            responses.wait_for(200).await;
        }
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
