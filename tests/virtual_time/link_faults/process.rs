//! One run of the application: a node, its registry and its actors.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use actix::{Actor, Addr, Recipient};
use actix_memberlist::testing::Strikes;
use actix_memberlist::{Cluster, ClusterBuilder, Peer, PeerMessage};
use actix_memberlist_services::Services;

use super::addresses::AddressBook;
use super::ledger::SharedLedger;
use super::messages::{Command, Health, Query};
use super::plan::Plan;
use super::worker::{Stop, Worker};

/// The name under which every worker is registered, in addition to the name of its node.
pub const POOL: &str = "workers";

pub fn node_name(index: usize) -> String {
    format!("n{index:03}")
}

pub struct Process {
    /// Identifies the process in the ledger.
    pub number: usize,
    pub node: Cluster,
    pub services: Option<Services>,
    pub strikes: Strikes,
    pub work_time: Rc<Cell<Duration>>,
    pub ledger: SharedLedger,
    worker: Cell<Option<Addr<Worker>>>,
    addresses: Arc<Mutex<AddressBook>>,
}

impl Process {
    pub async fn start(builder: ClusterBuilder, plan: &Plan, ledger: SharedLedger) -> Self {
        let strikes = Strikes::default();
        let node = builder.strikes(strikes.clone()).start().await.expect("the node should start");
        let mut services = None;
        if plan.uses_services() {
            services = Some(Services::start(&node).await.expect("the registry should start"));
        }

        let number = ledger.borrow_mut().add_process(&node);
        let work_time = Rc::new(Cell::new(plan.work_time));
        let addresses = AddressBook::serve(&node);
        let process =
            Self { number, node, services, strikes, work_time, ledger, worker: Cell::new(None), addresses };
        process.serve::<Health>(process.new_worker().start().recipient());
        process
    }

    /// Stops the current worker, if any, and registers a new worker for all message types.
    pub fn replace_worker(&self, is_concurrent: bool) {
        let worker = Worker { work_time: self.work_time.clone(), is_concurrent, ..self.new_worker() }.start();
        if let Some(previous) = self.worker.replace(Some(worker.clone())) {
            previous.do_send(Stop);
        }

        self.serve_pair::<0>(&worker);
        self.serve_pair::<1>(&worker);
        self.serve_pair::<2>(&worker);
        self.serve_pair::<3>(&worker);
        self.node.serve_bytes(worker.recipient()).expect("the node should be running").detach();
    }

    /// Returns the instance of a node that this process knows, which may be stale.
    pub fn peer(&self, name: &str) -> Option<Peer> {
        let view = self.node.view();
        if view.local().name() == name {
            return Some(self.node.loopback());
        }
        self.node.peer(&view.get(name)?.id)
    }

    fn new_worker(&self) -> Worker {
        Worker {
            process: self.number,
            actor: self.ledger.borrow_mut().next_serial(),
            ledger: self.ledger.clone(),
            work_time: Rc::default(),
            is_concurrent: false,
        }
    }

    fn serve_pair<const N: usize>(&self, worker: &Addr<Worker>) {
        self.serve::<Command<N>>(worker.clone().recipient());
        self.serve::<Query<N>>(worker.clone().recipient());
    }

    fn serve<M: PeerMessage>(&self, actor: Recipient<M>) {
        if let Some(services) = &self.services {
            for name in [self.node.view().local().name(), POOL] {
                services.register::<M>(name, actor.clone()).expect("the actor should register").detach();
            }
        }
        self.addresses.lock().unwrap().expose(&self.node, actor.clone());
        self.node.serve::<M>(actor).expect("the node should be running").detach();
    }
}
