//! Runs statements on a bounded number of PostgreSQL connections.
//!
//! Each connection has a process on the server, its *backend*. A call needs one of the pool's *slots*, each of
//! which is the right to have one backend.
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

/// The first row that a statement has returned, if any.
type FirstRow = Option<SimpleQueryRow>;
type Response = Result<Vec<SimpleQueryMessage>, tokio_postgres::Error>;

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
    free_slots: Mutex<Vec<Slot>>,
    /// Locked by the call that is next in line for a slot. Only that call waits for `slot_returned`.
    queue: tokio::sync::Mutex<()>,
    slot_returned: Notify,
    /// Lets one overdue statement give up its slot, so that two dead connections do not block all calls.
    spare: Semaphore,
}

/// A slot that no call is using.
enum Slot {
    Idle(Connection),
    /// The slot's previous backend may exist until this time.
    Empty(Instant),
}

impl Slot {
    /// Returns the time until which the slot must stay unused, if there is one.
    fn blocked_until(&self) -> Option<Instant> {
        match self {
            Self::Idle(_) => None,
            Self::Empty(until) => Some(*until),
        }
    }
}

/// The reason why a call cannot take a slot now.
enum NoSlot {
    AllInUse,
    BlockedUntil(Instant),
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        let slots = (0..SLOTS).map(|_| Slot::Empty(Instant::now())).collect();
        Self {
            connector,
            free_slots: Mutex::new(slots),
            queue: tokio::sync::Mutex::new(()),
            slot_returned: Notify::new(),
            spare: Semaphore::new(1),
        }
    }

    /// Runs a statement in its own transaction on a server that allows writes, and returns its first row.
    pub(super) async fn run(
        &self,
        statement: &str,
        on_progress: &mut OnProgress,
    ) -> Result<FirstRow, Failure> {
        let (mut slot, idle_connection) = self.take_slot().await;
        let mut connection = match idle_connection {
            Some(connection) => connection,
            None => self.connector.connect().await?,
        };

        on_progress(Progress::Sending);
        let message = format!("{PREAMBLE}; {statement}");
        let sent_at = Instant::now();
        slot.state = SlotState::Running { until: sent_at + OVERDUE_AFTER };

        // This becomes `None` if the statement is overdue and gives up its slot. Its connection is then not kept.
        let mut slot = Some(slot);
        let query = connection.query(&message);
        let response = self.await_response(query, sent_at, &mut slot, on_progress).await?;

        let (result, is_reusable) = interpret(response);
        if let Some(slot) = &mut slot {
            slot.state = if is_reusable { SlotState::Done(connection) } else { SlotState::Broken };
        }
        result
    }

    /// Waits for the response to a query. If the response is overdue, this may return `slot` to the pool early.
    async fn await_response(
        &self,
        query: impl Future<Output = Response>,
        sent_at: Instant,
        slot: &mut Option<TakenSlot<'_>>,
        on_progress: &mut OnProgress,
    ) -> Result<Response, String> {
        let mut query = pin!(query);
        if let Ok(response) = timeout_at(sent_at + OVERDUE_AFTER, &mut query).await {
            return Ok(response);
        }

        self.close_idle();
        // If the spare permit is free, the statement gives up its slot to another call. The permit is held until this
        // function returns.
        let spare_permit = self.spare.try_acquire();
        if spare_permit.is_ok() {
            *slot = None;
        }
        on_progress(Progress::Overdue);

        let response = timeout_at(sent_at + RESPONSE_TIMEOUT, query).await;
        response.map_err(|_| format!("the server did not respond within {RESPONSE_TIMEOUT:?}"))
    }

    /// Waits for a slot, in order of arrival. Returns the slot's connection too, if it is still open.
    async fn take_slot(&self) -> (TakenSlot<'_>, Option<Connection>) {
        let _first_in_line = self.queue.lock().await;
        loop {
            match self.try_take_slot() {
                Ok(connection) => {
                    return (TakenSlot { pool: self, state: SlotState::Connecting }, connection);
                }
                Err(NoSlot::BlockedUntil(until)) => {
                    let _ = timeout_at(until, self.slot_returned.notified()).await;
                }
                Err(NoSlot::AllInUse) => self.slot_returned.notified().await,
            }
        }
    }

    /// Takes a usable slot, and returns its connection if that is still open.
    fn try_take_slot(&self) -> Result<Option<Connection>, NoSlot> {
        let mut free_slots = self.free_slots();
        // `None` sorts first, so a slot with a connection is preferred.
        let best_slot = free_slots.iter().enumerate().min_by_key(|(_, slot)| slot.blocked_until());
        let (index, slot) = best_slot.ok_or(NoSlot::AllInUse)?;
        if let Some(until) = slot.blocked_until()
            && until > Instant::now()
        {
            return Err(NoSlot::BlockedUntil(until));
        }

        match free_slots.remove(index) {
            Slot::Idle(mut connection) => Ok(connection.is_open().then_some(connection)),
            Slot::Empty(_) => Ok(None),
        }
    }

    /// Closes the idle connections. They lead to the same server as a connection that has just failed, so
    /// each of them could make a later call fail.
    fn close_idle(&self) {
        for slot in self.free_slots().iter_mut().filter(|slot| matches!(slot, Slot::Idle(_))) {
            *slot = Slot::Empty(Instant::now());
        }
    }

    fn free_slots(&self) -> MutexGuard<'_, Vec<Slot>> {
        lock(&self.free_slots)
    }
}

