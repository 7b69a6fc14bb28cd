//! Lends a busy connection to the application thread that uses it.
//!
//! On the node's thread, a connection costs a thread switch for each batch of messages in each direction, and
//! these switches take longer than all other work. So if one arbiter sends or handles nearly all messages, a
//! task on that arbiter polls the connection instead. The arbiter's thread is then called the *main user*, and its task
//! the *borrower*.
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

use actix_rt::ArbiterHandle;
use memberlist_protocol::internal::lock;
use tokio::time::{Instant, Sleep, sleep};

use super::LinkContext;
use super::buffers::FrameLimits;
use super::connection::{Connection, Interruption, LinkEnd};
use crate::context::streams::{FramedStream, StreamError};
use crate::messaging::main_user::MainUser;
use crate::metrics::increment;
use crate::network::channel::Channel;
use crate::runtime::{Core, thread};
use crate::supervisor::catch;

/// The interval at which the node checks that the borrowing thread still uses the connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The result of polling a connection.
type PollResult = Result<Interruption, StreamError>;

/// The thread that polls a connection.
enum Place {
    /// The node's thread polls the connection.
    Home,
    /// The node's thread polls the connection, and a task has been sent to this thread to take over.
    Offered(ThreadId),
    Lent {
        /// Whether the borrower has sent or handled a message since the last check.
        is_used: bool,
        borrower: Waker,
    },
    /// The borrower has stopped polling, and the node's task must handle this result. The error is the message of a
    /// panic.
    Returned(Result<PollResult, String>),
}

/// The state that the node's task shares with the borrowing task.
struct Loan<E> {
    /// `None` after the node's task has ended.
    connection: Option<Connection<E>>,
    place: Place,
    /// Identifies the latest offer, so that the tasks of earlier offers end.
    offer_id: u64,
}

impl<E> Loan<E> {
    /// Moves the connection to the node's thread, and returns where it was. Any borrower ends at its next poll, because
    /// its offer is no longer the latest.
    fn recall(&mut self) -> Place {
        self.offer_id += 1;
        let place = std::mem::replace(&mut self.place, Place::Home);
        if let Place::Lent { borrower, .. } = &place {
            borrower.wake_by_ref();
        }
        place
    }

    /// Ends the loan if a borrower has accepted it. Returns the result with which the borrower has stopped, if any.
    #[inline]
    fn end_if_accepted(&mut self) -> Option<PollResult> {
        if matches!(self.place, Place::Home | Place::Offered(_)) {
            return None;
        }

        match self.recall() {
            Place::Returned(Ok(result)) => Some(result),
            // The supervisor reports the panic as if it had happened in this task.
            Place::Returned(Err(panic)) => resume_unwind(Box::new(panic)),
            _ => None,
        }
    }
}

/// Runs the main connection of a link until it fails or closes. `on_node` is called on the node's thread whenever
/// [`LinkEnd::needs_node`] is true.
pub(super) async fn run<E: LinkEnd + Send + 'static>(
    node: &LinkContext,
    stream: &mut FramedStream<'_>,
    end: E,
    limits: FrameLimits,
    on_node: impl Fn(&mut E),
) -> Result<(), StreamError> {
    // The connection must own its channel, so the stream gets a placeholder until the lender is dropped.
    let placeholder = Channel::new(Box::new(tokio::io::empty()));
    let channel = std::mem::replace(stream.channel(), placeholder);
    let connection = Some(Connection::new(channel, end, limits));

    let loan = Arc::new(Mutex::new(Loan { connection, place: Place::Home, offer_id: 0 }));
    let mut lender = Lender { node, loan, check_timer: None, stream_channel: stream.channel() };
    poll_fn(|cx| lender.poll(cx, &on_node)).await
}

/// The node's side of a loan.
struct Lender<'a, E> {
    node: &'a LinkContext,
    loan: Arc<Mutex<Loan<E>>>,
    /// The timer for the next check, while the connection is lent.
    check_timer: Option<Pin<Box<Sleep>>>,
    /// The place to which the channel is returned in the end.
    stream_channel: &'a mut Channel,
}

