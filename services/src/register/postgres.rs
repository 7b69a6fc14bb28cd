//! A register backed by a PostgreSQL table.

use std::error::Error;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{fmt, io};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio_postgres::config::TargetSessionAttrs;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, NoTls, Row, Socket};

use super::{Register, RegisterFailure};

/// The maximum number of idle connections. A node needs more than one connection only while calls overlap.
const MAX_IDLE_CONNECTIONS: usize = 4;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS memberlist_register \
                      (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL)";
/// The query that reads a name's row. It also checks whether the server is read-only, because a connection
/// pooler can move a connection to another server at any time.
const READ: &str = "SELECT current_setting('transaction_read_only')::bool, coalesce(number, 0), coalesce(value, '') \
                    FROM (SELECT) AS one LEFT JOIN memberlist_register ON name = $1";
const INSERT: &str = "INSERT INTO memberlist_register (name, number, value) VALUES ($1, $2 + 1, $3) \
                      ON CONFLICT (name) DO NOTHING RETURNING number";
const UPDATE: &str = "UPDATE memberlist_register SET number = number + 1, value = $3 \
                      WHERE name = $1 AND number = $2 RETURNING number";

/// A [`Register`] backed by PostgreSQL, with one row per name in the table `memberlist_register`.
///
/// The register connects on the first call, and reconnects after an error or a cancelled call. Clones share
/// their connections. Each call is a single unnamed statement outside a transaction, so a paused node holds
/// no locks, and poolers such as PgBouncer are supported.
///
/// A standby or read-only server is rejected, because it may return a stale version number. If the connection
/// string lists several hosts, the first host that allows writes is used. Failover requires a synchronous
/// standby; otherwise a version number can be issued twice.
///
/// The table is created if it is missing. If it already exists, the `SELECT`, `INSERT` and `UPDATE`
/// privileges are sufficient:
///
/// ```sql
/// CREATE TABLE memberlist_register (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL)
/// ```
#[derive(Clone)]
pub struct PostgresRegister {
    connect: Arc<dyn Fn() -> BoxFuture<'static, Result<Connection, tokio_postgres::Error>> + Send + Sync>,
    idle: Arc<Mutex<Vec<Connection>>>,
}

impl PostgresRegister {
    /// Creates a register that connects without TLS. The connection string is either a URL
    /// (`postgres://user:password@host/database`) or has the form `host=.. user=..`.
    ///
    /// # Errors
    /// Returns an error if the connection string is invalid or names no host. The error never contains the
    /// password.
    pub fn new(connection_string: &str) -> io::Result<Self> {
        Self::with_tls(connection_string, NoTls)
    }

