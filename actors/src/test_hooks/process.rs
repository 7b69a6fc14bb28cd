//! Simulates a node's process, which a test can suspend so that none of the node's tasks run. Without the
//! `testing` feature, it does nothing.
//!
//! `Process::start` wraps a node's startup. During that startup, the node and the in-memory network both obtain the
//! process from `Process::current`. The node wraps its tasks with `Process::run`, and the network suspends and
//! resumes them.

#[cfg(not(feature = "testing"))]
#[derive(Clone)]
pub(crate) struct Process(());

#[cfg(not(feature = "testing"))]
impl Process {
    pub(crate) fn start<F>(startup: F) -> F {
        startup
    }

    pub(crate) fn current() -> Self {
        Self(())
    }

    pub(crate) fn run<F>(&self, task: F) -> F {
        task
    }
}

#[cfg(feature = "testing")]
pub(crate) use testing::Process;

#[cfg(feature = "testing")]
mod testing {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::mem::swap;
    use std::pin::Pin;
    use std::sync::atomic::AtomicBool;
    use std::sync::atomic::Ordering::Relaxed;
    use std::sync::{Arc, Mutex, MutexGuard};
    use std::task::{Context, Poll, Waker};

    use memberlist_protocol::internal::lock;

    thread_local! {
        /// The simulated process of the node that is being started on this thread.
        static STARTING: RefCell<Option<Process>> = const { RefCell::new(None) };
    }

    /// The simulated process of a node. Clones refer to the same process.
    #[derive(Clone, Default)]
    pub(crate) struct Process(Arc<ProcessState>);

    #[derive(Default)]
    struct ProcessState {
        is_stopped: AtomicBool,
        /// The tasks that were woken while the process was suspended.
        deferred_tasks: Mutex<Vec<Waker>>,
    }

    impl Process {
        /// Runs a node's startup future in a new simulated process.
        pub(crate) fn start<F: Future>(startup: F) -> impl Future<Output = F::Output> {
            let mut process = Some(Self::default());
            let mut startup = Box::pin(startup);
            poll_fn(move |cx| {
                // Other tasks run between two polls, so the process is swapped in only for the duration of a poll.
                STARTING.with_borrow_mut(|starting| swap(starting, &mut process));
                let polled = startup.as_mut().poll(cx);
                STARTING.with_borrow_mut(|starting| swap(starting, &mut process));
                polled
            })
        }

        /// Returns the simulated process of the node that is being started on this thread. If no node is
        /// being started, returns a new simulated process.
        pub(crate) fn current() -> Self {
            STARTING.with_borrow(Clone::clone).unwrap_or_default()
        }

        /// Wraps a task so that it is not polled while this process is suspended.
        pub(crate) fn run(&self, task: impl Future<Output = ()> + 'static) -> Task {
            Task { process: self.clone(), task: Box::pin(task) }
        }

        /// Suspends all tasks from their next poll onwards.
        pub(crate) fn stop(&self) {
            self.0.is_stopped.store(true, Relaxed);
        }

        /// Resumes the process. Returns the wakers of the tasks that were woken in the meantime, for example
        /// by a timer.
        pub(crate) fn resume(&self) -> Vec<Waker> {
            let mut deferred_tasks = self.deferred_tasks();
            self.0.is_stopped.store(false, Relaxed);
            deferred_tasks.drain(..).collect()
        }

        fn deferred_tasks(&self) -> MutexGuard<'_, Vec<Waker>> {
            lock(&self.0.deferred_tasks)
        }

        /// Returns true if the simulated process is suspended. In that case, also stores the task's waker, so
        /// that the task can be woken when the process resumes.
        fn defer_if_stopped(&self, waker: &Waker) -> bool {
            if !self.0.is_stopped.load(Relaxed) {
                return false;
            }

            // Check again under the lock, because another thread may have resumed the process.
            let mut deferred_tasks = self.deferred_tasks();
            let is_stopped = self.0.is_stopped.load(Relaxed);
            if is_stopped {
                deferred_tasks.push(waker.clone());
            }
            is_stopped
        }
    }

    /// A task that belongs to a simulated process and is not polled while that process is suspended.
    pub(crate) struct Task {
        process: Process,
        task: Pin<Box<dyn Future<Output = ()>>>,
    }

    impl Future for Task {
        type Output = ();

        fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
            if self.process.defer_if_stopped(cx.waker()) {
                Poll::Pending
            } else {
                self.task.as_mut().poll(cx)
            }
        }
    }
}
