//! The actor that hosts the keys of one name on one node.
//!
//! Whatever happens, it then [advances](Host::advance): it follows the view or the register, asks for
//! and releases slots, and starts and stops actors. It runs on the thread of the program's actors.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::prelude::*;
use actix_memberlist::{Cluster, Stopped, Subscription};

use self::by_register::ByRegister;
use self::by_view::ByView;
use self::hand_over::Asking;
use self::keys::Keys;
use self::leaving::Leaving;
pub(super) use self::leaving::StopHosting;
pub(super) use self::requests::RequestType;
use super::activation::{Activation, Body, Limits, Permit};
use super::clock;
use super::hosts::{Hosting, Hosts, offer_record};
use super::placement::{HostId, Rule};
use super::row::Numbering;
use super::slot::{Phase, Promise};
use super::slots::Slots;
use super::stats::{KeyedStats, SharedStats};
use crate::error::RegisterError;
use crate::inner::Inner;
use crate::registration::Registration;

mod by_register;
mod by_view;
mod hand_over;
mod keys;
mod leaving;
mod requests;

/// The longest time between two advances.
const TICK: Duration = Duration::from_millis(250);

/// The least time between two log lines about the same trouble.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// All that a host is started with.
pub(super) struct Settings {
    pub(super) name: Arc<str>,
    pub(super) hosting: Hosting,
    pub(super) numbering: Option<Numbering>,
    pub(super) limits: Limits,
    pub(super) served: Vec<RequestType>,
    /// Makes the work of each activation.
    pub(super) body: Box<dyn Fn(Rc<Activation>) -> Body>,
}

/// What says which slots a host owns.
enum Source {
    View(ByView),
    Register(ByRegister),
}

pub(super) struct Host {
    inner: Arc<Inner>,
    settings: Settings,
    /// Its entry in the registry, its handlers, and its offer while it is ready to own slots.
    entry: Registration,
    _serving: Vec<Subscription>,
    offer: Option<Registration>,
    hosts: Hosts,
    source: Source,
    permit: Rc<Permit>,
    slots: Slots,
    keys: Keys,
    asking: Asking,
    leaving: Option<Leaving>,
    /// The timer of the next advance.
    timer: Option<(Instant, SpawnHandle)>,
    stats: KeyedStats,
    published: SharedStats,
    logged: BTreeMap<&'static str, Instant>,
}

impl Host {
    /// Starts a host on the current arbiter.
    pub(super) fn start(
        inner: &Arc<Inner>,
        mut settings: Settings,
    ) -> Result<(Addr<Self>, SharedStats), RegisterError> {
        if let Some(other) = settings.hosting.rival(&inner.read(), &settings.name) {
            return Err(RegisterError::OtherPromise {
                name: settings.name.to_string(),
                node: other.node.clone(),
            });
        }
        if let Some(own) = settings.hosting.own(&inner.read(), &settings.name) {
            return Err(RegisterError::Taken(own));
        }
        settings.served.iter().try_for_each(|served| (served.check)(inner))?;
        let ctx = Context::new();
        let (addr, mut serving) = (ctx.address(), Vec::new());
        let record = settings.hosting.record(&settings.name);
        let entry = Registration::enter(inner, record, Arc::new(|| true), None, |node, number| {
            serving = Self::serve(node, number, &addr, &settings.served)?;
            Ok(None)
        })?;
        let (me, now) = (HostId::new(&entry.entry.node, entry.number()), clock::now());
        let rule = if settings.hosting == Hosting::Job { Rule::Seniority } else { Rule::Hashed };
        let (source, promise, permit) = match settings.numbering.take() {
            Some(numbering) => {
                let source = ByRegister::new(numbering, settings.hosting, &settings.name, now);
                (Source::Register(source), Promise::Numbered, Permit::Lease(Cell::new(None)))
            }
            None => {
                let permit = Permit::View { services: inner.clone(), was_out_of_touch: Cell::new(false) };
                (Source::View(ByView::new(now)), Promise::ByView, permit)
            }
        };
        let published = SharedStats::default();
        let host = Self {
            inner: inner.clone(),
            settings,
            entry,
            _serving: serving,
            offer: None,
            hosts: Hosts::default(),
            source,
            permit: Rc::new(permit),
            slots: Slots::new(me, promise, rule),
            keys: Keys::new(rule),
            asking: Asking::default(),
            leaving: None,
            timer: None,
            stats: KeyedStats::default(),
            published: published.clone(),
            logged: BTreeMap::new(),
        };
        Ok((ctx.run(host), published))
    }

    fn serve(
        node: &Cluster,
        number: u64,
        host: &Addr<Self>,
        served: &[RequestType],
    ) -> Result<Vec<Subscription>, Stopped> {
        node.before_leave(host.clone().recipient());
        let requests = served.iter().map(|served| (served.serve)(node, number, host));
        requests.chain(hand_over::serve(node, number, host)).collect()
    }

