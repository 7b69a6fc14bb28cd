//! The process of a node, which a test can stop: then none of the node's tasks runs. Without the
//! `testing` feature it does nothing.

#[cfg(not(feature = "testing"))]
#[derive(Clone)]
pub(crate) struct Process(());

#[cfg(not(feature = "testing"))]
impl Process {
    pub(crate) fn start<F>(node: F) -> F {
        node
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
    use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
    use std::task::{Context, Poll, Waker};

    thread_local! {
        /// The process of the node that is being started on this thread.
        static STARTING: RefCell<Option<Process>> = const { RefCell::new(None) };
    }

    /// The process of a node. Clones are the same one.
    #[derive(Clone, Default)]
    pub(crate) struct Process(Arc<Shared>);

    #[derive(Default)]
    struct Shared {
        stopped: AtomicBool,
        /// The tasks that were woken while it was stopped.
        woken: Mutex<Vec<Waker>>,
    }

    impl Process {
        /// Gives the node that a future starts a process of its own.
        pub(crate) fn start<F: Future>(node: F) -> impl Future<Output = F::Output> {
            let (mut process, mut node) = (Some(Self::default()), Box::pin(node));
            poll_fn(move |cx| {
                STARTING.with_borrow_mut(|starting| swap(starting, &mut process));
                let polled = node.as_mut().poll(cx);
                STARTING.with_borrow_mut(|starting| swap(starting, &mut process));
                polled
            })
        }

        /// The process of the node that is being started. Whatever else asks gets a new one.
        pub(crate) fn current() -> Self {
            STARTING.with_borrow(Clone::clone).unwrap_or_default()
        }

        /// A task of this process, which stands still while that is stopped.
        pub(crate) fn run(&self, task: impl Future<Output = ()> + 'static) -> Task {
            Task { process: self.clone(), task: Box::pin(task) }
        }

        /// Stops all tasks, each before it is polled the next time.
        pub(crate) fn stop(&self) {
            self.0.stopped.store(true, Relaxed);
        }

        /// Lets the tasks go on. Returns those that have something to do, such as a late timer.
        pub(crate) fn go_on(&self) -> Vec<Waker> {
            let mut woken = self.woken();
            self.0.stopped.store(false, Relaxed);
            woken.drain(..).collect()
        }

        fn woken(&self) -> MutexGuard<'_, Vec<Waker>> {
            self.0.woken.lock().unwrap_or_else(PoisonError::into_inner)
        }

        /// Whether a task has to wait until the process goes on.
        fn holds(&self, task: &Waker) -> bool {
            if !self.0.stopped.load(Relaxed) {
                return false;
            }
            // It may have gone on meanwhile, from another thread.
            let mut woken = self.woken();
            let stopped = self.0.stopped.load(Relaxed);
            if stopped {
                woken.push(task.clone());
            }
            stopped
        }
    }

    /// A task of a process.
    pub(crate) struct Task {
        process: Process,
        task: Pin<Box<dyn Future<Output = ()>>>,
    }

    impl Future for Task {
        type Output = ();

        fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
            if self.process.holds(cx.waker()) { Poll::Pending } else { self.task.as_mut().poll(cx) }
        }
    }
}
