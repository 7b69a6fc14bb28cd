//! Migrates a busy connection to the application thread that uses it.
//!
//! On the node's thread, a connection costs a thread switch for each batch of messages in each direction, and
//! these switches take longer than all other work. So if the connection has an [affinity](ThreadAffinity) for one
//! arbiter, a task on that arbiter polls the connection instead.
//!
//! ```text
//!            affinity for an arbiter                    its task starts
//!   Home ───────────────────────────────► Offered ─────────────────────────► Migrated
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
use crate::messaging::affinity::ThreadAffinity;
use crate::metrics::increment;
use crate::network::channel::Channel;
use crate::runtime::{Core, thread};
use crate::supervisor::catch;

/// The interval at which the node checks that the arbiter still uses the connection.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// The result of polling a connection.
type PollResult = Result<Interruption, StreamError>;

/// The thread that polls a connection.
enum Location {
    /// The node's thread polls the connection.
    Home,
    /// The node's thread polls the connection, and a task has been sent to this thread to take over.
    Offered(ThreadId),
    Migrated {
        /// Whether the arbiter has sent or handled a message since the last check.
        is_used: bool,
        arbiter_task: Waker,
    },
    /// The arbiter has stopped polling, and the node's task must handle this result. The error is the message of a
    /// panic.
    Returned(Result<PollResult, String>),
}

/// The state that the node's task shares with the arbiter's task.
struct Migration<E> {
    /// `None` after the node's task has ended.
    connection: Option<Connection<E>>,
    location: Location,
    /// Identifies the latest offer, so that the tasks of earlier offers end.
    offer_id: u64,
}

impl<E> Migration<E> {
    /// Moves the connection to the node's thread, and returns where it was. An arbiter's task ends at its next
    /// poll, because its offer is no longer the latest.
    fn recall(&mut self) -> Location {
        self.offer_id += 1;
        let location = std::mem::replace(&mut self.location, Location::Home);
        if let Location::Migrated { arbiter_task, .. } = &location {
            arbiter_task.wake_by_ref();
        }
        location
    }