    /// Does all that is due.
    fn advance(&mut self, ctx: &mut Context<Self>) {
        let Some(node) = self.inner.node.upgrade().filter(Cluster::is_running) else { return ctx.stop() };
        let now = clock::now();
        let is_member = self.follow_instance(&node, now);
        if is_member {
            self.follow_view(&node, now, ctx);
            self.follow_register(&node, now, ctx);
        }
        self.take_steps(ctx);
        self.ask_rivals(&node, now, ctx);
        self.tell_askers(&node, now);
        self.sweep(now, ctx);
        self.follow_leave(is_member, now, ctx);
        *self.published.lock() = KeyedStats {
            open_slots: self.slots.count(Phase::Open),
            waiting_slots: self.slots.count(Phase::Waiting),
            keys: self.keys.len(),
            requests: self.keys.load.requests.get(),
            ..self.stats
        };
        self.advance_at(now + TICK, ctx);
    }

    /// Has the host advance at that time, unless it does so earlier.
    fn advance_at(&mut self, at: Instant, ctx: &mut Context<Self>) {
        if self.timer.is_some_and(|(armed, _)| armed <= at) {
            return;
        }
        let timer = ctx.run_later(at.saturating_duration_since(clock::now()), |host, ctx| {
            host.timer = None;
            host.advance(ctx);
        });
        if let Some((_, later)) = self.timer.replace((at, timer)) {
            ctx.cancel_future(later);
        }
    }

    /// Has the host advance once for all that happens in this millisecond.
    fn advance_soon(&mut self, ctx: &mut Context<Self>) {
        self.advance_at(clock::now() + Duration::from_micros(1), ctx);
    }

    /// Gives up all slots if the node has left, or is another instance. Returns whether it is a
    /// member.
    fn follow_instance(&mut self, node: &Cluster, now: Instant) -> bool {
        let local = node.view().local().clone();
        let me = HostId::new(&local.id, self.entry.number());
        // The registry follows the view a moment later.
        let is_member = local.state.is_present() && self.inner.read().id == local.id;
        if !is_member || me != self.slots.me {
            self.slots.lose_all(now);
        }
        if is_member && me != self.slots.me {
            self.slots.me = me;
            self.leaving.take_if(|leaving| !leaving.is_for_good());
            match &mut self.source {
                Source::View(by_view) => *by_view = ByView::new(now),
                Source::Register(by_register) => by_register.read_at(now),
            }
        }
        is_member
    }

    /// Enters or withdraws the offer. A host that leaves has none.
    fn set_offer(&mut self, lease: Option<Duration>) {
        let lease = lease.filter(|_| self.leaving.is_none());
        if lease.is_some() == self.offer.is_some() {
            return;
        }
        let offer = lease.map(|lease| offer_record(&self.settings.name, &self.slots.me, lease));
        let enter =
            |record| Registration::enter(&self.inner, record, Arc::new(|| true), None, |_, _| Ok(None));
        match offer.map(enter).transpose() {
            Ok(offer) => self.offer = offer,
            Err(error) => self.warn("this node cannot offer to host keyed actors", &error),
        }
        self.read_hosts();
    }

    fn read_hosts(&mut self) {
        let Settings { name, hosting, .. } = &self.settings;
        let state = self.inner.read();
        let (hosts, rival) = (Hosts::read(&state, name, &[*hosting]), hosting.rival(&state, name));
        drop(state);
        if let Source::Register(by_register) = &mut self.source
            && hosts.offers != self.hosts.offers
        {
            by_register.lease.offers_changed(clock::now());
        }
        self.hosts = hosts;
        if let Some(rival) = rival {
            let trouble = "keyed actors of one name are placed by view on some nodes and by a register on others, \
                           so keys have two actors";
            self.warn(trouble, &rival.node);
        }
    }

    /// Logs a trouble, at most once a minute. [`KeyedStats`] counts them all.
    fn warn(&mut self, trouble: &'static str, why: &dyn Display) {
        let now = clock::now();
        if self.logged.get(trouble).is_none_or(|last| now >= *last + LOG_INTERVAL) {
            self.logged.insert(trouble, now);
            let (node, name) = (self.slots.me.node(), &self.settings.name);
            tracing::warn!(node = node.name(), %name, "{trouble}: {why}");
        }
    }

    /// Reads the hosts whenever they change.
    fn watch_hosts(&mut self, mut changed: tokio::sync::watch::Receiver<()>, ctx: &mut Context<Self>) {
        self.read_hosts();
        self.advance(ctx);
        let next = async move { changed.changed().await.map(|()| changed) };
        ctx.spawn(next.into_actor(self).map(|changed, host, ctx| match changed {
            Ok(changed) => host.watch_hosts(changed, ctx),
            Err(_) => ctx.stop(),
        }));
    }
}

impl Actor for Host {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.spawn(self.entry.ended().into_actor(self).map(|_, _, ctx| ctx.stop()));
        let changed = self.inner.write().host_news(&self.settings.name);
        self.watch_hosts(changed, ctx);
    }
}

impl Drop for Host {
    /// Its actors must not outlive it: other hosts take the end of its handlers for a release.
    fn drop(&mut self) {
        self.keys.lose_all();
        *self.published.lock() = self.stats;
    }
}
