//! Logins in a shared map with a TTL, as the session store keeps them, and their ledger.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::shared_values::MissingReason;
use actix_memberlist::testing::{Replica, TestCluster};
use actix_memberlist::{Cluster, MapOptions, NodeId, SharedMap};
use memberlist_tests::{ms, secs};
use tokio::time::sleep;

const TTL: Duration = secs(86_400);
const FLUSH_TIMEOUT: Duration = secs(10);

/// The number of logins before the deploy.
const EARLY_LOGINS: u32 = 100;

/// The options of the healthy release.
pub fn options() -> MapOptions {
    MapOptions::new().ttl(TTL)
}

#[derive(Default)]
pub struct Logins {
    /// The copies on the replicas of the healthy release.
    healthy: RefCell<Vec<(NodeId, SharedMap<u32, ()>)>>,
    next: Cell<u32>,
    acknowledged: RefCell<Vec<u32>>,
    violations: RefCell<Vec<String>>,
}

impl Logins {
    /// Opens the map on a replica. Only a replica of the bad release has `other_options`.
    pub async fn open(&self, node: &Cluster, other_options: Option<MapOptions>) {
        let is_healthy = other_options.is_none();
        let map = node.shared_map_with("logins", other_options.unwrap_or_else(options)).await.unwrap();
        node.add_readiness_check(&map);
        if is_healthy {
            self.healthy.borrow_mut().push((node.view().local().id.clone(), map));
        }
    }

    /// Returns the healthy replicas that get requests, with their copies.
    fn ready(&self, cluster: &TestCluster) -> Vec<(Replica, SharedMap<u32, ()>)> {
        let healthy = self.healthy.borrow();
        let with_copy = |replica: Replica| {
            let (_, map) = healthy.iter().find(|(id, _)| *id == replica.node().view().local().id)?;
            Some((replica, map.clone()))
        };
        cluster.replicas().into_iter().filter(Replica::is_ready).filter_map(with_copy).collect()
    }

    pub async fn fill(&self, cluster: &TestCluster) {
        let (_, map) = self.ready(cluster).remove(0);
        for user in 0..EARLY_LOGINS {
            map.insert(user, ()).unwrap();
        }
        assert!(map.flush(FLUSH_TIMEOUT).await.is_complete());

        self.acknowledged.replace((0..EARLY_LOGINS).collect());
        self.next.set(EARLY_LOGINS);
    }

    /// Logs in four users a second on the healthy replicas, while `is_on`.
    pub async fn send_traffic(self: Rc<Self>, cluster: TestCluster, is_on: Rc<Cell<bool>>) {
        while is_on.get() {
            let user = self.next.get();
            self.next.set(user + 1);

            let ready = self.ready(&cluster);
            if !ready.is_empty() {
                let (replica, map) = &ready[user as usize % ready.len()];
                replica.spawn(self.clone().log_in(cluster.clone(), map.clone(), user));
            }
            sleep(ms(250)).await;
        }
    }

    async fn log_in(self: Rc<Self>, cluster: TestCluster, map: SharedMap<u32, ()>, user: u32) {
        let deadline = tokio::time::Instant::now() + FLUSH_TIMEOUT;
        if let Err(error) = map.insert(user, ()) {
            return self.violations.borrow_mut().push(format!("login {user}: {error}"));
        }
        let report = map.flush(FLUSH_TIMEOUT).await;
        // The session store accepts a flush that has given up on a crashed replica before its timeout.
        let is_refused = report.missing.iter().any(|(_, reason)| *reason != MissingReason::Timeout);
        if is_refused || deadline <= tokio::time::Instant::now() || !report.sync_state.is_synced() {
            return self.violations.borrow_mut().push(format!("login {user}: {report:?}"));
        }
        self.acknowledged.borrow_mut().push(user);
        let lacking = self.ready(&cluster).into_iter().filter(|(_, map)| !map.contains_key(&user));
        let lacking =
            lacking.map(|(replica, _)| format!("login {user} has returned before {replica:?} had it"));
        self.violations.borrow_mut().extend(lacking);
    }

    /// Checks that no login has failed, and that every healthy replica has all logins.
    pub fn audit(&self, cluster: &TestCluster) {
        let violations = self.violations.borrow();
        assert!(violations.is_empty(), "{} violations, such as {}", violations.len(), violations[0]);
        let acknowledged = self.acknowledged.borrow();
        assert!(acknowledged.len() > EARLY_LOGINS as usize + 5, "only {} logins", acknowledged.len());

        let ready = self.ready(cluster);
        assert_eq!(ready.len(), cluster.replicas().len());
        for (replica, map) in ready {
            let lost = acknowledged.iter().filter(|user| !map.contains_key(*user)).count();
            assert_eq!(lost, 0, "logins that {replica:?} has lost");
        }
    }
}
