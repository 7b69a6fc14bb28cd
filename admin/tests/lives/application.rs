//! A service with sessions, two maps, a rate limit, keyed actors, a scheduled job and a singleton.

use std::cell::Cell;
use std::rc::Rc;

use actix::{Actor, Context, Handler, Message};
use actix_memberlist::store::MemoryStore;
use actix_memberlist::{Cluster, MapOptions, PeerMessage, SharedMap};
use actix_memberlist_services::rate_limit::RateLimiter;
use actix_memberlist_services::session::{ClusterSessionStore, SessionOptions};
use actix_memberlist_services::{Keyed, MemoryLeaseStore, Run, Schedule, Services};
use memberlist_tests::campaign::spawn;
use memberlist_tests::secs;
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Cart(u32);

impl Actor for Cart {
    type Context = Context<Self>;
}

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
pub(super) struct AddItem;

impl Handler<AddItem> for Cart {
    type Result = u32;

    fn handle(&mut self, _: AddItem, _: &mut Context<Self>) -> u32 {
        self.0 += 1;
        self.0
    }
}

pub(super) struct Application {
    pub carts: Keyed,
    pub fenced_carts: Keyed,
    pub flags: SharedMap<u8, bool>,
    pub logins: SharedMap<u64, Vec<u8>>,
    pub job_runs: Rc<Cell<usize>>,
    /// The singleton holds a second strong reference while it runs.
    singleton: Rc<()>,
    _sessions: ClusterSessionStore,
    _rate_limit: RateLimiter,
}

impl Application {
    pub(super) async fn start(
        node: &Cluster,
        leases: MemoryLeaseStore,
        progress: MemoryStore,
        disk: Option<MemoryStore>,
    ) -> Self {
        let services = Services::start(node).await.unwrap();
        let job_runs = Rc::new(Cell::new(0));
        let runs = job_runs.clone();
        let job = services.schedule("report", Schedule::every(secs(10)));
        let job = job.progress_options(MapOptions::new().persist_in_memory(progress));

        let login_options = disk.into_iter().fold(MapOptions::new(), MapOptions::persist_in_memory);

        let (sessions, flags, logins, job) = tokio::join!(
            ClusterSessionStore::open_with(node, SessionOptions::new().with_readiness_check()),
            node.shared_map_with("flags", MapOptions::new()),
            node.shared_map_with("logins", login_options),
            job.start(async move |_: Run| runs.set(runs.get() + 1)),
        );
        job.unwrap().detach();

        let carts = services.keyed("cart", async |_| Ok(Cart::default())).handles::<AddItem>();
        let fenced =
            services.fenced(leases).keyed("fenced", async |_, _| Ok(Cart::default())).handles::<AddItem>();
        Self {
            carts: carts.keep_state().with_readiness_check().start().unwrap(),
            fenced_carts: fenced.start().unwrap(),
            flags: flags.unwrap(),
            logins: logins.unwrap(),
            job_runs,
            _sessions: sessions.unwrap(),
            _rate_limit: services.rate_limiter("requests", 100, secs(60)).start().unwrap(),
            singleton: start_singleton(services),
        }
    }

    /// Returns whether the replica has the singleton, keys and fenced keys.
    pub(super) fn work(&self) -> [bool; 3] {
        let has_keys = |keyed: &Keyed| keyed.stats().unwrap().open_slots > 0;
        [Rc::strong_count(&self.singleton) > 1, has_keys(&self.carts), has_keys(&self.fenced_carts)]
    }
}

fn start_singleton(services: Services) -> Rc<()> {
    let singleton = Rc::new(());
    let weak = Rc::downgrade(&singleton);
    let run = async move || {
        let _running = weak.upgrade();
        std::future::pending::<()>().await;
    };
    spawn(async move { services.while_claimed("relay", run).await });
    singleton
}
