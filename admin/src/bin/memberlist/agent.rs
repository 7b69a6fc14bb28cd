//! The `agent` command, which runs a standalone node until it receives a signal or is asked to leave.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use actix_memberlist::metrics::{Sample, Value};
use actix_memberlist::{Cluster, Metrics, Replay};
use actix_memberlist_admin::internal::{Serving, listen_http, sockets};
use actix_memberlist_admin::{Admin, LogLines};
use futures_util::StreamExt;
use sd_notify::NotifyState;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{interval, timeout};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{fmt, registry, reload};

use crate::client::Target;
use crate::output::{Failure, print_object};
use crate::reload::Reload;
use crate::settings::{Options, Settings};
use crate::{startup, variables};

/// Maximum time to spend notifying peers that this node is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A signal that arrives within this time of the first signal is a duplicate. For example, `timeout` signals
/// both its child and the child's process group.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(1);

/// Interval between checks of the certificate files, and between attempts to write an outdated tags file.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The conventional exit status of a process terminated by SIGINT.
const INTERRUPTED: i32 = 130;

pub(crate) async fn run(options: Options, target: Target, json: bool) -> Result<(), Failure> {
    // Install this handler first, because SIGUSR1 terminates the process by default.
    let user = handle_signal(SignalKind::user_defined1())?;
    let (settings, lines) = (Settings::of(options.clone(), &target)?, LogLines::default());
    // If standard error is a full disk or a closed pipe, log lines are dropped and the agent keeps running.
    let own = fmt::layer().with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false);
    let (filter, log) = reload::Layer::new(settings.log.clone());
    registry().with(own.with_filter(filter)).with(lines.layer()).init();
    let mut signals = Signals::new(user)?;
    let mut reload = Reload::new(options, target, &settings, log);
    let (socket, access) = (settings.socket.clone(), settings.access.clone());
    variables::warn_about_mistakes();
    if let Some(key) = &settings.key {
        key.warn_if_phrase();
    }
    if let Some(file) = settings.readable_key_file() {
        tracing::warn!(file = %file.display(), "the key file is readable by other users");
    }
    // Bind before the node starts, so that an agent that fails here never appears in the cluster.
    let listener =
        sockets::listen(&socket).map_err(|error| startup::io_failure(&error, error.to_string()))?;
    let bind = |addr| {
        listen_http(addr).map_err(|error| startup::io_failure(&error, format!("--http {addr}: {error}")))
    };
    let http = settings.http.map(bind).transpose()?;

    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }
    let (tags, addresses) = (reload.tags().clone(), settings.addresses.clone());
    let builder = tags
        .lock()
        .tags()
        .iter()
        .fold(settings.into_builder(), |builder, (name, value)| builder.tag(name, value));
    let node = builder.start().await.map_err(|error| startup::node_failure(&error, &addresses))?;
    let mut admin = Admin::new(&node).map_err(Failure::refused)?.with_logs(&lines);
    if tags.lock().has_file() {
        admin = admin.with_saved_tags(move |node| tags.save(node));
    }
    let addrs: Vec<_> = http.iter().filter_map(|listener| listener.local_addr().ok()).collect();
    print_started(&node, &socket, &addrs, json);
    notify(NotifyState::Ready);

    let (stop_serving, stop) = watch::channel(false);
    let serving = Serving { admin: admin.clone(), access, stop };
    let mut servers = std::pin::pin!(async {
        let own = serving.serve_socket(&socket, listener);
        match http {
            Some(http) => tokio::try_join!(own, serving.serve_http(http)).map(drop),
            None => own.await,
        }
    });
    let has_left = tokio::select! {
        has_left = run_until_stopped(&node, &admin, &mut signals, &mut reload) => has_left?,
        ended = &mut servers => {
            let cause = ended.err().map(|error| format!(": {error}")).unwrap_or_default();
            return Err(Failure::refused(format!("the admin server stopped unexpectedly{cause}")));
        }
    };
    notify(NotifyState::Stopping);
    reload.save_tags(&node);
    let end = async {
        if reload.leaves() && !has_left {
            let report = node.leave(LEAVE_TIMEOUT).await;
            if !report.is_ok_and(|report| report.announced) {
                tracing::warn!("no peer received the leave message; peers will declare this node dead");
            }
        }
        // Event streams end when the node stops. Other in-flight requests are completed.
        node.shutdown().await;
        stop_serving.send_replace(true);
        if let Err(error) = servers.await {
            tracing::warn!(%error, "the admin server failed while it was stopping");
        }
    };
    tokio::select! {
        () = end => {}
        () = signals.second_stop() => std::process::exit(INTERRUPTED),
    }
    Ok(())
}

