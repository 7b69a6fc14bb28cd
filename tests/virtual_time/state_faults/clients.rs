//! The clients, which send requests through the ready replicas and record the results.

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use actix_memberlist::testing::Replica;
use actix_memberlist_services::Keyed;
use futures_util::future::join_all;
use memberlist_tests::campaign::{Rng, narrate};
use memberlist_tests::{ms, secs};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::campaign::{Campaign, id};
use super::cart::{Action, AddAfter, Perform, Share};
use super::ledger::Request;
use super::plan::Fault;
use super::release::{Release, StateType};

pub const REQUEST_TIMEOUT: Duration = secs(30);

/// Too short to wait for a long poll.
const POST_TIMEOUT: Duration = secs(5);

/// A fifth of the requests go to this many keys, so that one key's requests overlap.
const HOT_KEYS: usize = 2;

impl Campaign {
    /// Sends random requests until the future is dropped.
    pub async fn send_traffic(self: &Rc<Self>, fault: Fault) {
        loop {
            self.send_random(fault, &self.plan.actions);
            let delay = self.rng.borrow_mut().random_range(Duration::ZERO..self.plan.request_interval);
            sleep(delay).await;
        }
    }

    /// Sends requests in quick succession, so that a fault finds some in flight, and finds pending reminders.
    pub async fn send_burst(self: &Rc<Self>, fault: Fault) {
        let mut actions = self.plan.actions.iter().copied();
        let reminder = actions.find(|(action, _)| matches!(action, Action::Remind(_)));
        for _ in 0..10 {
            if let Some(reminder) = reminder {
                self.send_random(fault, &[reminder]);
            }
            self.send_random(fault, &self.plan.actions);
            self.send_random(fault, &self.plan.actions);
            sleep(ms(1)).await;
        }
    }

    fn send_random(self: &Rc<Self>, fault: Fault, actions: &[(Action, u32)]) {
        let rng = &mut *self.rng.borrow_mut();
        let ready: Vec<_> = self.cluster.replicas().into_iter().filter(Replica::is_ready).collect();
        let Some(replica) = ready.choose(rng) else { return };

        let keys = if fault == Fault::Quiet { self.plan.carts / 2 } else { self.plan.keys() };
        let keys = if rng.random_ratio(1, 5) { HOT_KEYS } else { keys };
        let key = rng.random_range(0..keys);

        let is_read_only = match fault {
            // A change by this release would erase the items by design.
            Fault::Canary(Release { state_type: StateType::Renamed, .. }, _) => true,
            // Without changes, the ledger knows exactly how many states are lost.
            Fault::StopAll => true,
            Fault::Partition { is_read_only, .. } => {
                is_read_only && self.ledger.borrow().episode.faulty.contains(&id(replica.node()))
            }
            _ => false,
        };
        let (action, _) = *actions.choose_weighted(rng, |(_, weight)| *weight).unwrap();
        let action = if is_read_only || key >= self.plan.carts { Action::Read } else { action };
        let reminded = if action == Action::Cancel { self.choose_reminded_key(keys, rng) } else { None };
        self.send(replica, reminded.unwrap_or(key), action, false);
    }

    /// Returns a key below `limit` with a pending reminder, because a random key rarely has one.
    fn choose_reminded_key(&self, limit: usize, rng: &mut Rng) -> Option<usize> {
        let mut keys = BTreeSet::new();
        for request in self.ledger.borrow().requests.iter().filter(|request| request.is_acknowledged()) {
            match request.action {
                Action::Remind(_) if !request.has_sent_mail => _ = keys.insert(request.key),
                Action::Cancel => _ = keys.remove(&request.key),
                _ => {}
            }
        }
        keys.range(..limit).copied().choose(rng)
    }

    /// Adds to every cart, and reads every other key. Returns the number of the first request.
    pub async fn audit(self: &Rc<Self>) -> usize {
        let first = self.ledger.borrow().requests.len();
        for (key, replica) in (0..self.plan.keys()).zip(self.cluster.replicas().iter().cycle()) {
            let action = if key < self.plan.carts { Action::Add } else { Action::Read };
            self.send(replica, key, action, true);
        }
        self.finish_requests().await;
        first
    }

    pub async fn finish_requests(&self) {
        let requests = join_all(self.in_flight.take());
        timeout(REQUEST_TIMEOUT + secs(1), requests).await.expect("a request has outlasted its timeout");
    }

    fn send(self: &Rc<Self>, replica: &Replica, key: usize, action: Action, is_audit: bool) {
        let mut ledger = self.ledger.borrow_mut();
        let number = ledger.requests.len();
        let request = Request {
            number,
            key,
            action,
            caller: id(replica.node()),
            is_audit,
            began: Instant::now(),
            hosts: Vec::new(),
            executions: Vec::new(),
            has_sent_mail: false,
            ended: Instant::now() + REQUEST_TIMEOUT,
            result: None,
        };
        narrate(|| request.to_string());
        ledger.requests.push(request);

        let (sender, finished) = oneshot::channel();
        self.in_flight.borrow_mut().push(finished);
        let call = self.clone().call(replica.app(), number, key, action);
        replica.spawn(async move {
            call.await;
            let _ = sender.send(());
        });
    }

    async fn call(self: Rc<Self>, carts: Keyed, number: usize, key: usize, action: Action) {
        let cart = carts.at(&key.to_string());
        let mut response = pin!(async {
            match action {
                Action::Delete => cart.delete_state(REQUEST_TIMEOUT).await.map(|_| Vec::new()),
                Action::AddAfter(delay) => cart.ask(&AddAfter(number, delay), REQUEST_TIMEOUT).await,
                Action::AddShared(_) | Action::Poll(_) => {
                    cart.ask(&Share(number, action), REQUEST_TIMEOUT).await
                }
                Action::Post => cart.ask(&Perform(number, action), POST_TIMEOUT).await,
                _ => cart.ask(&Perform(number, action), REQUEST_TIMEOUT).await,
            }
        });

        // The key can move while the request waits.
        let result = loop {
            self.ledger.borrow_mut().requests[number].hosts.extend(cart.node());
            if let Ok(result) = timeout(ms(250), &mut response).await {
                break result;
            }
        };

        narrate(|| format!("key {key}: #{number} returns {result:?}"));
        let request = &mut self.ledger.borrow_mut().requests[number];
        request.hosts.extend(cart.node());
        request.ended = Instant::now();
        request.result = Some(result);
    }
}
