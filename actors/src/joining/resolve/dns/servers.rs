//! Queries DNS servers in their configured order, like the system resolver. An earlier server's response
//! takes precedence.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use memberlist_protocol::internal::sort_by_key;
use tokio::time::timeout;

use crate::joining::resolve::no_address;

/// How long to wait for a DNS server before also querying the next server. With
/// [`Config::local`](crate::Config::local), a lookup times out after 1.5 s. This delay must be short enough
/// to query a third server within that time.
const FALLBACK_DELAY: Duration = Duration::from_millis(300);

/// How much longer to wait for a slow DNS server after a fallback server has reported that the name does not
/// exist. Waiting is worthwhile because the slow server may still resolve the name.
const NOT_FOUND_GRACE_PERIOD: Duration = Duration::from_millis(700);

const NO_SERVER: &str = "no DNS server is configured or reachable";

/// A DNS server, with its own sockets.
struct Server {
    dns: TokioResolver,
    /// True if a query to this DNS server has timed out during the current lookup. If so, later queries try
    /// this server last.
    timed_out: AtomicBool,
}

pub(super) struct Servers(Vec<Server>);

type QueryFuture<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<RData>>> + Send + 'a>>;

impl Servers {
    pub(super) fn new(config: &ResolverConfig, options: &ResolverOpts) -> io::Result<Self> {
        let server = |server: &NameServerConfig| {
            // Use one hickory resolver per server. Given several servers, hickory queries two concurrently
            // and accepts the first NXDOMAIN.
            let alone = ResolverConfig::from_name_servers(vec![server.clone()]);
            let mut builder = TokioResolver::builder_with_config(alone, TokioRuntimeProvider::default());
            *builder.options_mut() = options.clone();
            Ok(Server { dns: builder.build().map_err(to_io_error)?, timed_out: AtomicBool::new(false) })
        };
        config.name_servers.iter().map(server).collect::<io::Result<_>>().map(Self)
    }

    /// Returns the records of a fully qualified name.
    pub(super) async fn records(&self, name: &Name, kind: RecordType) -> io::Result<Vec<RData>> {
        let mut servers: Vec<_> = self.0.iter().collect();
        sort_by_key(&mut servers, |server| server.timed_out.load(Relaxed));
        ask(&servers, name, kind).await
    }
}

/// Queries the first server, and falls back to the remaining servers if it fails or is slow to respond.
fn ask<'a>(servers: &'a [&'a Server], name: &'a Name, kind: RecordType) -> QueryFuture<'a> {
    Box::pin(async move {
        let Some((first, others)) = servers.split_first() else {
            return Err(io::Error::other(NO_SERVER));
        };
        let mut answer = pin!(first.records(name, kind));
        if others.is_empty() {
            return answer.await;
        }
        match timeout(FALLBACK_DELAY, &mut answer).await {
            Ok(Err(failure)) if !is_not_found(&failure) => return ask(others, name, kind).await,
            Ok(answer) => return answer,
            Err(_) => {}
        }
        let mut rest = ask(others, name, kind);
        let error = tokio::select! {
            biased;
            answer = &mut answer => match answer {
                Err(failure) if !is_not_found(&failure) => return rest.await,
                answer => return answer,
            },
            found = &mut rest => match found {
                Ok(records) => return Ok(records),
                Err(error) => error,
            },
        };
        if !is_not_found(&error) {
            return answer.await;
        }
        match timeout(NOT_FOUND_GRACE_PERIOD, answer).await {
            Ok(Ok(records)) => Ok(records),
            Ok(Err(_)) => Err(error),
            Err(_) => {
                first.timed_out.store(true, Relaxed);
                Err(error)
            }
        }
    })
}

impl Server {
    async fn records(&self, name: &Name, kind: RecordType) -> io::Result<Vec<RData>> {
        let lookup = self.dns.lookup(name.clone(), kind).await.map_err(to_io_error)?;
        let records: Vec<RData> = lookup.answers().iter().map(|record| record.data.clone()).collect();
        if records.is_empty() { Err(no_address()) } else { Ok(records) }
    }
}

/// Returns true if a server responded that the name or the record does not exist.
fn is_not_found(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
}

fn to_io_error(error: NetError) -> io::Error {
    match error {
        error if error.is_no_records_found() => no_address(),
        NetError::Timeout => io::Error::new(io::ErrorKind::TimedOut, "the DNS query timed out"),
        NetError::NoConnections => io::Error::other(NO_SERVER),
        error => io::Error::other(error.to_string()),
    }
}