    /// Creates a register that uses a TLS connector from a crate such as `tokio-postgres-rustls` or
    /// `postgres-native-tls`. A server without TLS is also accepted, unless the connection string has
    /// `sslmode=require`.
    ///
    /// # Errors
    /// Returns the same errors as [`PostgresRegister::new`].
    pub fn with_tls<T>(connection_string: &str, tls: T) -> io::Result<Self>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let config = parse(connection_string.trim()).map_err(|why| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("invalid PostgreSQL connection string: {why}"),
            )
        })?;
        let connect = move || {
            let (config, tls) = (config.clone(), tls.clone());
            async move {
                let (client, traffic) = config.connect(tls).await?;
                Ok(Connection { client, traffic: traffic.boxed() })
            }
            .boxed()
        };
        Ok(Self { connect: Arc::new(connect), idle: Arc::default() })
    }

    /// Runs a statement on an exclusively held connection, and returns the resulting row.
    async fn query(&self, statement: &str, values: &Values<'_>) -> Result<Option<Row>, RegisterFailure> {
        let mut call = CallGuard { register: self, succeeded: false };
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => (self.connect)().await.map_err(explain)?,
        };
        let row = tokio::select! {
            biased;
            row = query_or_create(&connection.client, statement, values) => row.map_err(explain)?,
            ended = &mut connection.traffic => {
                return Err(ended.map_or_else(explain, |()| "PostgreSQL: connection closed".into()));
            }
        };
        call.succeeded = true;
        let mut idle = self.idle();
        if idle.len() < MAX_IDLE_CONNECTIONS {
            idle.push(connection);
        }
        Ok(row)
    }

    /// Takes an idle connection that the server has not closed.
    fn take_idle(&self) -> Option<Connection> {
        loop {
            let mut connection = self.idle().pop()?;
            if (&mut connection.traffic).now_or_never().is_none() {
                return Some(connection);
            }
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Connection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Register for PostgresRegister {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), RegisterFailure> {
        let row =
            self.query(READ, &[(&name, Type::TEXT)]).await?.ok_or("PostgreSQL: the query returned no row")?;
        if row.try_get(0).map_err(explain)? {
            self.idle().clear();
            return Err("PostgreSQL: database does not allow writes".into());
        }
        let number: i64 = row.try_get(1).map_err(explain)?;
        let number = number
            .try_into()
            .map_err(|_| format!("PostgreSQL: {name} has the negative version number {number}"))?;
        Ok((number, row.try_get(2).map_err(explain)?))
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, RegisterFailure> {
        // No row can have a number that exceeds a `bigint`.
        let Ok(number) = i64::try_from(number) else { return Ok(false) };
        let statement = if number == 0 { INSERT } else { UPDATE };
        let values: &Values = &[(&name, Type::TEXT), (&number, Type::INT8), (&value, Type::BYTEA)];
        Ok(self.query(statement, values).await?.is_some())
    }
}

/// Omits the connection string entirely, because parts of an unescaped password can be parsed as other
/// fields, such as the host.
impl fmt::Debug for PostgresRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresRegister").finish_non_exhaustive()
    }
}

/// The parameters of a statement and their SQL types. Passing the types avoids the need for a named prepared
/// statement.
type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// A connection to the server. The call that uses the connection also drives its I/O, so dropping the call
/// closes the socket.
struct Connection {
    client: Client,
    traffic: BoxFuture<'static, Result<(), tokio_postgres::Error>>,
}

/// A guard for a register call in progress. If the call fails or is cancelled, the guard closes all idle
/// connections. Those connections lead to the same server, so each of them could make a later call time out.
struct CallGuard<'a> {
    register: &'a PostgresRegister,
    succeeded: bool,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        if !self.succeeded {
            self.register.idle().clear();
        }
    }
}

/// Runs a statement. If the table is missing, creates it and runs the statement again.
async fn query_or_create(
    client: &Client,
    statement: &str,
    values: &Values<'_>,
) -> Result<Option<Row>, tokio_postgres::Error> {
    let missing = |error: &tokio_postgres::Error| error.code() == Some(&SqlState::UNDEFINED_TABLE);
    match client.query_typed_opt(statement, values).await {
        Err(error) if missing(&error) => {}
        answer => return answer,
    }
    // `IF NOT EXISTS` fails if another node creates the table concurrently. The table then exists anyway, so
    // retry the statement.
    let created = client.batch_execute(CREATE).await;
    match client.query_typed_opt(statement, values).await {
        Err(error) if missing(&error) => created.and(Err(error)),
        answer => answer,
    }
}

/// Parses a connection string. The error never quotes the string, because any part may belong to the
/// password.
fn parse(connection_string: &str) -> Result<Config, String> {
    let mut config = connection_string.parse::<Config>().map_err(|error| {
        match error.source().map(ToString::to_string).unwrap_or_default() {
            why if why.starts_with("invalid value for option") => why,
            why if why.starts_with("unknown option") => {
                "it contains an option that tokio-postgres does not support".into()
            }
            _ => "write it as postgres://USER:PASSWORD@HOST/DATABASE or as host=HOST user=USER ..".into(),
        }
    })?;
    if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
        return Err("it names no host".into());
    }
    config.target_session_attrs(TargetSessionAttrs::ReadWrite);
    Ok(config)
}

/// Converts an error and includes its cause in the message, because tokio-postgres displays only "db error".
fn explain(error: tokio_postgres::Error) -> RegisterFailure {
    match (error.as_db_error(), error.source()) {
        (Some(server), _) => format!("PostgreSQL: {}", server.message()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    }
    .into()
}
