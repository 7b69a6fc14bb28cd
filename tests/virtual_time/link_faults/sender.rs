//! A task that sends the messages of a [`Load`].

use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use actix::Recipient;
use actix_memberlist::{NodeId, Peer, PeerMessage};
use bytes::Bytes;
use memberlist_tests::campaign::{Rng, pick, spawn};
use rand::RngExt;
use tokio::task::coop::unconstrained;
use tokio::time::sleep;

use super::addresses::{Addresses, LOCATE_TIMEOUT, Locate};
use super::calls::{Call, Target};
use super::ledger::{Entry, Outcome};
use super::messages::{Command, Kind, Query};
use super::plan::{Load, Route, Size};
use super::process::{POOL, Process, node_name};

pub const FORWARDED_ADDRESS: &str = "addresses that a third node has forwarded";

/// Limits that all sending tasks of a run share.
#[derive(Default)]
pub struct Allowance {
    /// The bytes that remain for messages that are not small. This keeps a run cheap.
    pub bytes: Cell<usize>,
    pub has_ended: Cell<bool>,
}

pub struct Sender {
    task: usize,
    process: Rc<Process>,
    load: Load,
    /// The route of the current message.
    route: Route,
    rng: Rng,
    allowance: Rc<Allowance>,
    name: String,
    peer: Option<Peer>,
    addresses: Option<Addresses>,
    /// One `Recipient` for each type that the task has sent.
    recipients: Vec<Box<dyn Any>>,
}

impl Sender {
    pub fn spawn(process: Rc<Process>, load: Load, rng: Rng, allowance: Rc<Allowance>) {
        let task = process.ledger.borrow_mut().next_serial();
        let name = if load.route == Route::Pool { POOL.to_owned() } else { node_name(load.to) };
        let peer = process.peer(&name);
        let sender = Self {
            task,
            process,
            route: load.route,
            load,
            rng,
            allowance,
            name,
            peer,
            addresses: None,
            recipients: Vec::new(),
        };

        // A forced yield within a call would separate the order in the ledger from the order of sending.
        spawn(unconstrained(sender.run()));
    }

    async fn run(mut self) {
        if self.load.route == Route::Address {
            let is_probe = self.allowance.has_ended.get();
            self.addresses = self.locate().await;
            if self.allowance.has_ended.get() && !is_probe {
                return;
            }
        }

        for _ in 0..self.load.count {
            // A message is skipped if the process does not know its destination.
            let kind = pick(&mut self.rng, &self.load.kinds);
            let is_direct =
                self.load.mixes_calls && (!self.load.route.carries(kind) || self.rng.random_ratio(1, 4));
            self.route = if is_direct { self.load.route.direct() } else { self.load.route };
            match kind {
                Kind::Command(0) => self.command::<0>().await,
                Kind::Command(1) => self.command::<1>().await,
                Kind::Command(2) => self.command::<2>().await,
                Kind::Command(_) => self.command::<3>().await,
                Kind::Query(0) => self.query::<0>(kind).await,
                Kind::Query(1) => self.query::<1>(kind).await,
                Kind::Query(2) => self.query::<2>(kind).await,
                Kind::Query(_) => self.query::<3>(kind).await,
                Kind::Health => self.query::<4>(kind).await,
                Kind::Untyped => self.untyped(),
            };

            if !self.load.interval.is_zero() {
                sleep(self.load.interval).await;
            }
            if self.allowance.has_ended.get() || !self.process.node.is_running() {
                return;
            }
        }
    }

    async fn locate(&self) -> Option<Addresses> {
        let third = self.process.node.peers().into_iter().find(|peer| peer.name() != self.name);
        let peer = third.as_ref().or(self.peer.as_ref())?;
        let addresses = peer.ask(&Locate(self.name.clone()), LOCATE_TIMEOUT).await.ok()??;

        self.process.ledger.borrow_mut().findings.count(FORWARDED_ADDRESS, usize::from(third.is_some()));
        Some(addresses)
    }

    /// Returns whether the task waits for capacity. Some calls have no variant that waits.
    fn waits(&self, kind: Kind) -> bool {
        self.load.waits && kind != Kind::Untyped && !(kind.is_request() && self.load.route == Route::Address)
    }

    async fn command<const N: usize>(&mut self) -> Option<()> {
        if self.route.is_recipient() {
            let peer = self.peer.clone().filter(|_| self.load.route == Route::PeerRecipient);
            let recipient = self.recipient(|| peer.as_ref()?.recipient().ok())?;
            let call = self.begin(Kind::Command(N), peer.as_ref().map(Peer::id));
            call.queued();
            recipient.do_send(Command::<N>(call.payload()));
            call.end(Outcome::Unreported);
            return Some(());
        }

        let target = self.target()?;
        let call = self.begin_to(Kind::Command(N), &target);
        let message = Command::<N>(call.payload());
        if self.load.waits {
            call.send_wait(&target, &message).await;
        } else {
            call.send(&target, &message);
        }
        Some(())
    }