    /// Ends the migration if an arbiter has accepted it. Returns the result with which its task has stopped, if any.
    #[inline]
    fn end_if_accepted(&mut self) -> Option<PollResult> {
        if matches!(self.location, Location::Home | Location::Offered(_)) {
            return None;
        }

        match self.recall() {
            Location::Returned(Ok(result)) => Some(result),
            // The supervisor reports the panic as if it had happened in this task.
            Location::Returned(Err(panic)) => resume_unwind(Box::new(panic)),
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
    // The connection must own its channel, so the stream gets a placeholder until the `NodeTask` is dropped.
    let placeholder = Channel::new(Box::new(tokio::io::empty()));
    let channel = std::mem::replace(stream.channel(), placeholder);
    let connection = Some(Connection::new(channel, end, limits));

    let migration = Arc::new(Mutex::new(Migration { connection, location: Location::Home, offer_id: 0 }));
    let mut node_task = NodeTask { node, migration, check_timer: None, stream_channel: stream.channel() };
    poll_fn(|cx| node_task.poll(cx, &on_node)).await
}

/// The node's side of a migration.
struct NodeTask<'a, E> {
    node: &'a LinkContext,
    migration: Arc<Mutex<Migration<E>>>,
    /// The timer for the next check, while the connection is migrated.
    check_timer: Option<Pin<Box<Sleep>>>,
    /// The place to which the channel is returned in the end.
    stream_channel: &'a mut Channel,
}

impl<E: LinkEnd + Send + 'static> NodeTask<'_, E> {
    /// Polls the connection unless it has migrated. Then offers it to the preferred thread, if there is one.
    fn poll(&mut self, cx: &mut Context<'_>, on_node: &impl Fn(&mut E)) -> Poll<Result<(), StreamError>> {
        // Wait while the arbiter uses the connection, and then take it back.
        let mut migration = ready!(poll_return(&self.migration, &mut self.check_timer, cx));
        let arbiter_result = migration.end_if_accepted();
        let Migration { connection: Some(connection), location, offer_id } = &mut *migration else {
            return Poll::Ready(Ok(()));
        };

        // After a migration, the affinity must build up again. The timer exists only during a migration.
        let was_migrated = self.check_timer.take().is_some();
        if was_migrated {
            connection.end.with_affinity(ThreadAffinity::reset);
        }

        // A result with which the arbiter has stopped takes the place of this task's own poll.
        let polled = match arbiter_result {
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
        let candidate = connection.end.with_affinity(|affinity| find_arbiter(affinity, location));
        if let Some((thread, arbiter)) = candidate
            && self.node.local.endpoint.has_movable_streams()
        {
            *location = Location::Offered(thread);
            *offer_id += 1;
            let arbiter_task = ArbiterTask {
                core: self.node.core.clone(),
                migration: self.migration.clone(),
                offer_id: *offer_id,
                node_task: cx.waker().clone(),
            };
            drop(migration);
            arbiter.spawn(poll_fn(move |cx| arbiter_task.poll(cx)));
        }
        Poll::Pending
    }
}

impl<E> Drop for NodeTask<'_, E> {
    fn drop(&mut self) {
        let mut migration = lock(&self.migration);
        migration.recall();
        if let Some(connection) = migration.connection.take() {
            *self.stream_channel = connection.channel;
        }
    }
}

/// Returns the thread to which the connection should be offered, and its arbiter. That is the preferred thread,
/// unless it is the current thread or already has an offer.
#[inline]
fn find_arbiter(affinity: &mut ThreadAffinity, location: &Location) -> Option<(ThreadId, ArbiterHandle)> {
    let active_thread = affinity.take_active()?;
    let has_offer = matches!(location, Location::Offered(offered) if *offered == active_thread);
    if active_thread == thread::id() || has_offer {
        return None;
    }
    affinity.arbiter()
}

/// Returns the locked state if the node's thread must poll the connection. Otherwise schedules the next check.
///
/// A migrated connection passes a check only if the arbiter has used it since the previous check.
fn poll_return<'a, E>(
    migration: &'a Mutex<Migration<E>>,
    check_timer: &mut Option<Pin<Box<Sleep>>>,
    cx: &mut Context<'_>,
) -> Poll<MutexGuard<'a, Migration<E>>> {
    let is_check_due = check_timer.as_ref().is_some_and(|timer| timer.is_elapsed());

    // If the arbiter holds the lock, the connection stays migrated. Waiting for the lock at every check would stall the
    // node's thread for as long as the arbiter is busy.
    if let Some(mut migration) = try_lock(migration) {
        let stays_migrated = match &mut migration.location {
            // The check clears the flag, which the arbiter must set again before the next check.
            Location::Migrated { is_used, .. } if is_check_due => std::mem::take(is_used),
            Location::Migrated { .. } => true,
            Location::Home | Location::Offered(_) | Location::Returned(_) => false,
        };
        if !stays_migrated {
            return Poll::Ready(migration);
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
struct ArbiterTask<E> {
    core: Arc<Core>,
    migration: Arc<Mutex<Migration<E>>>,
    /// The offer for which this task was started.
    offer_id: u64,
    node_task: Waker,
}

impl<E: LinkEnd> ArbiterTask<E> {
    /// Polls the connection, and records the new state. Returns `Ready` when the connection has returned.
    ///
    /// The first poll accepts the offer. The connection returns when it has a result, or when this thread has
    /// a backlog. The node's task is woken in both cases, and when the offer is accepted.
    fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut migration = lock(&self.migration);
        let Migration { connection: Some(connection), location, offer_id } = &mut *migration else {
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
        let has_backlog = connection.end.with_affinity(|affinity| affinity.has_backlog());
        let has_ended = final_result.is_some() || has_backlog;

        if let Some(result) = final_result {
            *location = Location::Returned(result);
        } else if has_backlog {
            // The subscribers of a topic have fallen behind, and need this thread for themselves.
            *location = Location::Home;
            *offer_id += 1;
        } else if let Location::Migrated { is_used, .. } = location {
            // The migration continues, so the node's task need not be woken. Its next check reads `is_used`.
            if !*is_used {
                let active_thread = connection.end.with_affinity(ThreadAffinity::take_active);
                *is_used = active_thread == Some(thread::id());
            }
            return Poll::Pending;
        } else {
            // This is the first poll, which accepts the offer.
            increment(&self.core.counters.links_lent);
            *location = Location::Migrated { is_used: false, arbiter_task: cx.waker().clone() };
        }
        drop(migration);

        self.node_task.wake_by_ref();
        if has_ended { Poll::Ready(()) } else { Poll::Pending }
    }
}