impl<E: LinkEnd + Send + 'static> Lender<'_, E> {
    /// Polls the connection unless it is lent. Then offers it to the thread that uses it most, if there is one.
    fn poll(&mut self, cx: &mut Context<'_>, on_node: &impl Fn(&mut E)) -> Poll<Result<(), StreamError>> {
        // Wait while the borrower uses the connection, and then take it back.
        let mut loan = ready!(poll_return(&self.loan, &mut self.check_timer, cx));
        let borrower_result = loan.end_if_accepted();
        let Loan { connection: Some(connection), place, offer_id } = &mut *loan else {
            return Poll::Ready(Ok(()));
        };

        // After a loan, a thread must qualify as the main user again. The timer exists only during a loan.
        let was_lent = self.check_timer.take().is_some();
        if was_lent {
            connection.end.with_main_user(MainUser::reset);
        }

        // A result with which the borrower has stopped takes the place of this task's own poll.
        let polled = match borrower_result {
            Some(result) => Poll::Ready(result),
            None => connection.poll(&self.node.core.counters, cx),
        };
        match polled? {
            Poll::Ready(Interruption::Closed) => return Poll::Ready(Ok(())),
            Poll::Ready(Interruption::NeedsNode) => {
                on_node(&mut connection.end);
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            Poll::Pending => {}
        }

        // The connection has nothing more to do for now, so this is the time to offer it.
        let candidate = connection.end.with_main_user(|main_user| find_borrower(main_user, place));
        if let Some((thread, arbiter)) = candidate
            && self.node.local.endpoint.has_movable_streams()
        {
            *place = Place::Offered(thread);
            *offer_id += 1;
            let borrower = Borrower {
                core: self.node.core.clone(),
                loan: self.loan.clone(),
                offer_id: *offer_id,
                lender: cx.waker().clone(),
            };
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
            *self.stream_channel = connection.channel;
        }
    }
}

/// Returns the thread to which the connection should be offered, and its arbiter. That is the active main user, unless
/// it is the current thread or already has an offer.
#[inline]
fn find_borrower(main_user: &mut MainUser, place: &Place) -> Option<(ThreadId, ArbiterHandle)> {
    let active_thread = main_user.take_active()?;
    let has_offer = matches!(place, Place::Offered(offered) if *offered == active_thread);
    if active_thread == thread::id() || has_offer {
        return None;
    }
    main_user.arbiter()
}

/// Returns the locked loan if the node's thread must poll the connection. Otherwise schedules the next check.
///
/// A lent connection passes a check only if the borrower has used it since the previous check.
fn poll_return<'a, E>(
    loan: &'a Mutex<Loan<E>>,
    check_timer: &mut Option<Pin<Box<Sleep>>>,
    cx: &mut Context<'_>,
) -> Poll<MutexGuard<'a, Loan<E>>> {
    let is_check_due = check_timer.as_ref().is_some_and(|timer| timer.is_elapsed());

    // If the borrower holds the lock, the connection stays lent. Waiting for the lock at every check would stall the
    // node's thread for as long as the borrower is busy.
    if let Some(mut loan) = try_lock(loan) {
        let stays_lent = match &mut loan.place {
            // The check clears the flag, which the borrower must set again before the next check.
            Place::Lent { is_used, .. } if is_check_due => std::mem::take(is_used),
            Place::Lent { .. } => true,
            Place::Home | Place::Offered(_) | Place::Returned(_) => false,
        };
        if !stays_lent {
            return Poll::Ready(loan);
        }
    }

    let timer = check_timer.get_or_insert_with(|| Box::pin(sleep(CHECK_INTERVAL)));
    if is_check_due {
        timer.as_mut().reset(Instant::now() + CHECK_INTERVAL);
    }
    if timer.as_mut().poll(cx).is_ready() {
        cx.waker().wake_by_ref();
    }
    Poll::Pending
}

/// Locks `mutex` unless another thread holds it. Ignores poisoning.
#[inline]
fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

/// The task that polls a connection on an application thread.
struct Borrower<E> {
    core: Arc<Core>,
    loan: Arc<Mutex<Loan<E>>>,
    /// The offer for which this task was started.
    offer_id: u64,
    lender: Waker,
}

impl<E: LinkEnd> Borrower<E> {
    /// Polls the connection, and records the new state of the loan. Returns `Ready` when the loan is over.
    ///
    /// The first poll accepts the offer. The loan ends when the connection has a result, or when this thread has a
    /// backlog. The lender is woken when the loan begins or ends.
    fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut loan = lock(&self.loan);
        let Loan { connection: Some(connection), place, offer_id } = &mut *loan else {
            return Poll::Ready(());
        };
        let is_recalled = *offer_id != self.offer_id;
        if is_recalled {
            return Poll::Ready(());
        }

        let final_result = match catch(|| connection.poll(&self.core.counters, cx)) {
            Ok(Poll::Pending) => None,
            Ok(Poll::Ready(result)) => Some(Ok(result)),
            Err(panic) => Some(Err(panic)),
        };
        let has_backlog = connection.end.with_main_user(|main_user| main_user.has_backlog());
        let has_loan_ended = final_result.is_some() || has_backlog;

        if let Some(result) = final_result {
            *place = Place::Returned(result);
        } else if has_backlog {
            // The subscribers of a topic have fallen behind, and need this thread for themselves.
            *place = Place::Home;
            *offer_id += 1;
        } else if let Place::Lent { is_used, .. } = place {
            // The loan continues, so the lender need not be woken. Its next check reads `is_used`.
            if !*is_used {
                let active_thread = connection.end.with_main_user(MainUser::take_active);
                *is_used = active_thread == Some(thread::id());
            }
            return Poll::Pending;
        } else {
            // This is the first poll, which accepts the offer.
            increment(&self.core.counters.links_lent);
            *place = Place::Lent { is_used: false, borrower: cx.waker().clone() };
        }
        drop(loan);

        self.lender.wake_by_ref();
        if has_loan_ended { Poll::Ready(()) } else { Poll::Pending }
    }
}
