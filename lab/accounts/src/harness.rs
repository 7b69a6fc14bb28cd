//! The harness process. The harness starts the child processes, joins the cluster as a client that hosts no
//! accounts, and prints the summary.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist_services::{LeaseStore, PostgresLeaseStore, Services};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::node::{self, Authority, Settings};
use crate::notes::{self, Asker, Notes};
use crate::options::Options;
use crate::process::{Process, Role};
use crate::storage::Storage;
use crate::summary::{Change, Summary};
use crate::voters::Voters;
use crate::{Error, chaos};

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

/// How long all deposits must succeed for the cluster to count as settled. Longer than the one second that a
/// view must be stable before the lease store follows it.
const STABLE_PERIOD: Duration = Duration::from_secs(3);

/// Timeout for the cluster to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A process that hosts accounts.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    pub(crate) process: Process,
}

/// The state of a run.
pub(crate) struct Run {
    pub(crate) options: Options,
    name: String,
    began: Instant,
    member: Cluster,
    storage: Storage,
    notes: Notes,
    pub(crate) voters: Option<Voters>,
    /// The number of node processes started so far.
    started: Cell<u32>,
}

/// Makes deposits for the configured duration or until Ctrl-C, then verifies the balances.
pub(crate) async fn run(options: Options) -> Result<(), Error> {
    let name = format!("accounts-{}-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros(), std::process::id());
    if let Some(postgres) = &options.postgres {
        let read = timeout(SETTLE_TIMEOUT, PostgresLeaseStore::new(postgres)?.read(&name)).await;
        read.map_err(|_| "timed out connecting to PostgreSQL")?.map_err(|error| error as Error)?;
    }
    if let Some(kubernetes) = &options.kubernetes {
        let lease = format!("{name}/keyed/account");
        kubernetes.lease_store()?.create(&lease).await.map_err(|error| error as Error)?;
    }
    let notes = Notes::default();
    let (_storage, addr) = Process::start(&Role::Storage, notes.clone()).await?;
    let member = node::builder(&name, "asker", ANY_PORT).start().await?;
    let services = Services::start(&member).await?;
    let accounts = services.keys("account");
    let storage = Storage { addr, node: 0 };
    let voters = options.raft.then(|| Voters::new(&member, &name));
    let run =
        Run { options, name, began: Instant::now(), member, storage, notes, voters, started: Cell::new(0) };
    let mut nodes = Vec::new();
    for _ in 0..run.options.nodes {
        nodes.push(run.start_node().await?);
    }

    let (mut changes, stop) = (Vec::<Change>::new(), Cell::new(false));
    let asker = Asker { process: 0, accounts: run.options.accounts, per_second: run.options.rate };
    let asking = asker.run(&accounts, &stop, |note| run.notes.add(note));
    let timed = async {
        run.settle(&mut nodes).await?;
        let length = Duration::from_secs(run.options.seconds.into());
        timeout(length, chaos::run(&run, &mut nodes, &mut changes)).await.unwrap_or(Ok(()))
    };
    let changing = async {
        let ended = tokio::select! {
            ended = timed => ended,
            interrupted = tokio::signal::ctrl_c() => interrupted.map_err(Error::from),
        };
        stop.set(true);
        ended
    };
    let ((), ended) = tokio::join!(asking, changing);

    // Stop the nodes first, so that every acknowledged deposit is in storage before the balances are read.
    let ended = ended.and_then(|()| check_running(&mut nodes));
    drop(nodes);
    run.member.shutdown().await;
    let books = run.storage.books().await.map_err(|error| format!("failed to read from storage: {error}"))?;
    let summary = Summary::new(&books, &run.notes.all(), &changes);
    summary.events().iter().for_each(|event| run.options.print(event));
    summary.verdict().and(ended)
}

impl Run {
    /// Returns the address of the harness's node.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.member.view().local().addr
    }

    /// Starts a node with a new name.
    pub(crate) async fn start_node(&self) -> Result<Node, Error> {
        self.start(format!("node-{}", self.started.get() + 1), ANY_PORT).await
    }

    /// Restarts a killed node with the same name and address. If the port is in use, starts a new node
    /// instead.
    pub(crate) async fn restart(&self, node: &Node) -> Result<Node, Error> {
        if std::net::UdpSocket::bind(node.addr).and(std::net::TcpListener::bind(node.addr)).is_err() {
            return self.start_node().await;
        }
        self.start(node.name.clone(), node.addr).await
    }

    async fn start(&self, name: String, bind: SocketAddr) -> Result<Node, Error> {
        self.started.set(self.started.get() + 1);
        let settings = Settings {
            run: self.name.clone(),
            name: name.clone(),
            process: self.started.get(),
            bind,
            seed: self.addr(),
            storage: self.storage.addr,
            authority: match (&self.voters, &self.options.postgres, &self.options.kubernetes) {
                (Some(voters), ..) => voters.authority(&name),
                (None, Some(url), _) => Authority::Postgres(url.clone()),
                (None, None, Some(kubernetes)) => Authority::Kubernetes(kubernetes.clone()),
                (None, None, None) => Authority::View,
            },
            accounts: self.options.accounts,
        };
        let (process, addr) = Process::start(&Role::Node(Box::new(settings)), self.notes.clone()).await?;
        Ok(Node { name, addr, process })
    }

    /// Ensures that all three Raft voters are among `nodes`. Does nothing in a run without Raft.
    pub(crate) async fn keep_voters_among(&self, nodes: &[Node]) -> Result<(), Error> {
        match &self.voters {
            Some(voters) => voters.keep_among(self, nodes).await,
            None => Ok(()),
        }
    }

    /// Waits until the members are exactly `nodes` and deposits succeed, so that consecutive changes are
    /// measured separately.
    pub(crate) async fn settle(&self, nodes: &mut [Node]) -> Result<(), Error> {
        self.keep_voters_among(nodes).await?;
        let began = Instant::now();
        let mut complete_since = began;
        while began.elapsed() < SETTLE_TIMEOUT {
            sleep(Duration::from_millis(100)).await;
            check_running(nodes)?;
            let peers = self.member.peers();
            let is_member = |node: &Node| {
                peers.iter().filter_map(|peer| peer.member()).any(|member| member.addr == node.addr)
            };
            if peers.len() != nodes.len() || !nodes.iter().all(is_member) {
                complete_since = Instant::now();
            }
            if complete_since.elapsed() >= STABLE_PERIOD && self.deposits_succeed() {
                self.tell("settled", None);
                return Ok(());
            }
        }
        self.tell("unsettled", None);
        Ok(())
    }

    /// Returns whether all recent deposits were acknowledged, ignoring the very latest, which may be in
    /// flight.
    fn deposits_succeed(&self) -> bool {
        let notes = self.notes.all();
        let mut last =
            notes::of_harness(&notes).rev().take_while(|noted| noted.asked.elapsed() < STABLE_PERIOD);
        last.all(|noted| noted.acknowledged.is_some() || noted.asked.elapsed() < STABLE_PERIOD / 10)
    }

    /// Prints an event with the time since the start of the run.
    pub(crate) fn tell(&self, event: &str, node: Option<&Node>) {
        let mut line = json!({ "event": event, "at_ms": self.began.elapsed().as_millis() });
        if let Some(node) = node {
            line["node"] = node.name.as_str().into();
        }
        self.options.print(&line);
    }
}

/// Returns an error if a node has exited unexpectedly.
fn check_running(nodes: &mut [Node]) -> Result<(), Error> {
    for node in nodes.iter_mut().filter(|node| !node.process.was_killed()) {
        if let Some(status) = node.process.ended()? {
            return Err(format!("{} exited unexpectedly: {status}", node.name).into());
        }
    }
    Ok(())
}
