//! A lease store backed by a PostgreSQL table.

mod connect;
mod options;
mod pool;
mod reads;
mod syntax;
mod tls;
mod verifier;

use std::sync::Arc;
use std::{fmt, io};

use data_encoding::HEXLOWER;
use futures_util::FutureExt;
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::{MakeTlsConnect, TlsConnect};
use tokio_postgres::{SimpleQueryRow, Socket};

use self::connect::{Connection, Connector, describe};
use self::options::Options;
use self::pool::{Failure, OnProgress, Pool};
use self::reads::Reads;
use super::{LeaseStore, LeaseStoreError};

/// The environment variables with which libpq chooses a server. The lease store does not read their values.
const SERVER_VARIABLES: [&str; 4] = ["PGHOST", "PGHOSTADDR", "PGPORT", "PGSERVICE"];

const CREATE_TABLE: &str = "CREATE TABLE IF NOT EXISTS memberlist_register \
                      (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL)";

/// A [`LeaseStore`] backed by PostgreSQL, with one row per name in the table `memberlist_register`. Requires
/// the feature `postgres`.
///
/// The lease store connects on the first call, and reconnects after a broken connection or a cancelled call.
/// Clones share their connections: two at most, and a third while a connection is unresponsive. Each call is
/// a single message that leaves no session state, so a paused node holds no locks, and poolers such as
/// PgBouncer are supported in transaction mode. A call fails if it waits for a lock for one second.
///
/// A standby or read-only server is rejected, because it may return a stale version number. If the connection
/// string lists several hosts, the lease store uses a host that allows writes, and tries the last such host
/// first. Failover requires a synchronous standby; otherwise a version number can be issued twice.
///
/// The table is created if it is missing. If it already exists, the `SELECT`, `INSERT` and `UPDATE`
/// privileges are sufficient:
///
/// ```sql
/// CREATE TABLE memberlist_register (name text PRIMARY KEY, number bigint NOT NULL, value bytea NOT NULL)
/// ```
///
/// Creating the table requires the `CREATE` privilege on the schema, which the role's `search_path` selects. All hosts
/// must find the same table, because each table issues its own leases.
///
/// The [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/fencing.md) covers
/// failover and restores. [`new`](Self::new) lists the connection options.
///
/// The tests run against PostgreSQL 15 and PgBouncer 1.18. They use the connection string formats of RDS, Neon,
/// Supabase, Azure, Cloud SQL, Heroku and DigitalOcean, but not those services themselves.
///
/// # Failover
///
/// Every call checks that its server allows writes, even behind a pooler. After the last host that worked, the lease
/// store tries the other hosts in order. An error gives the reason for each host by its position in the list, such as
/// `host 2`. If `synchronous_commit` is `off`, the lease store turns it on for its own transactions.
///
/// # Load on the database
///
/// Each call takes one round trip, so a database that is 10 ms away serves about 200 calls per second to a
/// host. Calls are driven by their callers, so a blocked thread can hold the connections of the clones on
/// other threads.
///
/// | Situation | Result |
/// |---|---|
/// | The table or the row is locked. | The server fails the call after 1 s, and the error says that the table is locked. |
/// | A statement is slow for another reason. | The server fails the call after 1.5 s. The commit has no such limit. |
/// | The server has not responded for 2 s. | Later calls use a new connection. The call fails after 10 s. |
/// | The caller cancels a call. | The connection is closed, but counts towards the limit until the server's timeout has passed. |
/// | Reads of one name overlap. | One read is in flight. All later callers share the next read, so no caller receives a stale result. |
///
/// A locked table therefore never costs more than three connections per host. A commit that waits for a
/// missing synchronous standby keeps its backend until the standby returns. Such a commit holds its row's
/// lock, so there is at most one for each row.
///
/// Each call is one message that runs as one transaction at the isolation level `READ COMMITTED`, whatever
/// the database's default is. A serialization failure (40001) counts as a lost compare-and-swap.
#[derive(Clone)]
pub struct PostgresLeaseStore {
    pool: Arc<Pool>,
    reads: Arc<Reads>,
}

