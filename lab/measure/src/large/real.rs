//! Real peers for the measured node, running in this process.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use actix::clock::sleep;
use actix::{Arbiter, ArbiterHandle};
use actix_memberlist::{Broadcast, Cluster, Config, Until};
use futures_util::future::try_join_all;

use super::subject::{Subject, payload};
use super::{Peers, cast};
use crate::{Access, Error, Options, TIMEOUT};

const ANY_PORT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

pub(super) struct Nodes {
    config: Config,
    access: Access,
    arbiter: ArbiterHandle,
    nodes: RefCell<Vec<Cluster>>,
    /// The member that departs next, and the number of the next member to join.
    guest: Cell<Option<Cluster>>,
    next: Cell<usize>,
    /// The number of the member that broadcasts next.
    origin: Cell<usize>,
}

impl Nodes {
    /// Starts all members except the measured node, and waits until their joins have been gossiped.
    pub(super) async fn start(options: &Options) -> Result<Self, Error> {
        crate::raise_open_files(options.members);
        let (config, arbiter, count) = (options.config.clone(), Arbiter::new().handle(), options.members - 1);
        let access = Access { key: options.access.key.clone(), ..Access::default() };
        let (nodes, guest, origin) = Default::default();
        let this = Self { config, access, arbiter, nodes, guest, next: count.into(), origin };
        let first = this.node(0, ANY_PORT).await?;
        this.nodes.borrow_mut().push(first);
        let others = try_join_all((1..count).map(|i| this.node(i, ANY_PORT))).await?;
        try_join_all(others.iter().map(|node| node.ready(Until::Members(count), TIMEOUT))).await?;
        while others.iter().any(|node| node.metrics().broadcasts_queued > 0) {
            sleep(Duration::from_millis(500)).await;
        }
        this.nodes.borrow_mut().extend(others);
        Ok(this)
    }

    async fn node(&self, i: usize, addr: SocketAddr) -> Result<Cluster, Error> {
        let builder =
            Cluster::builder(cast::name(i)).config(self.config.clone()).arbiter(self.arbiter.clone());
        let builder = if i == 0 { builder } else { builder.seeds(self.seed()) };
        Ok(self.access.apply_credentials(builder).bind_addr(addr).start().await?)
    }
}

impl Peers for Nodes {
    fn seed(&self) -> String {
        self.nodes.borrow()[0].view().local().addr.to_string()
    }

    async fn churn(&self) -> Result<(), Error> {
        match self.guest.take() {
            Some(guest) if !self.next.get().is_multiple_of(2) => guest.shutdown().await,
            Some(guest) => drop(actix::spawn(async move {
                let _ = guest.leave(TIMEOUT).await;
                guest.shutdown().await;
            })),
            None => self.guest.set(Some(self.node(self.next.replace(self.next.get() + 1), ANY_PORT).await?)),
        }
        Ok(())
    }

    async fn restart(&self, count: usize) -> Result<(), Error> {
        let restarts = (1..=count).map(async |i| {
            let old = self.nodes.borrow()[i].clone();
            old.shutdown().await;
            let new = self.node(i, old.view().local().addr).await?;
            self.nodes.borrow_mut()[i] = new;
            Ok::<_, Error>(())
        });
        try_join_all(restarts).await.map(drop)
    }

    async fn broadcast(&self, subject: &Subject) -> Result<Duration, Error> {
        sleep(Duration::from_secs(1)).await;
        let origin =
            self.nodes.borrow().iter().cycle().nth(self.origin.replace(self.origin.get() + 7)).cloned();
        let origin = origin.ok_or("no member")?;
        origin.broadcast_bytes(Broadcast::new(payload()))?;
        subject.heard().await
    }
}
