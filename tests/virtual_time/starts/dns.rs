//! The name service and its faults.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use actix_memberlist::discover::{Resolver, Resolving};
use memberlist_tests::records::Records;
use memberlist_tests::{addr, secs};
use tokio::time::{Instant, sleep};

use super::plan::{Defect, DnsFault, DnsOutage, Plan};

pub const SERVICE_NAME: &str = "replicas.test";

/// The hosts that [`DnsFault::ExtraAddresses`] adds.
pub const EXTRA_HOSTS: Range<usize> = 200..203;

pub fn host_name(host: usize) -> String {
    format!("host-{host}.test")
}

#[derive(Clone)]
pub struct Dns(Arc<Mutex<Zone>>);

#[derive(Default)]
struct Zone {
    /// The published hosts, each with the defect of its release.
    releases: BTreeMap<usize, Option<Defect>>,
    records: Records,
    hosts_before_outage: Vec<usize>,
    has_hosts_file: bool,
    /// The latest outage and its beginning.
    outage: Option<(DnsOutage, Instant)>,
}

impl Dns {
    pub fn new(plan: &Plan) -> Self {
        let records = Records::new(plan.dns_lag, plan.dns_ttl);
        Self(Arc::new(Mutex::new(Zone { records, has_hosts_file: plan.has_hosts_file, ..Zone::default() })))
    }

    pub fn publish(&self, host: usize, defect: Option<Defect>) {
        let mut zone = self.0.lock().unwrap();
        zone.releases.insert(host, defect);
        zone.records.publish(host);
    }

    pub fn withdraw(&self, host: usize) {
        let mut zone = self.0.lock().unwrap();
        zone.releases.remove(&host);
        zone.records.withdraw(host);
    }

    /// Returns the hosts that a lookup finds now, unless there is an outage.
    pub fn published_hosts(&self) -> Vec<usize> {
        self.0.lock().unwrap().records.visible()
    }

    pub fn begin(&self, outage: DnsOutage) {
        let mut zone = self.0.lock().unwrap();
        zone.hosts_before_outage = zone.records.visible();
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
    fn visible_records(&self, fault: Option<DnsFault>) -> Vec<usize> {
        let mut zone = self.dns.0.lock().unwrap();
        let mut records = zone.records.look_up();
        match fault {
            Some(DnsFault::NotFound) => records.clear(),
            Some(DnsFault::OnlyOwn) => records.retain(|host| *host == self.host),
            Some(DnsFault::OnlyOwnRelease) => records.retain(|host| zone.releases[host] == self.defect),
            Some(DnsFault::Stale) => records.clone_from(&zone.hosts_before_outage),
            Some(DnsFault::ExtraAddresses) => records.extend(EXTRA_HOSTS),
            Some(DnsFault::Slow | DnsFault::Timeout | DnsFault::ServerFailure) | None => {}
        }
        records
    }
}

impl Resolver for HostResolver {
    fn resolve(&self, name: &str, port: u16) -> Resolving {
        if self.dns.0.lock().unwrap().has_hosts_file && name == host_name(self.host) {
            return Box::pin(std::future::ready(Ok(vec![([127, 0, 1, 1], port).into()])));
        }

        let fault = self.dns.outage().map(|outage| outage.fault);
        let mut records = self.visible_records(fault);
        records.retain(|host| name == SERVICE_NAME || name == host_name(*host));
        let addrs: Vec<_> = records.into_iter().map(|host| SocketAddr::new(addr(host).ip(), port)).collect();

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