/// Returns a slot to its pool when the call ends or is cancelled.
struct TakenSlot<'a> {
    pool: &'a Pool,
    state: SlotState,
}

/// How far a call has got. It determines when the slot can be used again, if the call ends now.
enum SlotState {
    Connecting,
    /// A statement has been sent, and its backend may be busy until this time.
    Running {
        until: Instant,
    },
    /// The server has responded, and the connection can be reused.
    Done(Connection),
    /// The call has ended, and the connection cannot be reused.
    Broken,
}

impl Drop for TakenSlot<'_> {
    fn drop(&mut self) {
        let is_connection_lost = matches!(self.state, SlotState::Running { .. } | SlotState::Broken);
        if is_connection_lost {
            self.pool.close_idle();
        }

        let slot = match std::mem::replace(&mut self.state, SlotState::Broken) {
            SlotState::Connecting => Slot::Empty(Instant::now() + CONNECT_BACKOFF),
            SlotState::Running { until } => Slot::Empty(until),
            SlotState::Done(connection) => Slot::Idle(connection),
            SlotState::Broken => Slot::Empty(Instant::now()),
        };
        self.pool.free_slots().push(slot);
        self.pool.slot_returned.notify_one();
    }
}

/// Returns the statement's result, and whether the connection can be used again.
fn interpret(response: Response) -> (Result<FirstRow, Failure>, bool) {
    match response {
        Ok(messages) => {
            let result = first_row(messages);
            let is_reusable = result.is_ok();
            (result, is_reusable)
        }
        Err(error) => (Err(failure_of(&error)), is_reusable_after(&error)),
    }
}

/// Returns the first row after that of the [`PREAMBLE`]. Fails if the preamble has found the server read-only.
fn first_row(messages: Vec<SimpleQueryMessage>) -> Result<FirstRow, Failure> {
    let mut rows = messages.into_iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) => Some(row),
        _ => None,
    });

    // The preamble's first column is "f", for false, unless the server is a standby or read-only.
    let preamble_row = rows.next();
    let is_writable = preamble_row.is_some_and(|row| matches!(row.try_get(0), Ok(Some("f"))));
    if !is_writable {
        return Err(Failure::from(READ_ONLY.to_owned()));
    }
    Ok(rows.next())
}

fn failure_of(error: &tokio_postgres::Error) -> Failure {
    if is_read_only(error) {
        return Failure::from(READ_ONLY.to_owned());
    }

    let code = error.code().cloned();
    let mut message = describe(error);
    if code == Some(SqlState::LOCK_NOT_AVAILABLE) {
        message.push_str(": another session has locked memberlist_register; find it in pg_locks");
    }
    Failure { message, code }
}

fn is_reusable_after(error: &tokio_postgres::Error) -> bool {
    // The session survives an error, but not a fatal error.
    let severity = error.as_db_error().and_then(|error| error.parsed_severity());
    severity == Some(Severity::Error) && !is_read_only(error)
}

fn is_read_only(error: &tokio_postgres::Error) -> bool {
    error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION)
}
