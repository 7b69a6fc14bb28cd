//! Runs statements on a bounded number of server connections.
//!
//! A backend that waits for a lock does not notice that its client has closed the socket. Each statement
//! therefore carries a timeout that the server enforces, and an abandoned statement occupies its slot until
//! that timeout has passed. Cancel requests are not used, because each needs another connection, and because
//! cancelling the wait for a synchronous standby would expose a write that is not replicated.

use std::pin::pin;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use actix_memberlist::internal::lock;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use super::connect::{Connection, Connector, describe};

/// Precedes each statement in the same message, and so in the same implicit transaction.
///
/// - The settings are local, because a pooler shares sessions, and PgBouncer refuses them at startup.
/// - The timeouts need statements of their own, because the server locks a table while it parses a statement.
/// - A stricter isolation level could fail a write because of a write to another row.
/// - The server's role is checked each time, because a pooler can move a connection to another server.
/// - Without synchronous commit, a server crash could lose a version number that was acknowledged.
const PREAMBLE: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL lock_timeout = 1000; SET LOCAL statement_timeout = 1500; \
    SELECT pg_is_in_recovery() OR current_setting('transaction_read_only')::bool, \
    CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END";

/// The time after which a working server has ended a statement: `statement_timeout` and a margin.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// The time after which an overdue statement fails. The server's timeouts do not cover a slow commit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a slot stays unused after a failed or cancelled connection attempt, while its backend exits.
const CONNECT_BACKOFF: Duration = Duration::from_millis(200);
const SLOTS: usize = 2;

/// The same text as tokio-postgres uses when it connects to such a server.
const READ_ONLY: &str = "database does not allow writes";

pub(super) enum Progress {
    /// The statement is about to be sent.
    Sending,
    /// The server should have responded by now.
    Overdue,
}

pub(super) type OnProgress = dyn FnMut(Progress) + Send;

pub(super) struct Failure {
    pub(super) message: String,
    pub(super) code: Option<SqlState>,
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, code: None }
    }
}

pub(super) struct Pool {
    pub(super) connector: Connector,
    free: Mutex<Vec<Slot>>,
    /// Locked by the call that is next in line for a slot. Only that call waits for `returned`.
    queue: tokio::sync::Mutex<()>,
    returned: Notify,
    /// Lets one overdue statement give up its slot, so that two dead connections do not block all calls.
    spare: Semaphore,
}

