//! The register in a table of PostgreSQL.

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

/// How many connections are kept between calls. A node needs more than one only while calls overlap.
const IDLE: usize = 4;

const CREATE: &str = "CREATE TABLE IF NOT EXISTS memberlist_register \
                      (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL)";
/// Each read asks whether the server is read-only: behind a pooler, the server of a connection can change.
const READ: &str = "SELECT current_setting('transaction_read_only')::bool, coalesce(number, 0), coalesce(value, '') \
                    FROM (SELECT) AS one LEFT JOIN memberlist_register ON name = $1";
const INSERT: &str = "INSERT INTO memberlist_register (name, number, value) VALUES ($1, $2 + 1, $3) \
                      ON CONFLICT (name) DO NOTHING RETURNING number";
const UPDATE: &str = "UPDATE memberlist_register SET number = number + 1, value = $3 \
                      WHERE name = $1 AND number = $2 RETURNING number";

/// A [`Register`] in PostgreSQL: one row for each name in the table `memberlist_register`.
///
/// It connects at the first call, and again after an error or a call that was given up. Clones share their
/// connections. Each call is one unnamed statement outside of a transaction, so a frozen node holds no lock, and
/// a pooler such as PgBouncer may stand in between.
///
/// A standby or read-only server is refused, since it may answer with an old number. Of several hosts, the first
/// that allows writes is taken. Failover needs a synchronous standby, or a number can be given twice.
///
/// The table is created if it is missing. If it exists, the rights `SELECT`, `INSERT` and `UPDATE` are enough:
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
    /// A register without TLS. The connection string is a URL (`postgres://user:password@host/database`) or has
    /// the form `host=.. user=..`.
    ///
    /// # Errors
    /// The connection string is invalid, or names no host. The error does not show the password.
    pub fn new(connection_string: &str) -> io::Result<Self> {
        Self::with_tls(connection_string, NoTls)
    }

    /// A register with the TLS of a crate such as `tokio-postgres-rustls` or `postgres-native-tls`. Unless the
    /// connection string has `sslmode=require`, a server without TLS is accepted too.
    ///
    /// # Errors
    /// Those of [`PostgresRegister::new`].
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

    /// Runs a statement on a connection that no other call uses meanwhile, and returns its row.
    async fn query(&self, statement: &str, values: &Values<'_>) -> Result<Option<Row>, RegisterFailure> {
        let mut call = Call { register: self, succeeded: false };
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
        if idle.len() < IDLE {
            idle.push(connection);
        }
        Ok(row)
    }

    /// An idle connection that the server has not closed.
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
            self.query(READ, &[(&name, Type::TEXT)]).await?.ok_or("PostgreSQL: no row in the answer")?;
        if row.try_get(0).map_err(explain)? {
            self.idle().clear();
            return Err("PostgreSQL: database does not allow writes".into());
        }
        let number: i64 = row.try_get(1).map_err(explain)?;
        let number = number.try_into().map_err(|_| format!("PostgreSQL: {name} has the number {number}"))?;
        Ok((number, row.try_get(2).map_err(explain)?))
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, RegisterFailure> {
        // No row has a number beyond a bigint.
        let Ok(number) = i64::try_from(number) else { return Ok(false) };
        let statement = if number == 0 { INSERT } else { UPDATE };
        let values: &Values = &[(&name, Type::TEXT), (&number, Type::INT8), (&value, Type::BYTEA)];
        Ok(self.query(statement, values).await?.is_some())
    }
}

/// It shows nothing of the connection string: a password that lacks its escapes ends up in other fields.
impl fmt::Debug for PostgresRegister {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresRegister").finish_non_exhaustive()
    }
}

/// The parameters of a statement. With their types it need not be prepared under a name.
type Values<'a> = [(&'a (dyn ToSql + Sync), Type)];

/// A connection to the server. The call that uses it polls its traffic, so the socket closes with a dropped call.
struct Connection {
    client: Client,
    traffic: BoxFuture<'static, Result<(), tokio_postgres::Error>>,
}

/// A call in progress. If it fails or is given up, the idle connections are closed: they lead to the same server,
/// and each would cost a later call its time limit.
struct Call<'a> {
    register: &'a PostgresRegister,
    succeeded: bool,
}

impl Drop for Call<'_> {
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
    // `IF NOT EXISTS` fails if another node creates the table at the same time. Then it is there all the same.
    let created = client.batch_execute(CREATE).await;
    match client.query_typed_opt(statement, values).await {
        Err(error) if missing(&error) => created.and(Err(error)),
        answer => answer,
    }
}

/// Reads a connection string. The error quotes nothing of it, since any part may belong to the password.
fn parse(connection_string: &str) -> Result<Config, String> {
    let mut config = connection_string.parse::<Config>().map_err(|error| {
        match error.source().map(ToString::to_string).unwrap_or_default() {
            why if why.starts_with("invalid value for option") => why,
            why if why.starts_with("unknown option") => {
                "it has an option that tokio-postgres does not know".into()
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

/// An error with its cause in the text. tokio-postgres itself shows no more than "db error".
fn explain(error: tokio_postgres::Error) -> RegisterFailure {
    match (error.as_db_error(), error.source()) {
        (Some(server), _) => format!("PostgreSQL: {}", server.message()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    }
    .into()
}