impl PostgresLeaseStore {
    /// Creates a lease store from a connection string, which is either a URL
    /// (`postgres://user:password@host/database?sslmode=require`) or has the form `host=.. user=..`.
    ///
    /// The TLS options have the same meaning as in libpq. The default, `sslmode=prefer`, uses TLS if the
    /// server offers it. `sslmode=require` always encrypts, and `sslmode=verify-full` also authenticates the
    /// server. Certificate files are read again for each new connection.
    ///
    /// # Errors
    /// Returns an error if the connection string is empty or invalid, has an unsupported option, or
    /// names a certificate file that cannot be used. The error never contains the password.
    ///
    /// # Options
    ///
    /// Surrounding whitespace, surrounding quotes and a leading `psql` are removed from the string.
    ///
    /// ```text
    /// postgresql://app:secret@db.example.com:5432/shop?sslmode=verify-full
    /// host=db.example.com dbname=shop user=app password='a secret' sslmode=require
    /// postgresql://app:secret@/shop?host=/cloudsql/project:region:instance
    /// ```
    ///
    /// - `host`, `hostaddr` and `port` name one server, or a comma-separated list for failover. A host that starts with
    ///   `/` is the directory of a Unix socket. The default is `/var/run/postgresql` if it exists, or else `/tmp`.
    /// - `user`, `password`, `dbname` and `options` work as in libpq. PgBouncer refuses most `options`.
    /// - The TLS options are `sslmode`, `ssl=true`, `sslrootcert`, `sslcert`, `sslkey`, `channel_binding`, `sslsni`,
    ///   `sslnegotiation`, `ssl_min_protocol_version` and `ssl_max_protocol_version`. The sqlx spellings `ssl-mode`,
    ///   `ssl-root-cert`, `ssl-ca`, `ssl-cert` and `ssl-key` also work.
    /// - `connect_timeout` gives the seconds for connecting to one address, including TLS and login. The default is 10,
    ///   or 3 if there are several hosts or addresses.
    /// - `keepalives`, `keepalives_idle`, `keepalives_interval`, `keepalives_count` and `tcp_user_timeout` work as in
    ///   libpq.
    /// - `application_name` and `fallback_application_name` set the name in `pg_stat_activity`. The default is
    ///   `actix-memberlist`.
    /// - `gssencmode` accepts `disable` and `prefer`. GSSAPI is not supported.
    /// - `target_session_attrs`, `load_balance_hosts`, `client_encoding`, `sslcompression`, `gsslib` and `krbsrvname`
    ///   are ignored.
    /// - Options for other clients are ignored too: `pgbouncer`, `schema=public`, `supa`, `workaround`,
    ///   `uselibpqcompat`, and the pool and cache options of Prisma, pgx and sqlx, such as `connection_limit`.
    ///
    /// Any other option is an error that names the option, unless the name could be part of an unescaped password.
    ///
    /// # TLS
    ///
    /// | `sslmode` | Encrypts | Verifies the certificate | Verifies the host name |
    /// |---|---|---|---|
    /// | `disable` | never | no | no |
    /// | `allow` | if the server refuses plaintext | if there is a root file | no |
    /// | `prefer` (default) | if a login with TLS succeeds | if there is a root file | no |
    /// | `require`, `no-verify` | always | if there is a root file | no |
    /// | `verify-ca` | always | yes | no |
    /// | `verify-full` | always | yes | yes |
    ///
    /// `require` alone does not detect an impostor. With a SCRAM password, `channel_binding=require` also authenticates
    /// the server. Unix sockets never use TLS.
    ///
    /// `sslrootcert` names a PEM file, such as your provider's CA bundle or the server's self-signed certificate. For
    /// `require` and the stronger modes, the default is `~/.postgresql/root.crt`, if that file exists.
    /// `sslrootcert=system` selects the system's roots, and implies `verify-full`.
    ///
    /// For a client certificate, set both `sslcert` and `sslkey`. The key must be an unencrypted PEM file.
    ///
    /// # Differences from libpq
    ///
    /// - If a string sets the host twice, as in `postgres://localhost/shop?host=/cloudsql/x`, the lease store
    ///   tries both hosts in order, and logs a warning. libpq uses only the last one.
    /// - `PG*` environment variables, `.pgpass` and service files do not configure the connection.
    /// - A string without a host is an error if `PGHOST`, `PGHOSTADDR`, `PGPORT` or `PGSERVICE` is set.
    /// - `PGSSLMODE` is ignored. If it asks for TLS and the string has no `sslmode`, a warning is logged.
    /// - `verify-full` without a root file uses the system's roots instead of failing.
    /// - A missing `sslrootcert` file is an error in every mode except `disable`.
    /// - A client certificate in `~/.postgresql` is used only if the string names it.
    /// - Revocation lists (`sslcrl`) are not supported.
    /// - An X.509 version 1 server certificate cannot be verified against a CA, and fails with
    ///   `UnsupportedCertVersion`. Issue the certificate again with a subject alternative name.
    pub fn new(connection_string: &str) -> io::Result<Self> {
        let options = read_options(connection_string)?;
        options.tls.check().map_err(invalid_string)?;

        let tls = Arc::new(options.tls.clone());
        let connector = Connector::new(options, move |config| tls.clone().connect(config).boxed());
        Ok(Self::from_connector(connector))
    }

