//! Runs statements on a bounded number of PostgreSQL connections.
//!
//! Each connection has a process on the server, its *backend*. A closed connection counts towards the limit for as
//! long as its backend may exist.
//!
//! A backend that waits for a lock does not notice that its client has closed the socket. Each statement
//! therefore carries a timeout that the server enforces, and an abandoned statement occupies its connection until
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
/// How long a connection stays unused after a failed or cancelled connection attempt, while its backend exits.
const CONNECT_BACKOFF: Duration = Duration::from_millis(200);
const MAX_CONNECTIONS: usize = 2;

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
    free: Mutex<Vec<FreeConnection>>,
    /// Locked by the call that is next in line for a connection. Only that call waits for `returned`.
    queue: tokio::sync::Mutex<()>,
    returned: Notify,
    /// Lets one overdue statement exceed the limit, so that two dead connections do not block all calls.
    spare: Semaphore,
}

/// A connection that no call is using.
enum FreeConnection {
    Idle(Connection),
    /// The connection's backend may exist until this time.
    Closed(Instant),
}

impl FreeConnection {
    /// Returns the time until which the connection must stay unused, if there is one.
    fn blocked_until(&self) -> Option<Instant> {
        match self {
            Self::Idle(_) => None,
            Self::Closed(until) => Some(*until),
        }
    }
}

/// The reason why a call cannot take a connection now.
enum NoConnection {
    AllInUse,
    BlockedUntil(Instant),
}

impl Pool {
    pub(super) fn new(connector: Connector) -> Self {
        let free = (0..MAX_CONNECTIONS).map(|_| FreeConnection::Closed(Instant::now())).collect();
        Self {
            connector,
            free: Mutex::new(free),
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
    ) -> Result<FirstRow, Failure> {
        let (mut pooled, idle_connection) = self.take().await;
        let mut connection = match idle_connection {
            Some(connection) => connection,
            None => self.connector.connect().await?,
        };

        on_progress(Progress::Sending);
        let message = format!("{PREAMBLE}; {statement}");
        let sent_at = Instant::now();
        pooled.state = CallState::Running { until: sent_at + OVERDUE_AFTER };

        // This becomes `None` if the statement is overdue and lets another call connect. Its connection is not kept.
        let mut pooled = Some(pooled);
        let query = connection.query(&message);
        let response = self.await_response(query, sent_at, &mut pooled, on_progress).await?;

        let (result, is_reusable) = interpret(response);
        if let Some(pooled) = &mut pooled {
            pooled.state = if is_reusable { CallState::Done(connection) } else { CallState::Broken };
        }
        result
    }

    /// Waits for the response to a query. If the response is overdue, this may return `pooled` to the pool early.
    async fn await_response(
        &self,
        query: impl Future<Output = Response>,
        sent_at: Instant,
        pooled: &mut Option<TakenConnection<'_>>,
        on_progress: &mut OnProgress,
    ) -> Result<Response, String> {
        let mut query = pin!(query);
        if let Ok(response) = timeout_at(sent_at + OVERDUE_AFTER, &mut query).await {
            return Ok(response);
        }

        self.close_idle();
        // If the spare permit is free, the statement lets another call connect. The permit is held until this
        // function returns.
        let spare_permit = self.spare.try_acquire();
        if spare_permit.is_ok() {
            *pooled = None;
        }
        on_progress(Progress::Overdue);

        let response = timeout_at(sent_at + RESPONSE_TIMEOUT, query).await;
        response.map_err(|_| format!("the server did not respond within {RESPONSE_TIMEOUT:?}"))
    }

    /// Waits until a connection is free, in order of arrival. Also returns it if it is still open.
    async fn take(&self) -> (TakenConnection<'_>, Option<Connection>) {
        let _first_in_line = self.queue.lock().await;
        loop {
            match self.try_take() {
                Ok(connection) => {
                    return (TakenConnection { pool: self, state: CallState::Connecting }, connection);
                }
                Err(NoConnection::BlockedUntil(until)) => {
                    let _ = timeout_at(until, self.returned.notified()).await;
                }
                Err(NoConnection::AllInUse) => self.returned.notified().await,
            }
        }
    }

    /// Takes a free connection, and returns it if it is still open.
    fn try_take(&self) -> Result<Option<Connection>, NoConnection> {
        let mut free = self.free();
        // `None` sorts first, so an open connection is preferred.
        let best = free.iter().enumerate().min_by_key(|(_, pooled)| pooled.blocked_until());
        let (index, pooled) = best.ok_or(NoConnection::AllInUse)?;
        if let Some(until) = pooled.blocked_until()
            && until > Instant::now()
        {
            return Err(NoConnection::BlockedUntil(until));
        }

        match free.remove(index) {
            FreeConnection::Idle(mut connection) => Ok(connection.is_open().then_some(connection)),
            FreeConnection::Closed(_) => Ok(None),
        }
    }

    /// Closes the idle connections. They lead to the same server as a connection that has just failed, so
    /// each of them could make a later call fail.
    fn close_idle(&self) {
        for pooled in self.free().iter_mut().filter(|pooled| matches!(pooled, FreeConnection::Idle(_))) {
            *pooled = FreeConnection::Closed(Instant::now());
        }
    }

    fn free(&self) -> MutexGuard<'_, Vec<FreeConnection>> {
        lock(&self.free)
    }
}

/// Returns a connection to its pool when the call ends or is cancelled.
struct TakenConnection<'a> {
    pool: &'a Pool,
    state: CallState,
}

/// How far a call has got. It determines when the connection can be used again, if the call ends now.
enum CallState {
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

impl Drop for TakenConnection<'_> {
    fn drop(&mut self) {
        let is_connection_lost = matches!(self.state, CallState::Running { .. } | CallState::Broken);
        if is_connection_lost {
            self.pool.close_idle();
        }

        let pooled = match std::mem::replace(&mut self.state, CallState::Broken) {
            CallState::Connecting => FreeConnection::Closed(Instant::now() + CONNECT_BACKOFF),
            CallState::Running { until } => FreeConnection::Closed(until),
            CallState::Done(connection) => FreeConnection::Idle(connection),
            CallState::Broken => FreeConnection::Closed(Instant::now()),
        };
        self.pool.free().push(pooled);
        self.pool.returned.notify_one();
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
