//! The deployment of one run: its network, its hosts and its running replicas.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use actix::Arbiter;
use actix_memberlist::internal::builder_from_variables;
use actix_memberlist::store::MemoryStore;
use actix_memberlist::testing::memory::{Link, MemoryNetwork};
use actix_memberlist::{ClusterBuilder, Key};
use actix_memberlist_services::MemoryLeaseStore;
use futures_util::future::join_all;
use memberlist_protocol::snapshot::Snapshot;
use memberlist_tests::addr;
use memberlist_tests::campaign::{Findings, Rng, Script, narrate};
use memberlist_tests::one_way::Firewalls;
use rand::RngExt;

use super::checks::Verdict;
use super::dns::{Dns, EXTRA_HOSTS, SERVICE_NAME, host_name};
use super::jobs::Occurrences;
use super::plan::{Defect, Episode, Plan, SeedList};
use super::replica::Replica;
use crate::singletons::Form;

/// The seeds name no port, so a replica that listens on this port also dials it.
const WRONG_PORT: u16 = 7000;

pub struct Campaign {
    pub plan: Plan,
    pub rng: Rng,
    pub dns: Dns,
    /// The runs of the scheduled job since replicas last stopped or had an excuse.
    pub occurrences: Occurrences,
    pub replicas: Vec<Replica>,
    pub firewalls: Firewalls,
    network: MemoryNetwork,
    leases: MemoryLeaseStore,
    rejoin_files: BTreeMap<usize, MemoryStore>,
    /// The number of hosts that have been used.
    hosts: usize,
    findings: Findings,
}

impl Campaign {
    fn new(seed: u64, plan: Plan, rng: Rng) -> Self {
        let network = MemoryNetwork::new(seed);
        network.set_default(Link { latency: plan.max_latency / 4..plan.max_latency, ..Link::default() });

        Self {
            plan,
            rng,
            dns: Dns::new(&plan),
            occurrences: Occurrences::default(),
            replicas: Vec::new(),
            firewalls: Firewalls::new(&network),
            network,
            leases: MemoryLeaseStore::default(),
            rejoin_files: BTreeMap::new(),
            hosts: plan.replicas + plan.dead_addresses,
            findings: Findings::default(),
        }
    }

    pub async fn run(script: Script<Plan, Episode>) -> Findings {
        let mut campaign = Self::new(script.seed, script.plan, script.rng);
        if let Err((check, violation)) = campaign.run_episodes(script.steps).await {
            campaign.findings.fail(check, || violation);
        }
        campaign.findings
    }

    async fn run_episodes(&mut self, later_episodes: Vec<Episode>) -> Verdict {
        narrate(|| format!("{:?}", self.plan));
        for host in EXTRA_HOSTS {
            self.network.unplug(addr(host));
        }
        for host in self.first_hosts() {
            self.make_idle(host);
        }
        for host in self.first_hosts().skip(self.plan.replicas) {
            self.dns.publish(host, None);
        }

        for episode in [Episode::FirstStart(self.plan.first_start)].into_iter().chain(later_episodes) {
            narrate(|| format!("{episode:?}"));
            self.run_episode(episode).await?;
        }

        for Replica { jobs, .. } in &self.replicas {
            self.findings.count("scheduled runs", jobs.scheduled_runs.get());
            for form in Form::ALL {
                self.findings.count(format!("turns of {form:?}"), jobs.singletons.turns(form));
            }
        }
        Ok(())
    }

    /// Returns the hosts of a fixed seed list: those of the first replicas, followed by the dead addresses.
    pub fn first_hosts(&self) -> Range<usize> {
        0..self.plan.replicas + self.plan.dead_addresses
    }

    pub fn new_hosts(&mut self, count: usize) -> Vec<usize> {
        self.hosts += count;
        (self.hosts - count..self.hosts).collect()
    }