    /// Creates a lease store that uses your own TLS connector, from a crate such as `postgres-native-tls`.
    /// The connector decides which certificates are trusted. A server without TLS is also accepted, unless
    /// the connection string has `sslmode=require`.
    ///
    /// Use [`new`](Self::new), unless you need another TLS library than rustls.
    ///
    /// # Errors
    /// Returns the same errors as [`PostgresLeaseStore::new`]. Options that configure the built-in connector,
    /// such as `sslmode=verify-full` and `sslrootcert`, are errors too, because they would have no effect.
    pub fn with_tls<T>(connection_string: &str, tls: T) -> io::Result<Self>
    where
        T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + Sync + 'static,
        <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
    {
        let options = read_options(connection_string)?;
        if let Some(option) = options.tls.option_for_built_in_connector() {
            return Err(invalid_string(format!(
                "`with_tls` cannot apply `{option}` to your connector; remove the option, or use `new`"
            )));
        }

        let connector = Connector::new(options, move |config| {
            let tls = tls.clone();
            async move { Connection::open(&config, tls).await.map_err(|error| describe(&error)) }.boxed()
        });
        Ok(Self::from_connector(connector))
    }

    /// Gets the password from a function, for passwords that expire, such as IAM tokens.
    ///
    /// The function is called before each new connection, and overrides the password in the connection
    /// string. If the function fails, or takes more than ten seconds, the lease store call fails. The
    /// function's error is logged and sent to peers, so it must not contain secrets.
    ///
    /// The returned lease store shares no connections with earlier clones.
    ///
    /// ```
    /// use actix_memberlist_services::PostgresLeaseStore;
    ///
    /// async fn generate_token() -> std::io::Result<String> {
    ///     Ok("a token from your provider's SDK".into())
    /// }
    ///
    /// let lease_store = PostgresLeaseStore::new("postgres://app@db.example.com/shop?sslmode=require")?
    ///     .with_password(generate_token);
    /// # Ok::<(), std::io::Error>(())
    /// ```
    #[must_use]
    #[doc(alias = "iam")]
    pub fn with_password<F, E>(self, password: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: Into<LeaseStoreError>,
    {
        let fetch_password = move || {
            let future = password();
            async move { future.await.map_err(Into::into) }.boxed()
        };
        let connector = self.pool.connector.with_password(Arc::new(fetch_password));
        Self::from_connector(connector)
    }

    fn from_connector(connector: Connector) -> Self {
        Self { pool: Arc::new(Pool::new(connector)), reads: Arc::default() }
    }
}

impl LeaseStore for PostgresLeaseStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        let pool = self.pool.clone();
        let row_name = name.to_owned();
        let read = self.reads.join_or_start(name, move |mut on_progress| {
            async move { read_row(&pool, &row_name, &mut *on_progress).await }.boxed()
        });
        read.await.map_err(store_error)
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        // No row can have a number that exceeds a `bigint`.
        let Ok(number) = i64::try_from(number) else { return Ok(false) };
        let statement = swap_statement(name, number, &value).map_err(store_error)?;

        let mut ignore_progress = |_| {};
        match run_or_create(&self.pool, &statement, &mut ignore_progress).await {
            Ok(row) => Ok(row.is_some()),
            // The transaction has lost a race and was rolled back, so the outcome is known.
            Err(error) if error.code == Some(SqlState::T_R_SERIALIZATION_FAILURE) => Ok(false),
            Err(error) => Err(store_error(error.message)),
        }
    }
}

/// Omits the connection string entirely, because parts of an unescaped password can be parsed as other
/// fields, such as the host.
impl fmt::Debug for PostgresLeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresLeaseStore").finish_non_exhaustive()
    }
}

/// Returns the statement for a compare-and-swap, which returns a row only if it has stored the value.
fn swap_statement(name: &str, number: i64, value: &[u8]) -> Result<String, String> {
    let name = literal(name)?;
    let value = format!("decode('{}', 'hex')", HEXLOWER.encode(value));

    // A name that was never written has the number 0, and no row.
    let statement = if number == 0 {
        format!(
            "INSERT INTO memberlist_register (name, number, value) VALUES ({name}, 1, {value}) \
             ON CONFLICT (name) DO NOTHING RETURNING number"
        )
    } else {
        format!(
            "UPDATE memberlist_register SET number = number + 1, value = {value} \
             WHERE name = {name} AND number = {number} RETURNING number"
        )
    };
    Ok(statement)
}

