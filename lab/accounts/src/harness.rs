//! The first process. It starts the others, is a member that asks but hosts nothing, and prints the summary.

use std::cell::Cell;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::Cluster;
use actix_memberlist_services::{PostgresRegister, Register, Services};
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

/// The time that all deposits must succeed for the cluster to count as calm. It is more than the second for which a view
/// must stand still before the register follows it.
const CALM: Duration = Duration::from_secs(3);

/// The longest wait for a calm cluster.
const PATIENCE: Duration = Duration::from_secs(30);

/// A process that hosts accounts.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) addr: SocketAddr,
    pub(crate) process: Process,
}

/// What the processes of a run have in common.
pub(crate) struct Run {
    pub(crate) options: Options,
    name: String,
    began: Instant,
    member: Cluster,
    storage: Storage,
    notes: Notes,
    pub(crate) voters: Option<Voters>,
    /// How many nodes were started.
    started: Cell<u32>,
}

/// Makes deposits for the time that the options say, or until Ctrl-C, and checks the books.
pub(crate) async fn run(options: Options) -> Result<(), Error> {
    let name = format!("accounts-{}-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_micros(), std::process::id());
    if let Some(postgres) = &options.postgres {
        let read = timeout(PATIENCE, PostgresRegister::new(postgres)?.read(&name)).await;
        read.map_err(|_| "PostgreSQL does not answer")?.map_err(|error| error as Error)?;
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

    // The nodes end first: each deposit that they have acknowledged is then in the books.
    let ended = ended.and_then(|()| check_running(&mut nodes));
    drop(nodes);
    run.member.shutdown().await;
    let books = run.storage.books().await.map_err(|error| format!("storage does not answer: {error}"))?;
    let summary = Summary::new(&books, &run.notes.all(), &changes);
    summary.events().iter().for_each(|event| run.options.print(event));
    summary.verdict().and(ended)
}

impl Run {
    /// The address of the first process.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.member.view().local().addr
    }

    /// Starts a node with a new name.
    pub(crate) async fn start_node(&self) -> Result<Node, Error> {
        self.start(format!("node-{}", self.started.get() + 1), ANY_PORT).await
    }

    /// Starts a killed node again, with its name and address. If the port is taken by now, a new node replaces it.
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
            authority: match (&self.voters, &self.options.postgres) {
                (Some(voters), _) => voters.authority(&name),
                (None, Some(url)) => Authority::Postgres(url.clone()),
                (None, None) => Authority::View,
            },
            accounts: self.options.accounts,
        };
        let (process, addr) = Process::start(&Role::Node(settings), self.notes.clone()).await?;
        Ok(Node { name, addr, process })
    }

    /// Sees to it that the voters, if there are any, are three of these nodes.
    pub(crate) async fn keep_voters_among(&self, nodes: &[Node]) -> Result<(), Error> {
        match &self.voters {
            Some(voters) => voters.keep_among(self, nodes).await,
            None => Ok(()),
        }
    }

    /// Waits until these nodes are the members and deposits succeed, so that one change is not measured with the next.
    pub(crate) async fn settle(&self, nodes: &mut [Node]) -> Result<(), Error> {
        self.keep_voters_among(nodes).await?;
        let began = Instant::now();
        let mut complete_since = began;
        while began.elapsed() < PATIENCE {
            sleep(Duration::from_millis(100)).await;
            check_running(nodes)?;
            let peers = self.member.peers();
            let is_member = |node: &Node| {
                peers.iter().filter_map(|peer| peer.member()).any(|member| member.addr == node.addr)
            };
            if peers.len() != nodes.len() || !nodes.iter().all(is_member) {
                complete_since = Instant::now();
            }
            if complete_since.elapsed() >= CALM && self.deposits_succeed() {
                return Ok(());
            }
        }
        self.tell("unsettled", None);
        Ok(())
    }

    /// Whether the last deposits are acknowledged, apart from those that were made just now.
    fn deposits_succeed(&self) -> bool {
        let notes = self.notes.all();
        let mut last = notes::of_first_process(&notes).rev().take_while(|noted| noted.asked.elapsed() < CALM);
        last.all(|noted| noted.acknowledged.is_some() || noted.asked.elapsed() < CALM / 10)
    }

    /// Prints what happens now.
    pub(crate) fn tell(&self, event: &str, node: Option<&Node>) {
        let mut line = json!({ "event": event, "at_ms": self.began.elapsed().as_millis() });
        if let Some(node) = node {
            line["node"] = node.name.as_str().into();
        }
        self.options.print(&line);
    }
}

/// Fails if a node has ended without being told to.
fn check_running(nodes: &mut [Node]) -> Result<(), Error> {
    for node in nodes.iter_mut().filter(|node| !node.process.was_killed()) {
        if let Some(status) = node.process.ended()? {
            return Err(format!("{} has ended by itself: {status}", node.name).into());
        }
    }
    Ok(())
}