/// The right to have one backend on the server.
enum Slot {
    Idle(Connection),
    /// The slot's previous backend may exist until this time.
    Empty(Instant),
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        Self {
            connector,
            free: Mutex::new((0..SLOTS).map(|_| Slot::Empty(Instant::now())).collect()),
            queue: tokio::sync::Mutex::new(()),
            returned: Notify::new(),
            spare: Semaphore::new(1),
        }
    }

    /// Runs a statement in its own transaction on a server that allows writes, and returns its first row.
    pub(super) async fn run(
        &self,
        statement: &str,
        on_progress: &mut OnProgress,
    ) -> Result<Option<SimpleQueryRow>, Failure> {
        let (mut slot, idle) = self.take().await;
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.connector.connect().await?,
        };

        on_progress(Progress::Sending);
        let message = format!("{PREAMBLE}; {statement}");
        let sent = Instant::now();
        slot.state = SlotState::Running { until: sent + OVERDUE_AFTER };
        let mut slot = Some(slot);
        let response = {
            let mut response = pin!(connection.query(&message));
            match timeout_at(sent + OVERDUE_AFTER, &mut response).await {
                Ok(response) => response,
                Err(_) => {
                    self.close_idle();
                    let spare = self.spare.try_acquire();
                    if spare.is_ok() {
                        slot = None;
                    }
                    on_progress(Progress::Overdue);
                    let response = timeout_at(sent + RESPONSE_TIMEOUT, response).await;
                    response.map_err(|_| format!("the server did not respond within {RESPONSE_TIMEOUT:?}"))?
                }
            }
        };

        let (result, is_reusable) = interpret(response);
        if let Some(slot) = &mut slot {
            slot.state = if is_reusable { SlotState::Done(connection) } else { SlotState::Broken };
        }
        result
    }

    /// Waits for a slot, in order of arrival. Returns the slot's connection too, if it is still open.
    async fn take(&self) -> (TakenSlot<'_>, Option<Connection>) {
        let _first_in_line = self.queue.lock().await;
        loop {
            match self.try_take() {
                Ok(idle) => return (TakenSlot { pool: self, state: SlotState::Connecting }, idle),
                Err(Some(usable_at)) => drop(timeout_at(usable_at, self.returned.notified()).await),
                Err(None) => self.returned.notified().await,
            }
        }
    }

    /// Takes a usable slot, preferably one with a connection. Fails with the time at which a free slot
    /// becomes usable, or with `None` if no slot is free.
    fn try_take(&self) -> Result<Option<Connection>, Option<Instant>> {
        let mut free = self.free();
        let usable_at = free.iter().map(|slot| match slot {
            Slot::Idle(_) => None,
            Slot::Empty(at) => Some(*at),
        });
        let (usable_at, index) = usable_at.zip(0..).min().ok_or(None)?;
        if usable_at.is_some_and(|at| at > Instant::now()) {
            return Err(usable_at);
        }
        match free.remove(index) {
            Slot::Idle(mut connection) => Ok(connection.is_open().then_some(connection)),
            Slot::Empty(_) => Ok(None),
        }
    }

    /// Closes the idle connections. They lead to the same server as a connection that has just failed, so
    /// each of them could make a later call fail.
    fn close_idle(&self) {
        for slot in self.free().iter_mut().filter(|slot| matches!(slot, Slot::Idle(_))) {
            *slot = Slot::Empty(Instant::now());
        }
    }

    fn free(&self) -> MutexGuard<'_, Vec<Slot>> {
        lock(&self.free)
    }
}

/// Returns a slot to its pool when the call ends or is cancelled.
struct TakenSlot<'a> {
    pool: &'a Pool,
    state: SlotState,
}

enum SlotState {
    Connecting,
    Running { until: Instant },
    Done(Connection),
    Broken,
}

impl Drop for TakenSlot<'_> {
    fn drop(&mut self) {
        if matches!(self.state, SlotState::Running { .. } | SlotState::Broken) {
            self.pool.close_idle();
        }
        let slot = match std::mem::replace(&mut self.state, SlotState::Broken) {
            SlotState::Connecting => Slot::Empty(Instant::now() + CONNECT_BACKOFF),
            SlotState::Running { until } => Slot::Empty(until),
            SlotState::Done(connection) => Slot::Idle(connection),
            SlotState::Broken => Slot::Empty(Instant::now()),
        };
        self.pool.free().push(slot);
        self.pool.returned.notify_one();
    }
}

/// Returns the statement's result, and whether the connection can be used again.
fn interpret(
    response: Result<Vec<SimpleQueryMessage>, tokio_postgres::Error>,
) -> (Result<Option<SimpleQueryRow>, Failure>, bool) {
    let read_only = || (Err(READ_ONLY.to_owned().into()), false);
    match response {
        Ok(messages) => {
            let mut rows = messages.into_iter().filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            });
            let is_writable =
                rows.next().is_some_and(|preamble| matches!(preamble.try_get(0), Ok(Some("f"))));
            if is_writable { (Ok(rows.next()), true) } else { read_only() }
        }
        Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => read_only(),
        Err(error) => {
            let (mut message, code) = (describe(&error), error.code().cloned());
            if code == Some(SqlState::LOCK_NOT_AVAILABLE) {
                message.push_str(": another session has locked memberlist_register; find it in pg_locks");
            }
            // The session survives an error, but not a fatal error.
            let severity = error.as_db_error().and_then(|error| error.parsed_severity());
            (Err(Failure { message, code }), severity == Some(Severity::Error))
        }
    }
}