async fn read_row(pool: &Pool, name: &str, on_progress: &mut OnProgress) -> reads::Outcome {
    let statement = format!(
        "SELECT coalesce(number, 0), encode(coalesce(value, ''), 'hex') FROM memberlist_register \
         WHERE name = {}",
        literal(name)?
    );
    let row = run_or_create(pool, &statement, on_progress).await.map_err(|error| error.message)?;
    let Some(row) = row else { return Ok((0, Vec::new())) };

    let number_text = column(&row, 0)?;
    let value_hex = column(&row, 1)?;
    let number =
        number_text.parse().map_err(|_| format!("{name} has the invalid version number {number_text}"))?;
    let value = HEXLOWER
        .decode(value_hex.as_bytes())
        .map_err(|error| format!("{name} has an invalid value: {error}"))?;
    Ok((number, value))
}

fn column(row: &SimpleQueryRow, index: usize) -> Result<&str, String> {
    match row.try_get(index) {
        Ok(Some(text)) => Ok(text),
        Ok(None) | Err(_) => Err("the response lacks a column".into()),
    }
}

/// Runs a statement. If the table is missing, creates it and runs the statement again.
async fn run_or_create(
    pool: &Pool,
    statement: &str,
    on_progress: &mut OnProgress,
) -> Result<Option<SimpleQueryRow>, Failure> {
    let is_table_missing = |error: &Failure| error.code == Some(SqlState::UNDEFINED_TABLE);
    match pool.run(statement, on_progress).await {
        Err(error) if is_table_missing(&error) => {}
        result => return result,
    }

    // `IF NOT EXISTS` fails if another node creates the table concurrently. The table then exists anyway, so
    // an error of the creation counts only if the table is still missing.
    let creation = pool.run(CREATE_TABLE, on_progress).await;
    match pool.run(statement, on_progress).await {
        Err(error) if is_table_missing(&error) => {
            creation?;
            Err(error)
        }
        result => result,
    }
}

/// Quotes text as an SQL literal, because a message with several statements cannot have parameters. The `E`
/// form does not depend on `standard_conforming_strings`, and the client encoding is always UTF-8.
fn literal(text: &str) -> Result<String, String> {
    if text.contains('\0') {
        return Err(format!("the name {text:?} contains a NUL character, which a text column cannot store"));
    }

    let escaped = text.replace('\\', r"\\").replace('\'', "''");
    Ok(format!("E'{escaped}'"))
}

fn read_options(connection_string: &str) -> io::Result<Options> {
    let options = Options::parse(connection_string).map_err(invalid_string)?;

    // With such a variable, the application's other clients would use another server than the local one.
    if options.has_default_host
        && let Some(variable) = SERVER_VARIABLES.into_iter().find(|variable| is_variable_set(variable))
    {
        return Err(invalid_string(format!(
            "it names no host, and the lease store does not read {variable}; set `host`"
        )));
    }

    // This is only a warning. Using the last host, as libpq does, could make the replicas of two releases use different
    // servers.
    if options.repeats_host {
        tracing::warn!(
            "the PostgreSQL connection string sets the host twice; the lease store tries the first host \
             first, but libpq and psql use only the last one; remove one of the hosts"
        );
    }

    // This is only a warning too. A release that followed the variable could fail to connect where its predecessor did.
    if !options.has_sslmode
        && let Ok(mode) = std::env::var("PGSSLMODE")
        && ["require", "verify-ca", "verify-full"].contains(&mode.as_str())
    {
        tracing::warn!(
            mode,
            "the PostgreSQL lease store ignores PGSSLMODE; add `sslmode` to the connection string"
        );
    }
    Ok(options)
}

fn is_variable_set(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| !value.is_empty())
}

fn invalid_string(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("invalid PostgreSQL connection string: {reason}"))
}

fn store_error(reason: String) -> LeaseStoreError {
    format!("PostgreSQL: {reason}").into()
}

#[cfg(test)]
mod released {
    #[test]
    fn table_is_that_of_each_release() {
        let mut catalog = memberlist_catalog::Catalog::default();
        catalog.entry("table of the lease store").stored().constant("definition", super::CREATE_TABLE);
        catalog.assert_compatible("postgres");
    }
}