/// Prints the addresses that the node listens on.
fn print_started(node: &Cluster, socket: &Path, http: &[SocketAddr], json: bool) {
    let (local, urls) = (node.view().local().clone(), http.iter().map(|addr| format!("http://{addr}")));
    let urls: Vec<_> = urls.collect();
    let started = json!({ "event": "started", "node": local.name(), "addr": local.addr, "socket": socket, "http": urls });
    let to_text = |_: &_| {
        format!("{} is listening on {} (command socket: {})", local.name(), local.addr, socket.display())
    };
    if let Err(failure) = print_object(&started, json, to_text) {
        // The node keeps running even if standard output is closed.
        tracing::warn!(?failure, "cannot print the listening addresses");
    }
}

/// Runs until the agent is asked to stop. Returns whether the node has already left the cluster.
async fn run_until_stopped(
    node: &Cluster,
    admin: &Admin,
    signals: &mut Signals,
    reload: &mut Reload,
) -> Result<bool, Failure> {
    // systemd recommends two keep-alive notifications per watchdog period.
    let period = sd_notify::watchdog_enabled().map(|time| time / 2);
    let mut watchdog = interval(period.unwrap_or(LEAVE_TIMEOUT).max(Duration::from_millis(1)));
    let mut file_check = interval(FILE_CHECK_INTERVAL);
    let mut events = std::pin::pin!(node.events(Replay::None));
    loop {
        tokio::select! {
            action = signals.next() => match action {
                SignalAction::Stop => return Ok(false),
                SignalAction::Reload => reload.run(node).await,
                SignalAction::Metrics => tracing::info!("non-zero metrics: {}", format_metrics(&node.metrics())),
            },
            () = admin.left() => return Ok(true),
            _ = file_check.tick() => {
                reload.renew_certificates();
                reload.save_tags(node);
            }
            _ = watchdog.tick(), if period.is_some() => notify(NotifyState::Watchdog),
            event = events.next() => if event.is_none() {
                return Err(Failure::refused("the node stopped unexpectedly; see the log"));
            },
        }
    }
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    user: Signal,
}

fn handle_signal(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::refused(format!("cannot install a signal handler: {error}")))
}

impl Signals {
    fn new(user: Signal) -> Result<Self, Failure> {
        Ok(Self {
            terminate: handle_signal(SignalKind::terminate())?,
            interrupt: handle_signal(SignalKind::interrupt())?,
            hangup: handle_signal(SignalKind::hangup())?,
            user,
        })
    }

    async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.terminate.recv() => SignalAction::Stop,
            _ = self.interrupt.recv() => SignalAction::Stop,
            _ = self.hangup.recv() => SignalAction::Reload,
            _ = self.user.recv() => SignalAction::Metrics,
        }
    }

    /// Waits for a deliberate second SIGTERM or SIGINT, and ignores duplicates of the first.
    async fn second_stop(&mut self) {
        let discard = async {
            loop {
                self.next().await;
            }
        };
        let _ = timeout(DUPLICATE_WINDOW, discard).await;
        while self.next().await != SignalAction::Stop {}
    }
}

/// The action that a signal requests.
#[derive(PartialEq)]
enum SignalAction {
    Stop,
    Reload,
    Metrics,
}

/// Formats the non-zero metrics on one line.
fn format_metrics(metrics: &Metrics) -> String {
    let sample = |sample: Sample| {
        let value = match sample.value {
            Value::Counter(0) => return None,
            Value::Gauge(0.0) => return None,
            Value::Counter(n) => n.to_string(),
            Value::Gauge(n) => n.to_string(),
            Value::Histogram(values) => format!("{} samples with mean {:.6}", values.count(), values.mean()?),
        };
        let labels: Vec<_> = sample.labels.iter().map(|(name, of)| format!("{name}={of:?}")).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        Some(format!("{}{labels} {value}", sample.name))
    };
    metrics.samples().into_iter().filter_map(sample).collect::<Vec<_>>().join(", ")
}

/// Notifies systemd. Does nothing if systemd did not start the agent.
fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
