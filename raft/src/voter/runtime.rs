//! A tokio runtime for openraft that spawns all tasks on the `LocalSet` of the voter's actor. The tasks
//! therefore run, pause and stop together with the actor.
//!
//! openraft's `single-threaded` feature is not used for this, because it would affect every other user of
//! openraft in the application.

use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;

use super::panics;
use super::random::Random;

/// A wrapper around openraft's tokio runtime that spawns tasks on the current `LocalSet`.
#[derive(Debug)]
pub struct LocalRuntime(TokioRuntime);

impl AsyncRuntime for LocalRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Xoshiro256PlusPlus;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    #[expect(clippy::disallowed_methods, reason = "the task reports its panic to its session")]
    fn spawn<T: Future<Output: OptionalSend> + OptionalSend + 'static>(
        task: T,
    ) -> Self::JoinHandle<T::Output> {
        tokio::task::spawn_local(Random::current().scope(panics::reporting(task)))
    }

    fn sleep(time: Duration) -> Self::Sleep {
        TokioRuntime::sleep(time)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(time: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(time, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        end: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(end, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        Xoshiro256PlusPlus::seed_from_u64(Random::current().number())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(tokio::task::LocalSet::new().run_until(future))
    }
}