    /// Returns the running replicas that have this defect.
    pub fn group(&self, defect: Option<Defect>) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(move |replica| replica.defect == defect)
    }

    pub fn healthy(&self) -> impl Iterator<Item = &Replica> {
        self.group(None)
    }

    pub async fn start_replica(&mut self, host: usize, defect: Option<Defect>) {
        narrate(|| format!("n{host} starts at {} with defect {defect:?}", addr(host).ip()));
        self.connect(host, defect);
        self.dns.publish(host, defect);

        let mut builder = self.builder(host, defect).rng_seed(self.rng.random());
        if self.plan.has_rejoin_files {
            builder = builder.memory_store(self.rejoin_files.entry(host).or_default());
        }

        let rejoin_file = self.rejoin_files.get(&host).and_then(MemoryStore::record);
        let mut replica = Replica::start(builder, host, defect).await;
        replica.has_rejoin_file =
            rejoin_file.is_some_and(|file| !Snapshot::decode(&file).unwrap().peers.is_empty());

        // The platform probes before the application has started.
        replica.is_ready();
        replica.start_jobs(self.occurrences.clone());
        if self.plan.has_work {
            let leases = self.plan.is_fenced.then(|| self.leases.clone());
            replica.start_application(self.plan.keeps_state, leases);
        }
        self.replicas.push(replica);
    }

    fn builder(&self, host: usize, defect: Option<Defect>) -> ClusterBuilder {
        let mut bind_addr = addr(host);
        if defect == Some(Defect::WrongPort) {
            bind_addr.set_port(WRONG_PORT);
        }

        let builder = self
            .builder_from_env(host)
            .bind_addr(bind_addr)
            .network(self.firewalls.network())
            .resolver(self.dns.resolver(host, defect))
            .arbiter(Arbiter::current())
            .without_watchdog();
        let builder = self.plan.environment.prepare(&self.network, bind_addr, builder);

        let key = |byte| Key::from_bytes(&[byte; 32]).unwrap();
        match defect {
            Some(Defect::WrongKey) => builder.key(key(2)),
            Some(Defect::NoKey) => builder.plaintext(),
            Some(Defect::WrongLabel) => builder.key(key(1)).label("other"),
            _ => builder.key(key(1)),
        }
    }

    /// Configures a replica as a Helm chart does, which passes unset values as empty variables.
    fn builder_from_env(&self, host: usize) -> ClusterBuilder {
        let seeds: Option<Vec<_>> = match self.plan.seed_list {
            SeedList::Empty => None,
            SeedList::Addresses => Some(self.first_hosts().map(|host| addr(host).ip().to_string()).collect()),
            SeedList::HostNames => Some(self.first_hosts().map(host_name).collect()),
            SeedList::Service => Some(vec![SERVICE_NAME.to_owned()]),
        };

        let mut variables = vec![("NAME", format!("n{host}"))];
        variables.extend(seeds.map(|seeds| ("JOIN", seeds.join(","))));
        variables
            .extend(["ADVERTISE", "BOOTSTRAP", "LABEL", "REJOIN_FILE"].map(|name| (name, String::new())));
        let variables =
            variables.into_iter().map(|(name, value)| (format!("MEMBERLIST_{name}").into(), value.into()));
        builder_from_variables(variables).unwrap()
    }

    /// Connects a host to the network, behind the firewalls that its release has.
    fn connect(&self, host: usize, defect: Option<Defect>) {
        for addr in ports(host) {
            self.network.plug_in(addr);
        }
        if let Some(Defect::Firewall(blocked)) = defect {
            self.firewalls.block(addr(host), Some(blocked));
        }

        for other in &self.replicas {
            let is_cut = (defect == Some(Defect::Partition)) != (other.defect == Some(Defect::Partition));
            self.set_cut(host, other.host, is_cut);
        }
    }

    pub fn set_cut(&self, host: usize, other: usize, is_cut: bool) {
        if is_cut {
            self.network.partition(&[addr(host)], &[addr(other)]);
        } else {
            self.network.heal_link(addr(host), addr(other));
            self.network.heal_link(addr(other), addr(host));
        }
    }

    pub async fn stop_replicas(&mut self, hosts: &[usize], is_graceful: bool) {
        narrate(|| format!("the replicas {hosts:?} stop"));
        let stopping: Vec<_> =
            self.replicas.extract_if(.., |replica| hosts.contains(&replica.host)).collect();

        join_all(stopping.into_iter().map(|replica| replica.stop(is_graceful))).await;
        self.occurrences.borrow_mut().clear();
        for host in hosts {
            self.make_idle(*host);
            if is_graceful || !self.plan.lists_lost_pods {
                self.dns.withdraw(*host);
            }
        }
    }

    fn make_idle(&self, host: usize) {
        self.firewalls.block(addr(host), None);
        for other in 0..self.hosts {
            self.set_cut(host, other, false);
        }
        if self.plan.are_idle_hosts_silent {
            for addr in ports(host) {
                self.network.unplug(addr);
            }
        }
    }

    pub fn count(&mut self, name: &'static str) {
        self.findings.count(name, 1);
    }
}

fn ports(host: usize) -> [SocketAddr; 2] {
    [addr(host), SocketAddr::new(addr(host).ip(), WRONG_PORT)]
}
