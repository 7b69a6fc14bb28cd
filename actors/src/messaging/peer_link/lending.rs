//! Lends a busy connection to the application thread that uses it.
//!
//! On the node's thread, a connection costs a thread switch for each batch of messages in each direction, and
//! these switches take longer than all other work. So if one arbiter sends or handles nearly all messages, a
//! task on that arbiter polls the connection instead.
//!
//! ```text
//!            a thread is the main user                  its task starts
//!   Home ───────────────────────────────► Offered ─────────────────────────► Lent
//!    ▲                                                                         │
//!    └──── no message for a check interval, an error, or a missing handler ────┘
//! ```
//!
//! The node's task keeps polling the connection until the arbiter has accepted the offer. Afterwards it only
//! checks that the arbiter keeps using the connection. An arbiter that is idle, blocked or stopped fails that
//! check, so it delays the connection by at most two check intervals. The arbiter also returns the connection
//! if a topic's subscribers fall behind.

use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::task::{Context, Poll, Waker, ready};
use std::thread::ThreadId;
use std::time::Duration;

use memberlist_protocol::internal::lock;
use tokio::time::{Instant, Sleep, sleep};

use super::LinkNode;
use super::connection::{Connection, Interruption, LinkEnd};
use crate::context::streams::{FramedStream, StreamError};
use crate::metrics::up;
use crate::network::channel::Channel;
use crate::runtime::main_user::MainUser;
use crate::runtime::{Core, thread};
use crate::supervisor::catch;

/// The interval at which the node checks that the borrowing thread still uses the connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The result of polling a connection, or the message of a panic.
type Polled = Result<Result<Interruption, StreamError>, String>;

/// The thread that polls a connection.
enum Place {
    Home,
    /// The node's thread polls the connection, and a task has been sent to this thread to take over.
    Offered(ThreadId),
    Lent {
        /// Whether the borrower has sent or handled a message since the last check.
        is_used: bool,
        borrower: Waker,
    },
    /// The borrower has stopped polling, and the node's task must handle this result.
    Returned(Polled),
}

/// The state that the node's task shares with the borrowing task.
struct Loan<E> {
    /// `None` after the node's task has ended.
    connection: Option<Connection<E>>,
    place: Place,
    /// Identifies the latest offer, so that the tasks of earlier offers end.
    offer: u64,
}

impl<E> Loan<E> {
    /// Moves the connection to the node's thread, and returns where it was.
    fn recall(&mut self) -> Place {
        self.offer += 1;
        let place = std::mem::replace(&mut self.place, Place::Home);
        if let Place::Lent { borrower, .. } = &place {
            borrower.wake_by_ref();
        }
        place
    }
}

/// Runs the main connection of a link until it fails or closes. `long` and `max` are the frame limits of
/// [`Connection::new`]. `on_node` is called on the node's thread whenever [`LinkEnd::needs_node`] is true.
pub(super) async fn run<E: LinkEnd + Send + 'static>(
    node: &LinkNode,
    stream: &mut FramedStream<'_>,
    end: E,
    (long, max): (usize, usize),
    on_node: impl Fn(&mut E),
) -> Result<(), StreamError> {
    let channel = std::mem::replace(stream.channel(), Channel::new(Box::new(tokio::io::empty())));
    let connection = Some(Connection::new(channel, end, long, max));
    let loan = Arc::new(Mutex::new(Loan { connection, place: Place::Home, offer: 0 }));
    let mut lender = Lender { node, loan, check: None, stream: stream.channel() };
    poll_fn(|cx| lender.poll(cx, &on_node)).await
}

/// The node's side of a loan.
struct Lender<'a, E> {
    node: &'a LinkNode,
    loan: Arc<Mutex<Loan<E>>>,
    /// The timer for the next check, while the connection is lent.
    check: Option<Pin<Box<Sleep>>>,
    /// The place to which the channel is returned in the end.
    stream: &'a mut Channel,
}