    async fn query<const N: usize>(&mut self, kind: Kind) -> Option<()> {
        if self.route.is_recipient() {
            let recipient = self.recipient(|| None)?;
            let call = self.begin(kind, None);
            call.queued();
            let response = recipient.send(Query::<N>(call.payload()));
            spawn(async move {
                match response.await {
                    Ok(response) => call.answered(Ok(response)),
                    Err(_) => call.end(Outcome::Unanswered),
                }
            });
            return Some(());
        }

        let target = self.target()?;
        let call = self.begin_to(kind, &target);
        let message = Query::<N>(call.payload());
        if self.waits(kind) {
            call.ask_wait(target, message, self.load.timeout).await;
        } else {
            call.ask(target, message, self.load.timeout);
        }
        Some(())
    }

    fn untyped(&mut self) -> Option<()> {
        let peer = self.peer.clone()?;
        let call = self.begin(Kind::Untyped, Some(peer.id()));
        let sent = peer.send_bytes(call.payload());
        call.follow(sent);

        if self.rng.random_ratio(1, 16) {
            let sent = peer.send_bytes(Bytes::new()).ok()?;
            let ledger = self.process.ledger.clone();
            ledger.borrow_mut().empty.sent += 1;
            spawn(async move {
                if sent.await.is_ok() {
                    ledger.borrow_mut().empty.acknowledged += 1;
                }
            });
        }
        Some(())
    }

    fn target<M: PeerMessage>(&self) -> Option<Target<M>> {
        if self.load.route.is_named() {
            self.process.services.as_ref()?.find(&self.name).ok().map(Target::Service)
        } else if self.load.route == Route::Address {
            let addresses = self.addresses.as_ref()?;
            Some(Target::Address(addresses.node.clone(), self.process.node.resolve(&addresses.of())))
        } else {
            self.peer.clone().map(Target::Peer)
        }
    }

    /// Returns the task's `Recipient` for `M`. The caller creates that of a peer, which only one-way types have.
    fn recipient<M>(&mut self, of_peer: impl FnOnce() -> Option<Recipient<M>>) -> Option<Recipient<M>>
    where
        M: PeerMessage + Unpin,
    {
        if let Some(known) = self.recipients.iter().find_map(|any| any.downcast_ref::<Recipient<M>>()) {
            return Some(known.clone());
        }

        let recipient = if self.load.route.is_named() {
            self.process.services.as_ref()?.recipient(&self.name, self.load.timeout).ok()?
        } else {
            of_peer()?
        };
        self.recipients.push(Box::new(recipient.clone()));
        Some(recipient)
    }

    fn begin_to<M: PeerMessage>(&mut self, kind: Kind, target: &Target<M>) -> Call {
        let call = self.begin(kind, Some(target.node()));
        if let Target::Service(service) = target {
            call.ledger.borrow_mut().entries[call.number].registration = Some(service.entry().number());
        }
        call
    }

    fn begin(&mut self, kind: Kind, to: Option<&NodeId>) -> Call {
        let size = self.draw_size();
        let has_sized_response = kind.is_request() && (self.load.has_sized_responses || self.rng.random());
        let response_size = if has_sized_response { self.draw_size() } else { 8 };

        let mut ledger = self.process.ledger.borrow_mut();
        let called = ledger.now();
        let entry = Entry {
            task: self.task,
            from: self.process.number,
            to: to.map_or_else(|| ledger.latest_process(&self.name), |id| ledger.process_of(id)),
            route: self.route,
            registration: self.addresses.as_ref().map(|addresses| addresses.generation),
            kind,
            size,
            response_size,
            waits: self.waits(kind),
            called,
            deadline: kind.is_request().then_some(called + self.load.timeout),
            queued: None,
            delivery: None,
            outcome: None,
            ended: Duration::MAX,
        };
        Call { number: ledger.called(entry), ledger: self.process.ledger.clone() }
    }

    fn draw_size(&mut self) -> usize {
        let size = pick(&mut self.rng, &self.load.sizes).draw(&mut self.rng);
        let Some(remaining) = self.allowance.bytes.get().checked_sub(size) else {
            return Size::Small.draw(&mut self.rng);
        };
        self.allowance.bytes.set(remaining);
        size
    }
}
