//! Tests the actix behaviour that the library relies on, to detect changes in new actix versions.
//!
//! The module [`internals`] lists the three places that rely on something that actix does not document.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use actix::dev::SendError;
use actix::{
    Actor, ActorContext, Arbiter, AsyncContext, Context, Handler, MailboxError, Message, Recipient, System,
    WrapFuture,
};
use futures_util::FutureExt;
use futures_util::future::join_all;
use memberlist_tests::{ms, paused, secs};
use tokio::time::{sleep, timeout};

#[derive(Message)]
#[rtype(result = "u32")]
struct Number(u32);

/// Records each number, then sleeps for `pause`. Stops on 1,000 and panics on 1,001.
#[derive(Default)]
struct Target {
    received: Rc<RefCell<Vec<u32>>>,
    pause: Duration,
}

impl Actor for Target {
    type Context = Context<Self>;
}

impl Handler<Number> for Target {
    type Result = u32;
    fn handle(&mut self, Number(n): Number, ctx: &mut Context<Self>) -> u32 {
        self.received.borrow_mut().push(n);
        match n {
            1000 => ctx.stop(),
            1001 => panic!("injected panic"),
            _ if !self.pause.is_zero() => ctx.wait(sleep(self.pause).into_actor(self)),
            _ => {}
        }
        n
    }
}

fn recorder(pause: Duration) -> (Rc<RefCell<Vec<u32>>>, Recipient<Number>) {
    let recorder = Target { pause, ..Target::default() };
    (recorder.received.clone(), recorder.start().recipient())
}

async fn settle() {
    sleep(ms(1)).await;
}

#[test]
fn do_send_ignores_mailbox_capacity() {
    paused(async {
        let (received, to) = recorder(Duration::ZERO);
        (0..5000).for_each(|_| to.do_send(Number(1)));
        settle().await;
        assert_eq!(received.borrow().len(), 5000);
    });
}

#[test]
fn try_send_fails_when_the_mailbox_holds_sixteen_messages() {
    paused(async {
        let (received, to) = recorder(Duration::ZERO);
        let taken = |n| matches!(to.try_send(Number(n)), Ok(()));
        assert_eq!((0..500).filter(|n| taken(*n)).count(), 16);
        assert!(matches!(to.try_send(Number(1)), Err(SendError::Full(_))));
        settle().await;
        assert_eq!(received.borrow().len(), 16);
    });
}

#[test]
fn request_enters_a_full_mailbox_on_first_poll() {
    paused(async {
        let (received, to) = recorder(Duration::ZERO);
        let mut polled = Vec::new();
        for n in 0..64 {
            let mut request = to.send(Number(n)).boxed_local();
            assert!((&mut request).now_or_never().is_none());
            polled.push(request);
        }
        let unpolled: Vec<_> = (64..70).map(|n| to.send(Number(n))).collect();
        settle().await;
        assert_eq!(
            *received.borrow(),
            (0..64).collect::<Vec<_>>(),
            "requests arrive in order regardless of the capacity"
        );
        // A request is not woken when the mailbox has capacity again, so an unpolled request is never
        // delivered.
        assert_eq!(join_all(unpolled).await.len(), 6);
        assert_eq!(received.borrow().len(), 70);
    });
}

#[test]
fn request_that_is_dropped_before_it_is_handled_is_not_handled() {
    paused(async {
        let (received, to) = recorder(secs(1));
        let mut kept = Vec::new();
        for n in 0..5 {
            let mut request = to.send(Number(n)).boxed_local();
            assert!((&mut request).now_or_never().is_none());
            if n % 2 == 0 {
                kept.push(request);
            }
        }
        assert_eq!(join_all(kept).await, [Ok(0), Ok(2), Ok(4)]);
        assert_eq!(*received.borrow(), [0, 2, 4]);
    });
}

