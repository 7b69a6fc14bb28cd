//! The name service and its faults.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use actix_memberlist::{Resolver, Resolving};
use memberlist_tests::{addr, secs};
use tokio::time::{Instant, sleep};

use super::plan::{Defect, DnsFault, DnsOutage};

pub const SERVICE_NAME: &str = "replicas.test";

/// The hosts that [`DnsFault::ExtraAddresses`] adds.
pub const EXTRA_HOSTS: Range<usize> = 200..203;

pub fn host_name(host: usize) -> String {
    format!("host-{host}.test")
}

/// The published hosts, each with the defect of its release.
type Records = BTreeMap<usize, Option<Defect>>;

#[derive(Clone, Default)]
pub struct Dns(Arc<Mutex<Zone>>);

#[derive(Default)]
struct Zone {
    records: Records,
    records_before_outage: Records,
    /// The latest outage and its beginning.
    outage: Option<(DnsOutage, Instant)>,
}

impl Dns {
    pub fn publish(&self, host: usize, defect: Option<Defect>) {
        self.0.lock().unwrap().records.insert(host, defect);
    }

    pub fn withdraw(&self, host: usize) {
        self.0.lock().unwrap().records.remove(&host);
    }

    pub fn published_hosts(&self) -> Vec<usize> {
        self.0.lock().unwrap().records.keys().copied().collect()
    }

    pub fn begin(&self, outage: DnsOutage) {
        let mut zone = self.0.lock().unwrap();
        zone.records_before_outage = zone.records.clone();
        zone.outage = Some((outage, Instant::now()));
    }

    /// Returns the outage that is in progress.
    pub fn outage(&self) -> Option<DnsOutage> {
        let (outage, began) = self.0.lock().unwrap().outage?;
        (began.elapsed() < outage.duration).then_some(outage)
    }

    pub fn resolver(&self, host: usize, defect: Option<Defect>) -> impl Resolver + use<> {
        HostResolver { dns: self.clone(), host, defect }
    }
}

struct HostResolver {
    dns: Dns,
    host: usize,
    defect: Option<Defect>,
}

impl HostResolver {
    fn visible_records(&self, fault: Option<DnsFault>) -> Records {
        let zone = self.dns.0.lock().unwrap();
        let mut records = zone.records.clone();
        match fault {
            Some(DnsFault::NotFound) => records.clear(),
            Some(DnsFault::OnlyOwn) => records.retain(|host, _| *host == self.host),
            Some(DnsFault::OnlyOwnRelease) => records.retain(|_, defect| *defect == self.defect),
            Some(DnsFault::Stale) => records.clone_from(&zone.records_before_outage),
            Some(DnsFault::ExtraAddresses) => records.extend(EXTRA_HOSTS.map(|host| (host, None))),
            Some(DnsFault::Slow | DnsFault::Timeout | DnsFault::ServerFailure) | None => {}
        }
        records
    }
}

impl Resolver for HostResolver {
    fn resolve(&self, name: &str, port: u16) -> Resolving {
        let fault = self.dns.outage().map(|outage| outage.fault);
        let mut records = self.visible_records(fault);
        records.retain(|host, _| name == SERVICE_NAME || name == host_name(*host));
        let addrs: Vec<_> = records.into_keys().map(|host| SocketAddr::new(addr(host).ip(), port)).collect();

        Box::pin(async move {
            match fault {
                Some(DnsFault::Slow) => sleep(secs(3)).await,
                Some(DnsFault::Timeout) => std::future::pending().await,
                Some(DnsFault::ServerFailure) => return Err(io::Error::other("the server failed")),
                _ => {}
            }
            if addrs.is_empty() { Err(io::ErrorKind::NotFound.into()) } else { Ok(addrs) }
        })
    }
}
