//! Tests for handler functions, which get their messages in batches.

use std::future::pending;
use std::task::Waker;

use actix::Recipient;

use super::*;
use crate::messaging::function::handler_fn;
use crate::messaging::handlers::places::SharedPlaces;
use crate::messaging::handlers::request_policy::MAX_BATCH_SIZE;
use crate::messaging::handlers::target::Target;
use crate::messaging::handlers::window::RequestWindow;
use crate::public_types::handler_span::HandlerSpan;

type Seen = Arc<Mutex<Vec<u32>>>;

/// Returns a function that records each number, and returns it after `pause`.
fn recorder(pause: Duration) -> (Recipient<Number>, Seen) {
    let seen = Seen::default();
    let recorded = seen.clone();
    let function = handler_fn(async move |Number(number)| {
        recorded.lock().unwrap().push(number);
        if !pause.is_zero() {
            sleep(pause).await;
        }
        number
    });
    (function, seen)
}

fn serve(node: &MessagingLocal, function: &Recipient<Number>) {
    node.register(HandlerRegistration::typed(1, 0, None, function.clone()));
}

/// Delivers a `Number` after `adjust` has changed its metadata, and asserts that it is accepted.
fn deliver(node: &MessagingLocal, number: u32, adjust: impl FnOnce(&mut IncomingMessage<'_>)) {
    let from = peer();
    let mut message = IncomingMessage::new(&from, Number::KIND, Payload::Owned(encoded(&Number(number))));
    adjust(&mut message);
    assert_eq!(node.deliver(message), Receipt::Taken);
}

#[test]
fn full_window_takes_one_place_in_the_mailbox_of_a_function() {
    simulate(async {
        let node = node().await;
        let (function, _) = recorder(Duration::from_secs(1));
        serve(&node, &function);
        function.do_send(Number(0));
        for number in 0..MAX_BATCH_SIZE as u32 {
            tell(&node, &Number(number));
        }
        settle().await;

        let accepted = (0..100).take_while(|_| function.try_send(Number(0)).is_ok()).count();
        assert_eq!(accepted, crate::messaging::channel::CAPACITY - 1);
    });
}

#[test]
fn function_keeps_the_order_of_local_messages_and_of_two_registrations() {
    simulate(async {
        let node = node().await;
        let (function, seen) = recorder(Duration::from_millis(10));
        serve(&node, &function);
        node.register(HandlerRegistration::typed(2, 7, None, function.clone()));

        for number in 0..5 {
            function.do_send(Number(number));
        }
        for number in 5..60 {
            deliver(&node, number, |message| message.name.number = if number % 3 == 0 { 7 } else { 0 });
        }
        settle().await;
        function.do_send(Number(60));

        sleep(Duration::from_secs(1)).await;
        assert_eq!(*seen.lock().unwrap(), Vec::from_iter(0..=60));
    });
}

#[test]
fn late_result_does_not_answer_the_next_request_in_its_place() {
    simulate(async {
        let node = node().await;
        let responses = Arc::<RecordedResponses>::default();
        let (function, _) = recorder(Duration::from_secs(10));
        serve(&node, &function);

        deliver(&node, 1, |message| {
            message.responder = Some(PeerResponder::new(responses.clone(), 1));
            message.deadline = Some(after(Duration::from_secs(2)));
        });
        sleep(Duration::from_secs(5)).await;
        assert_eq!(dropped(&node, "expired"), 1);

        ask(&node, &Number(2), &responses, 2);
        sleep(Duration::from_secs(20)).await;
        assert_eq!(responses.take(), [(2, responder(2u32))]);
    });
}

#[test]
fn panic_of_a_function_spares_the_rest_of_its_batch() {
    simulate(async {
        let node = node().await;
        let responses = Arc::<RecordedResponses>::default();
        serve(&node, &handler_fn(async |Number(number)| 6 / number));

        for number in [1, 0, 2] {
            ask(&node, &Number(number), &responses, number.into());
        }
        settle().await;

        assert_eq!(
            responses.take(),
            [(1, responder(6u32)), (0, HandlerResult::HandlerGone), (2, responder(3u32))]
        );
        assert_eq!(dropped(&node, "handler_gone"), 1);
    });
}

#[test]
fn function_whose_runtime_stops_fails_each_request_once() {
    simulate(async {
        let node = node().await;
        let responses = Arc::<RecordedResponses>::default();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let entered = runtime.enter();
        let function = handler_fn(async |Number(_)| pending().await);
        drop(entered);

        serve(&node, &function);
        for number in 0..100 {
            ask(&node, &Number(number), &responses, number.into());
        }
        settle().await;
        assert_eq!(responses.take(), []);

        runtime.shutdown_background();
        settle().await;
        let mut all = responses.take();
        all.sort_unstable_by_key(|(request, _)| *request);
        assert_eq!(all, Vec::from_iter((0..100).map(|request| (request, HandlerResult::HandlerGone))));
        assert_eq!(dropped(&node, "handler_gone"), 100);
        assert!(matches!(Target::of(function), Target::Requests(_)), "the function is still listed");
    });
}

/// Returns a window that has sent `messages` to `function` in one batch.
fn window_with<M: PeerMessage>(
    node: &MessagingLocal,
    function: &Recipient<M>,
    messages: impl IntoIterator<Item = M>,
) -> RequestWindow<M> {
    let target = Target::of(function.clone());
    let places = Arc::new(SharedPlaces::new(Waker::noop().clone()));
    let mut window = RequestWindow::new(places.clone());
    let from = peer();
    for msg in messages {
        let mut arrival = IncomingMessage::new(&from, M::KIND, Payload::Borrowed(b""));
        let context = arrival.take_context(&node.core, HandlerSpan::NONE, None);
        window.push(&mut places.lock(), &target, msg, None, context);
    }
    window.flush(&target);
    window
}

#[test]
fn function_skips_the_calls_of_a_dropped_window() {
    simulate(async {
        let node = node().await;
        let (function, seen) = recorder(Duration::from_secs(1));
        let window = window_with(&node, &function, (0..3).map(Number));
        settle().await;

        drop(window);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(*seen.lock().unwrap(), [0]);
    });
}

/// A message whose result panics when it is dropped.
#[derive(Message, Serialize, Deserialize)]
#[rtype(result = "Option<Explosive>")]
struct WantsExplosive(bool);

impl PeerMessage for WantsExplosive {
    const KIND: &'static str = "explosive/1";
}

#[derive(Serialize, Deserialize)]
struct Explosive;

impl Drop for Explosive {
    fn drop(&mut self) {
        panic!("dropped");
    }
}

#[test]
fn function_survives_a_panic_in_the_result_for_a_dropped_window() {
    simulate(async {
        let node = node().await;
        let function = handler_fn(async |WantsExplosive(is_wanted)| {
            sleep(Duration::from_secs(1)).await;
            if is_wanted { Some(Explosive) } else { None }
        });
        let window = window_with(&node, &function, [WantsExplosive(true)]);
        settle().await;

        drop(window);
        assert!(function.send(WantsExplosive(false)).await.is_ok());
    });
}

#[test]
fn function_ends_with_its_last_recipient() {
    simulate(async {
        let node = node().await;
        let (function, seen) = recorder(Duration::ZERO);
        serve(&node, &function);
        drop(function);
        tell(&node, &Number(1));

        node.handlers.close();
        settle().await;
        assert_eq!(Arc::into_inner(seen).expect("the function is dropped").into_inner().unwrap(), [1]);
    });
}
