//! The supervisor task, which runs a host and replaces the host if it panics or its thread hangs.
//!
//! The replacement is a different host, with a new ID and a new mailbox. Peers therefore treat the old host
//! as stopped, and none of the old host's messages or actors can affect the replacement.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use actix::{Context, System};
use actix_memberlist::internal::{Backoff, can_run_actors, machine, max_message_size, now, start_system};
use actix_memberlist::{Cluster, Stopped};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{Host, HostSettings};
use crate::keyed::activation::panics::{GuardedActor, catch};
use crate::keyed::backups::server::StoreServer;
use crate::keyed::backups::store::Budget;
use crate::keyed::backups::store::expiry::AGE_DIVISOR;
use crate::keyed::clock::TICK_INTERVAL;
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::reporting::stats::{KeyedStats, SharedStats};
use crate::keyed::saved_state::MAX_SLOT_STATES;
use crate::placement::hashing::hash;
use crate::placement::offers::Hosting;
use crate::placement::stores::Profile;
use crate::registry::error::ServicesError;
use crate::registry::shared::Registry;

const MIN_RESTART_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// How long a host's own thread outlives the host, so that the last responses are sent.
const THREAD_LINGER: Duration = Duration::from_secs(1);

/// The application's handle to a running host. Dropping the handle does not stop the host.
#[derive(Clone)]
pub(crate) struct HostHandle {
    stop: watch::Sender<bool>,
    /// A channel that closes when the host's supervisor task ends.
    running: watch::Receiver<()>,
    stats: SharedStats,
}

impl HostHandle {
    /// Asks the host to hand off all slots and then stop.
    pub(crate) fn request_stop(&self) {
        self.stop.send_replace(true);
    }

    /// Waits until the host has stopped and will not be restarted.
    pub(crate) async fn ended(&self) {
        let _ = self.running.clone().changed().await;
    }

    pub(crate) fn stats(&self) -> KeyedStats {
        *self.stats.lock()
    }

    /// Returns the names of the peers from which the host is cut off, if it has not taken over its first slots yet.
    pub(crate) fn blocked_peers(&self) -> Vec<String> {
        self.stats.blocked_peers().clone()
    }
}

/// The settings and shared state that are reused each time the host is restarted.
#[derive(Clone)]
pub(super) struct HostSetup {
    pub(super) registry: Arc<Registry>,
    pub(super) settings: Rc<HostSettings>,
    pub(super) reporter: Rc<RefCell<Reporter>>,
    pub(super) stop: watch::Sender<bool>,
    /// The node's store of kept states, if the actors use `keep_state`.
    pub(super) store: Option<Rc<StoreServer>>,
}

impl HostSetup {
    fn is_stop_requested(&self) -> bool {
        *self.stop.borrow()
    }
}

/// Starts a supervised host on the current arbiter.
pub(crate) fn start_host(
    registry: &Arc<Registry>,
    settings: HostSettings,
) -> Result<HostHandle, ServicesError> {
    if !can_run_actors() {
        return Err(ServicesError::NoActixSystem);
    }
    settings.check(registry)?;
    let node = registry.node.upgrade().ok_or(Stopped)?;

    let prefix = if settings.hosting == Hosting::Singleton { "job/" } else { "" };
    let reporter = Reporter::new(&node, &format!("{prefix}{}", settings.name));
    let (running_guard, running) = watch::channel(());
    let handle = HostHandle { stop: watch::Sender::new(false), running, stats: reporter.published.clone() };

    let store = match settings.max_state_bytes {
        Some(max_bytes) => Some(start_store(registry, &node, &settings, max_bytes)?),
        None => None,
    };
    let setup = HostSetup {
        registry: registry.clone(),
        settings: Rc::new(settings),
        reporter: Rc::new(RefCell::new(reporter)),
        stop: handle.stop.clone(),
        store: store.map(Rc::new),
    };

    let first_host = Host::new(&setup)?;
    #[expect(clippy::disallowed_methods, reason = "this task catches the panics of the host")]
    actix::spawn(async move {
        supervise(first_host, &setup).await;
        drop(running_guard);
    });
    Ok(handle)
}

fn start_store(
    registry: &Arc<Registry>,
    node: &Cluster,
    settings: &HostSettings,
    max_bytes: usize,
) -> Result<StoreServer, ServicesError> {
    let lifetime = settings.limits.lifetime;
    let budget = Budget {
        max_keys: settings.max_keys,
        max_bytes,
        // A batch of backups may exceed this limit by one slot, which may be twice as large after a partition.
        max_slot_bytes: MAX_SLOT_STATES.min(max_message_size(node) / 4),
        lifetime,
        age_precision: settings.limits.idle / AGE_DIVISOR,
    };
    let profile = Profile { lifetime, machine: machine(node).map(hash) };
    StoreServer::start(registry, &settings.name, budget, profile)
}

/// Calls `start` on the current arbiter. Outside an actix system, calls it on a new thread, which ends with the host.
pub(crate) fn on_arbiter<T: Send + 'static>(
    start: impl FnOnce() -> Result<(T, HostHandle), ServicesError> + Send + 'static,
) -> Result<(T, HostHandle), ServicesError> {
    if System::is_registered() {
        return start();
    }

    // `start_system` returns the first value of the pair, and runs the thread until the second has completed.
    let start_on_new_thread = move || {
        let result = start();
        let host = result.as_ref().ok().map(|(_, host)| host.clone());
        let thread_lifetime = async move {
            if let Some(host) = host {
                host.ended().await;
                sleep(THREAD_LINGER).await;
            }
        };
        (result, thread_lifetime)
    };
    start_system("keyed host", start_on_new_thread)
        .map_err(|error| ServicesError::Thread(error.to_string()))?
}

/// Runs the first host, and a replacement after each failure. Returns when a host has stopped normally.
async fn supervise(first_host: (Context<Host>, Host), setup: &HostSetup) {
    let mut next_host = Ok(first_host);
    let mut backoff = Backoff::new(MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF);

    loop {
        let started_at = now();
        let cause = match next_host {
            Ok((ctx, host)) => match run_host(ctx, host).await {
                Ok(()) => return,
                Err(cause) => cause,
            },
            // The node has stopped.
            Err(ServicesError::Stopped(_)) => return,
            Err(error) => error.to_string(),
        };

        let delay = backoff.restart_delay(now() - started_at);
        log_failure(setup, &cause, delay);
        sleep(delay).await;

        // A new host would assign keys to a thread that is still blocked.
        while !setup.settings.runner.check_threads() && !setup.is_stop_requested() {
            sleep(TICK_INTERVAL).await;
        }
        if setup.is_stop_requested() {
            return;
        }

        setup.reporter.borrow_mut().stats.restarts += 1;
        next_host = setup.settings.check(&setup.registry).and_then(|()| Host::new(setup));
    }
}

/// Runs one host until it ends. If it has panicked or hung, returns the cause.
async fn run_host(ctx: Context<Host>, host: Host) -> Result<(), String> {
    let presence = host.permit.presence.clone();
    let mut host = GuardedActor::new(ctx, host);
    poll_fn(|cx| host.poll(cx)).await?;

    if presence.has_hung() { Err("its thread was blocked".into()) } else { Ok(()) }
}

fn log_failure(setup: &HostSetup, cause: &str, delay: Duration) {
    // The log subscriber may be what made the host panic.
    let _ = catch(|| {
        let node = setup.registry.read().id.clone();
        let name = &*setup.settings.name;
        tracing::error!(node = %node.name(), name, cause, ?delay, "host of keyed actors failed; restarting");
    });
}
