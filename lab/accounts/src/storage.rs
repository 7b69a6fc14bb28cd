//! The storage process, which keeps balances and fencing tokens in SQLite, and its client.
//!
//! Each actor has its own connection, with one JSON line per request and response. Storage logs every load
//! and write with the connection's number, so the summary can detect stale writes without trusting the
//! fencing tokens.

use std::collections::HashMap;
use std::io::{self, BufRead, Write};
use std::net::{self, Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use actix_memberlist::internal::lock;
use rusqlite::{Connection, OptionalExtension, params};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::process::{Report, line};
use crate::{Error, cut};

/// The database schema. The log also serves as the list of deposits. Deposit IDs have no unique constraint,
/// so duplicates are visible.
const TABLES: &str = "
    CREATE TABLE accounts (id TEXT PRIMARY KEY, fence INTEGER NOT NULL, balance INTEGER NOT NULL DEFAULT 0);
    CREATE TABLE log (account TEXT, node INTEGER, actor INTEGER, fence INTEGER, deposit INTEGER, taken INTEGER);";
/// The load for fenced placement: stores the actor's term as the fencing token. Returns no row if a newer
/// actor owns the account.
const LOAD_FENCED: &str = "
    INSERT INTO accounts (id, fence) VALUES (?1, ?2)
    ON CONFLICT (id) DO UPDATE SET fence = ?2 WHERE fence <= ?2 RETURNING fence, balance";
/// The load for best-effort placement: increments the fencing token, so the actor that loaded last owns the
/// account.
const LOAD_BY_VIEW: &str = "
    INSERT INTO accounts (id, fence) VALUES (?1, 1)
    ON CONFLICT (id) DO UPDATE SET fence = fence + 1 RETURNING fence, balance";
/// The write of a balance. Changes no row if another actor has since loaded the account.
const WRITE: &str = "UPDATE accounts SET balance = ?3 WHERE id = ?1 AND fence = ?2";
const LOG: &str = "INSERT INTO log VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

/// The client of the storage process.
#[derive(Clone, Copy)]
pub(crate) struct Storage {
    pub(crate) addr: SocketAddr,
    /// The client's process number, which is recorded in the log.
    pub(crate) node: u32,
}

impl Storage {
    /// Raises an account's fencing token, and returns the account's row and balance.
    pub(crate) async fn load(&self, account: &str, term: Option<i64>) -> Result<(Row, i64), Error> {
        let link = self.connect().await?;
        let loaded: Option<(i64, i64)> = link.ask(Operation::Load { account: account.into(), term }).await?;
        let (fence, balance) = loaded.ok_or("a newer actor owns the account")?;
        Ok((Row { link: Rc::new(link), account: account.into(), fence }, balance))
    }

    pub(crate) async fn books(&self) -> io::Result<Books> {
        self.connect().await?.ask(Operation::Books).await
    }

    async fn connect(&self) -> io::Result<Link> {
        let stream = TcpStream::connect(self.addr).await?;
        stream.set_nodelay(true)?;
        Ok(Link { node: self.node, stream: BufReader::new(stream).into() })
    }
}

/// An actor's handle to the account row that it loaded.
pub(crate) struct Row {
    link: Rc<Link>,
    account: String,
    fence: i64,
}

impl Row {
    /// Stores a balance and the deposit's ID in one transaction. Returns false if the fencing token is stale.
    pub(crate) fn write(&self, balance: i64, deposit: i64) -> impl Future<Output = io::Result<bool>> + use<> {
        let write = Operation::Write { account: self.account.clone(), fence: self.fence, balance, deposit };
        let link = self.link.clone();
        async move { link.ask(write).await }
    }
}

/// The complete contents of storage.
#[derive(Serialize, Deserialize)]
pub(crate) struct Books {
    pub(crate) balances: HashMap<String, i64>,
    pub(crate) log: Vec<Entry>,
}

/// A load or a write in the log.
#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) account: String,
    pub(crate) node: u32,
    /// The connection number, which identifies the actor.
    pub(crate) actor: i64,
    pub(crate) fence: i64,
    /// The deposit ID for a write, or `None` for a load.
    pub(crate) deposit: Option<i64>,
    pub(crate) taken: bool,
}