impl<E: LinkEnd + Send + 'static> Lender<'_, E> {
    fn poll(&mut self, cx: &mut Context<'_>, on_node: &impl Fn(&mut E)) -> Poll<Result<(), StreamError>> {
        let Self { node, loan: shared, check, .. } = self;
        let mut loan = ready!(poll_return(shared, check, cx));
        let mut returned = None;
        if matches!(loan.place, Place::Lent { .. } | Place::Returned(_))
            && let Place::Returned(polled) = loan.recall()
        {
            // The supervisor reports the panic as if it had happened in this task.
            returned = Some(polled.unwrap_or_else(|panic| resume_unwind(Box::new(panic))));
        }
        let Loan { connection: Some(connection), place, offer } = &mut *loan else {
            return Poll::Ready(Ok(()));
        };
        if check.take().is_some() {
            connection.end.main_user(MainUser::reset);
        }
        match returned.map_or_else(|| connection.poll(&node.core.counters, cx), Poll::Ready)? {
            Poll::Ready(Interruption::Closed) => return Poll::Ready(Ok(())),
            Poll::Ready(Interruption::NeedsNode) => {
                on_node(&mut connection.end);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Pending => {}
        }
        let is_new = |thread: &ThreadId| {
            *thread != thread::id() && !matches!(place, Place::Offered(offered) if offered == thread)
        };
        let user =
            connection.end.main_user(|user| user.take_active().filter(is_new).and_then(|_| user.arbiter()));
        if let Some((thread, arbiter)) = user.filter(|_| node.local.endpoint.has_movable_streams()) {
            (*place, *offer) = (Place::Offered(thread), *offer + 1);
            let (core, lender) = (node.core.clone(), cx.waker().clone());
            let borrower = Borrower { core, loan: shared.clone(), offer: *offer, lender };
            drop(loan);
            arbiter.spawn(poll_fn(move |cx| borrower.poll(cx)));
        }
        Poll::Pending
    }
}

impl<E> Drop for Lender<'_, E> {
    fn drop(&mut self) {
        let mut loan = lock(&self.loan);
        loan.recall();
        if let Some(connection) = loan.connection.take() {
            *self.stream = connection.channel;
        }
    }
}

/// Returns the locked loan if the node's thread must poll the connection. Otherwise schedules the next check.
fn poll_return<'a, E>(
    loan: &'a Mutex<Loan<E>>,
    check: &mut Option<Pin<Box<Sleep>>>,
    cx: &mut Context<'_>,
) -> Poll<MutexGuard<'a, Loan<E>>> {
    let is_due = check.as_ref().is_some_and(|check| check.is_elapsed());
    // Waiting for the lock at every check would stall the node's thread for as long as the borrower is busy.
    let locked = match loan.try_lock() {
        Ok(loan) => Some(loan),
        Err(TryLockError::Poisoned(loan)) => Some(loan.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    };
    if let Some(mut loan) = locked {
        let stays = match &mut loan.place {
            Place::Lent { is_used, .. } => !is_due || std::mem::take(is_used),
            Place::Home | Place::Offered(_) | Place::Returned(_) => false,
        };
        if !stays {
            return Poll::Ready(loan);
        }
    }
    let check = check.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
    if is_due {
        check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
    }
    if check.as_mut().poll(cx).is_ready() {
        cx.waker().wake_by_ref();
    }
    Poll::Pending
}

/// The task that polls a connection on an application thread.
struct Borrower<E> {
    core: Arc<Core>,
    loan: Arc<Mutex<Loan<E>>>,
    offer: u64,
    lender: Waker,
}

impl<E: LinkEnd> Borrower<E> {
    fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut loan = lock(&self.loan);
        let Loan { connection: Some(connection), place, offer } = &mut *loan else { return Poll::Ready(()) };
        if *offer != self.offer {
            return Poll::Ready(());
        }
        let polled = match catch(|| connection.poll(&self.core.counters, cx)) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(result)) => Poll::Ready(Ok(result)),
            Err(panic) => Poll::Ready(Err(panic)),
        };
        let has_backlog = connection.end.main_user(|user| user.has_backlog());
        let has_ended = polled.is_ready() || has_backlog;
        match (polled, &mut *place) {
            (Poll::Pending, _) if has_backlog => (*place, *offer) = (Place::Home, *offer + 1),
            (Poll::Pending, Place::Lent { is_used, .. }) => {
                *is_used = *is_used || connection.end.main_user(MainUser::take_active) == Some(thread::id());
                return Poll::Pending;
            }
            (Poll::Pending, _) => {
                up(&self.core.counters.links_lent);
                *place = Place::Lent { is_used: false, borrower: cx.waker().clone() };
            }
            (Poll::Ready(polled), _) => *place = Place::Returned(polled),
        }
        drop(loan);
        self.lender.wake_by_ref();
        if has_ended { Poll::Ready(()) } else { Poll::Pending }
    }
}
