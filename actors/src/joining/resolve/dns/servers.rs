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
    resolver: TokioResolver,
    /// True if a query to this DNS server has timed out during the current lookup. If so, later queries try
    /// this server last.
    has_timed_out: AtomicBool,
}

/// The DNS servers of one lookup, in their configured order.
pub(super) struct Servers {
    servers: Vec<Server>,
}

type Response = io::Result<Vec<RData>>;

/// The future is boxed because [`query_in_order`] is recursive.
type QueryFuture<'a> = Pin<Box<dyn Future<Output = Response> + Send + 'a>>;

impl Servers {
    pub(super) fn new(config: &ResolverConfig, options: &ResolverOpts) -> io::Result<Self> {
        let mut servers = Vec::new();
        for server_config in &config.name_servers {
            servers.push(Server::new(server_config, options)?);
        }
        Ok(Self { servers })
    }

    /// Returns the records of a fully qualified name.
    pub(super) async fn records(&self, name: &Name, kind: RecordType) -> Response {
        let mut servers: Vec<_> = self.servers.iter().collect();
        sort_by_key(&mut servers, |server| server.has_timed_out.load(Relaxed));
        query_in_order(&servers, name, kind).await
    }
}

/// Queries the first server, and falls back to the remaining servers if it fails or is slow to respond.
fn query_in_order<'a>(servers: &'a [&'a Server], name: &'a Name, kind: RecordType) -> QueryFuture<'a> {
    Box::pin(async move {
        let Some((first, fallbacks)) = servers.split_first() else {
            return Err(io::Error::other(NO_SERVER));
        };
        let mut first_query = pin!(first.records(name, kind));
        if fallbacks.is_empty() {
            return first_query.await;
        }

        match timeout(FALLBACK_DELAY, &mut first_query).await {
            Ok(response) if is_conclusive(&response) => response,
            Ok(_failure) => query_in_order(fallbacks, name, kind).await,
            Err(_elapsed) => {
                let fallback_query = query_in_order(fallbacks, name, kind);
                race_with_fallbacks(first, first_query, fallback_query).await
            }
        }
    })
}

/// Waits for a slow server and for its fallback servers concurrently.
async fn race_with_fallbacks(
    slow_server: &Server,
    mut slow_query: impl Future<Output = Response> + Unpin,
    mut fallback_query: QueryFuture<'_>,
) -> Response {
    let fallback_error = tokio::select! {
        biased;
        response = &mut slow_query => {
            return if is_conclusive(&response) { response } else { fallback_query.await };
        }
        response = &mut fallback_query => match response {
            Ok(records) => return Ok(records),
            Err(error) => error,
        },
    };

    // If the fallback servers have failed, only the slow server can still respond.
    if !is_not_found(&fallback_error) {
        return slow_query.await;
    }

    // A fallback server has responded that the name does not exist, but the slow server may still know it.
    match timeout(NOT_FOUND_GRACE_PERIOD, slow_query).await {
        Ok(Ok(records)) => Ok(records),
        Ok(Err(_)) => Err(fallback_error),
        Err(_elapsed) => {
            slow_server.has_timed_out.store(true, Relaxed);
            Err(fallback_error)
        }
    }
}

impl Server {
    fn new(config: &NameServerConfig, options: &ResolverOpts) -> io::Result<Self> {
        // Use one hickory resolver per server. Given several servers, hickory queries two concurrently
        // and accepts the first NXDOMAIN.
        let single_server = ResolverConfig::from_name_servers(vec![config.clone()]);
        let mut builder = TokioResolver::builder_with_config(single_server, TokioRuntimeProvider::default());
        *builder.options_mut() = options.clone();

        let resolver = builder.build().map_err(to_io_error)?;
        Ok(Self { resolver, has_timed_out: AtomicBool::new(false) })
    }

    async fn records(&self, name: &Name, kind: RecordType) -> Response {
        let lookup = self.resolver.lookup(name.clone(), kind).await.map_err(to_io_error)?;
        let records: Vec<RData> = lookup.answers().iter().map(|record| record.data.clone()).collect();
        if records.is_empty() { Err(no_address()) } else { Ok(records) }
    }
}

/// Returns true if a server has returned records, or has responded that there are none.
fn is_conclusive(response: &Response) -> bool {
    match response {
        Ok(_) => true,
        Err(error) => is_not_found(error),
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
