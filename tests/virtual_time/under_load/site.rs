//! A handler and its callers, either in one actix system or on separate nodes.

use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{
    Address, AskError, Config, GracefulShutdown, LeaveReport, Peer, PeerMessage, Remote, SendError, Sent,
};
use actix_memberlist_services::{Keyed, KeyedError, Service, Services};
use memberlist_tests::log::Log;
use memberlist_tests::{World, secs};
use tokio::time::{Instant, sleep};

use super::handlers::{Handlers, Job, ListStarted, Worker};
use super::plan::{AtStop, Event, Plan, Route};
use super::uploads::serve_uploads;

const NAME: &str = "worker";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    Local,
    Remote,
}

/// The handler's address, as one sender has it.
pub enum Target<M: PeerMessage = Job> {
    Local(Recipient<M>),
    Peer(Peer),
    Named(Service<M>),
    Keyed(Keyed),
    Address(Remote<M>),
}

impl<M: PeerMessage + Sync> Target<M> {
    pub async fn ask(&self, job: M, timeout: Duration) -> Result<M::Result, AskError> {
        match self {
            Self::Local(actor) => actor.send(job).timeout(timeout).await.map_err(|_| AskError::Timeout),
            Self::Peer(peer) => peer.ask(&job, timeout).await,
            Self::Named(service) => service.ask(&job, timeout).await,
            Self::Address(remote) => remote.ask(&job, timeout).await,
            Self::Keyed(keys) => keys.at("key").ask(&job, timeout).await.map_err(|error| match error {
                KeyedError::Unknown(error) => error,
                KeyedError::Never(_) => AskError::Timeout,
            }),
        }
    }

    pub async fn send_wait(&self, job: M) -> Result<Option<Sent>, SendError> {
        match self {
            Self::Local(actor) => {
                actor.do_send(job);
                Ok(None)
            }
            Self::Peer(peer) => peer.send_wait(&job).await.map(Some),
            Self::Named(service) => service.send_wait(&job).await.map(Some),
            Self::Address(remote) => remote.send_wait(&job).await.map(Some),
            Self::Keyed(_) => unreachable!("keyed actors get only requests"),
        }
    }
}

pub type Guard = Box<dyn Send>;

pub struct Site {
    pub plan: Plan,
    pub worker: Worker,
    pub log: Log,
    /// The handler runs on node 0. A local site has no nodes.
    pub world: World,
    services: Vec<Services>,
    handlers: Handlers,
    guard: Option<Guard>,
    address: Option<Address<Job>>,
}

impl Site {
    pub async fn start(seed: u64, plan: Plan, placement: Placement, log: Log) -> Self {
        let config = Config { compress_streams: plan.has_compression, ..Config::lan() };
        let mut world = World::new(seed, config).unrecorded();
        if placement == Placement::Remote {
            plan.connections.set_window(&world);
            let senders = if plan.route == Route::Loopback { 1 } else { plan.senders };
            for index in 0..=senders {
                let builder = plan.connections.set_key(world.builder(index));
                world.nodes.push(builder.start().await.expect("the node should start"));
            }
            world.meet().await;
            serve_uploads(&world.nodes[0]);
        }

        let mut services = Vec::new();
        if matches!(plan.route, Route::Named | Route::Keyed) {
            for node in &world.nodes {
                services.push(Services::start(node).await.expect("the registry should start"));
            }
        }

        let worker = Worker::new(plan.handler);
        let handlers = worker.clone().start_handler();
        Self { plan, worker, log, world, services, handlers, guard: None, address: None }
    }

    pub async fn stop(self) {
        for node in &self.world.nodes {
            node.shutdown().await;
        }
    }

    /// Serves the handler if necessary, and returns the target of each sender.
    pub async fn targets(&mut self) -> Vec<Target> {
        if self.guard.is_none() {
            self.serve();
        }
        sleep(secs(10)).await;
        self.targets_of(&self.handlers.jobs, self.address.as_ref())
    }

    /// Serves an actor's second type until the guard is dropped, and returns the target of each sender.
    pub async fn list_targets(&self) -> (Vec<Target<ListStarted>>, Option<Guard>) {
        let lists = self.handlers.lists.as_ref().expect("the handler should be an actor");
        let (guard, address) = self.register(lists.clone()).unzip();
        sleep(secs(10)).await;
        (self.targets_of(lists, address.flatten().as_ref()), guard)
    }

    fn targets_of<M: PeerMessage>(
        &self,
        handler: &Recipient<M>,
        address: Option<&Address<M>>,
    ) -> Vec<Target<M>> {
        let target = |sender: usize| match self.plan.route {
            _ if self.world.nodes.is_empty() => Target::Local(handler.clone()),
            Route::Served => Target::Peer(self.world.peer(sender, 0)),
            Route::Loopback => Target::Peer(self.world.nodes[0].loopback()),
            Route::Named => {
                Target::Named(self.services[sender].find(NAME).expect("the name should be known"))
            }
            Route::Address => {
                let address = address.expect("the handler should be exposed");
                Target::Address(self.world.nodes[sender].resolve(address))
            }
            Route::Keyed => Target::Keyed(self.services[sender].keys(NAME)),
        };
        (1..=self.plan.senders).map(target).collect()
    }

    fn serve(&mut self) {
        let Some((guard, address)) = self.register(self.handlers.jobs.clone()) else { return };
        self.guard = Some(guard);
        self.address = address;
    }

    /// Makes a handler reachable over the plan's route. Returns `None` for a local site.
    fn register<M: PeerMessage>(&self, handler: Recipient<M>) -> Option<(Guard, Option<Address<M>>)> {
        let node = self.world.nodes.first()?;
        let mut address = None;
        let guard: Guard = match self.plan.route {
            Route::Served | Route::Loopback => Box::new(node.serve(handler).unwrap()),
            Route::Named => Box::new(self.services[0].register(NAME, handler).unwrap()),
            Route::Address => {
                let exposed = node.expose(handler).unwrap();
                address = Some(exposed.address());
                Box::new(exposed)
            }
            Route::Keyed => {
                let worker = self.worker.clone();
                let keyed = self.services[0].keyed(NAME, async move |_| Ok(worker.clone()));
                Box::new(keyed.handles::<Job>().start().unwrap())
            }
        };
        Some((guard, address))
    }

    /// Returns the report if the event is the shutdown of a node.
    pub async fn apply(&mut self, event: Event) -> Option<LeaveReport> {
        match event {
            Event::None => {}
            Event::Stall(duration) => self.worker.work().stalled_until = Some(Instant::now() + duration),
            Event::DropGuard => self.guard = None,
            Event::ServeAgain => {
                self.guard = None;
                self.serve();
            }
            Event::ReplaceHandler => {
                self.handlers = self.worker.clone().start_handler();
                self.serve();
            }
            Event::Shutdown(at_stop) => return self.shut_down(at_stop).await,
        }
        None
    }

    async fn shut_down(&mut self, at_stop: AtStop) -> Option<LeaveReport> {
        let shutdown = GracefulShutdown::manual(self.world.nodes.first()?);
        let application = async {
            shutdown.begin();
            shutdown.stop_serving().await;
            match at_stop {
                AtStop::Nothing => {}
                AtStop::DropGuard => self.guard = None,
                AtStop::DropReceiver => {
                    self.handlers.receiver.take().expect("the handler is a channel").abort()
                }
            }
            Ok(())
        };
        Some(shutdown.run(application).await.expect("the shutdown should succeed"))
    }
}