#[test]
fn actor_that_stops_or_panics_is_disconnected_and_closes_its_requests() {
    paused(async {
        for end in [1000, 1001] {
            let (_, to) = recorder(secs(1));
            assert!(to.connected());
            let results = join_all([1, end, 2].map(|n| to.send(Number(n)))).await;
            assert_eq!((results[0], results[2]), (Ok(1), Err(MailboxError::Closed)));
            settle().await;
            assert!(!to.connected());
            assert_eq!(to.send(Number(3)).await, Err(MailboxError::Closed));
        }
    });
}

#[test]
fn recipient_keeps_its_actor_alive() {
    paused(async {
        let (received, to) = recorder(Duration::ZERO);
        sleep(secs(1)).await;
        assert_eq!((to.send(Number(1)).await, Rc::strong_count(&received)), (Ok(1), 2));
        drop(to);
        settle().await;
        assert_eq!(Rc::strong_count(&received), 1, "the actor stops when its last address is dropped");
    });
}

mod internals {
    use std::any::type_name;

    use actix::dev::MessageResponse;
    use actix::{SpawnHandle, fut};
    use tokio::sync::oneshot;

    use super::*;

    /// `services/src/keyed/activation/own_futures.rs` counts an actor's futures by their numbers.
    #[test]
    fn context_numbers_its_timers_streams_and_futures_consecutively() {
        paused(async {
            let mut ctx = Context::<Target>::new();
            let mut expected = SpawnHandle::default();
            let handles = [
                ctx.spawn(fut::ready(())),
                ctx.run_later(secs(1), |_, _| {}),
                ctx.run_interval(secs(1), |_, _| {}),
                ctx.notify_later(Number(1), secs(1)),
                ctx.add_stream(futures_util::stream::empty::<()>()),
            ];

            for handle in handles {
                expected = expected.next();
                assert_eq!(handle, expected);
            }
        });
    }

    impl actix::StreamHandler<()> for Target {
        fn handle(&mut self, (): (), _: &mut Context<Self>) {}
    }

    /// `services/src/keyed/activation/immediate.rs` recognizes these responses by the names of their types, and skips
    /// their `MessageResponse` implementations.
    #[test]
    fn results_options_and_vectors_are_sent_unchanged_and_immediately() {
        assert_is_plain(Ok::<u8, u8>(1), "core::result::Result<");
        assert_is_plain(Some(1_u8), "core::option::Option<");
        assert_is_plain(vec![1_u8], "alloc::vec::Vec<");
    }

    struct Returning<T>(T);

    impl<T: 'static> Message for Returning<T> {
        type Result = T;
    }

    fn assert_is_plain<T>(response: T, name_prefix: &str)
    where
        T: MessageResponse<Target, Returning<T>> + Clone + PartialEq + std::fmt::Debug + 'static,
    {
        assert!(type_name::<T>().starts_with(name_prefix), "{}", type_name::<T>());

        let (reply, mut result) = oneshot::channel();
        response.clone().handle(&mut Context::new(), Some(reply));
        assert_eq!(result.try_recv(), Ok(response));
    }

    /// `actors/src/cluster/shutdown/system_stop.rs` recognizes the server by the name of its type.
    #[cfg(feature = "full")]
    #[test]
    fn server_of_actix_web_is_a_type_of_actix_server() {
        let name = type_name::<actix_web::dev::Server>();
        assert!(name.starts_with("actix_server::"), "{name}");
    }
}

mod real_time {
    use super::*;

    #[test]
    fn actor_needs_an_arbiter_to_start_from_another_thread() {
        System::new().block_on(async {
            let arbiter = Arbiter::new();
            let handle = arbiter.handle();
            let elsewhere = std::thread::spawn(move || {
                let bare = std::panic::catch_unwind(|| Target::default().start());
                (bare.is_err(), Target::start_in_arbiter(&handle, |_| Target::default()))
            });
            let (bare, lone) = elsewhere.join().expect("the thread catches the panic");
            assert!(bare);
            assert_eq!(timeout(secs(60), lone.send(Number(4))).await, Ok(Ok(4)));
            arbiter.stop();
            arbiter.join().expect("the arbiter stops");
        });
    }
}