#[derive(Serialize, Deserialize)]
struct Request {
    node: u32,
    /// The simulated network delay in milliseconds. Storage applies the delay, so the request arrives even if
    /// the sender has died.
    delay_ms: u64,
    operation: Operation,
}

#[derive(Serialize, Deserialize)]
enum Operation {
    Load { account: String, term: Option<i64> },
    Write { account: String, fence: i64, balance: i64, deposit: i64 },
    Books,
}

/// A connection to the storage process.
struct Link {
    node: u32,
    stream: tokio::sync::Mutex<BufReader<TcpStream>>,
}

impl Link {
    async fn ask<T: DeserializeOwned>(&self, operation: Operation) -> io::Result<T> {
        let request = Request { node: self.node, delay_ms: cut::storage_delay_ms(), operation };
        let mut stream = self.stream.lock().await;
        stream.write_all(&line(&request)?).await?;
        let mut answer = String::new();
        stream.read_line(&mut answer).await?;
        Ok(serde_json::from_str(&answer)?)
    }
}

/// Runs the storage process.
pub(crate) fn serve() -> Result<(), Error> {
    // An empty name creates a temporary database, which is deleted when the process exits.
    let database = Connection::open("")?;
    database.execute_batch(TABLES)?;
    let database = Arc::new(Mutex::new(database));
    let listener = net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    Report::Listening(listener.local_addr()?).send();
    for (actor, stream) in (0..).zip(listener.incoming()) {
        let (stream, database) = (stream?, database.clone());
        thread::Builder::new().spawn(move || {
            if let Err(error) = answer(&stream, actor, &database) {
                eprintln!("storage: {error}");
            }
        })?;
    }
    Ok(())
}

/// Serves the requests of one connection until the connection closes.
fn answer(mut stream: &net::TcpStream, actor: i64, database: &Mutex<Connection>) -> Result<(), Error> {
    for request in io::BufReader::new(stream).lines().map_while(Result::ok) {
        let Request { node, delay_ms, operation } = serde_json::from_str(&request)?;
        thread::sleep(Duration::from_millis(delay_ms));
        let answer = apply(&mut lock(database), node, actor, operation)?;
        if stream.write_all(&answer).is_err() {
            break;
        }
    }
    Ok(())
}

/// Executes and logs an operation in one transaction. Returns the serialized response.
fn apply(database: &mut Connection, node: u32, actor: i64, operation: Operation) -> Result<Vec<u8>, Error> {
    let transaction = database.transaction()?;
    let answer = match operation {
        Operation::Load { account, term } => {
            let columns = |row: &rusqlite::Row| <(i64, i64)>::try_from(row);
            let loaded = match term {
                Some(term) => transaction.query_row(LOAD_FENCED, params![account, term], columns),
                None => transaction.query_row(LOAD_BY_VIEW, params![account], columns),
            };
            let loaded = loaded.optional()?;
            let fence = term.or(loaded.map(|(fence, _)| fence));
            transaction.execute(LOG, params![account, node, actor, fence, None::<i64>, loaded.is_some()])?;
            line(&loaded)?
        }
        Operation::Write { account, fence, balance, deposit } => {
            let taken = transaction.execute(WRITE, params![account, fence, balance])? == 1;
            transaction.execute(LOG, params![account, node, actor, fence, deposit, taken])?;
            line(&taken)?
        }
        Operation::Books => line(&books(&transaction)?)?,
    };
    transaction.commit()?;
    Ok(answer)
}

fn books(database: &Connection) -> rusqlite::Result<Books> {
    let mut balances = database.prepare("SELECT id, balance FROM accounts")?;
    let balances = balances.query_map([], |row| row.try_into())?.collect::<Result<_, _>>()?;
    let mut log = database.prepare("SELECT * FROM log ORDER BY rowid")?;
    let log = log.query_map([], |row| {
        let (account, node, actor, fence, deposit, taken) = row.try_into()?;
        Ok(Entry { account, node, actor, fence, deposit, taken })
    })?;
    Ok(Books { balances, log: log.collect::<Result<_, _>>()? })
}
