//! The `agent` command, which runs a standalone node until it receives a signal or is asked to leave.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::time::Duration;

use actix_memberlist::metrics::{Metrics, Sample, Value};
use actix_memberlist::{Cluster, Replay};
use actix_memberlist_admin::internal::{Serving, listen_http, sockets};
use actix_memberlist_admin::{Admin, LogLines};
use futures_util::StreamExt;
use sd_notify::NotifyState;
use serde_json::json;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{interval, timeout};
use tracing_subscriber::prelude::*;
use tracing_subscriber::{fmt, registry};

use crate::client::Target;
use crate::output::{Failure, print_object};
use crate::reload::{LogFilterHandle, Reload};
use crate::settings::{Options, Settings};
use crate::tags::SharedTags;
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

pub(crate) async fn run(options: Options, target: Target, is_json: bool) -> Result<(), Failure> {
    // Install this handler first, because SIGUSR1 terminates the process by default.
    let user_signal = handle_signal(SignalKind::user_defined1())?;
    let settings = Settings::load(options.clone(), &target)?;
    let log_lines = LogLines::default();
    let log_filter = init_logging(&settings, &log_lines);
    let mut signals = Signals::new(user_signal)?;
    let mut reload = Reload::new(options, target, &settings, log_filter);
    warn_about_settings(&settings);

    // Bind before the node starts, so that an agent that fails here never appears in the cluster.
    let listeners = Listeners::bind(&settings)?;
    let access = settings.access.clone();
    let node = start_node(settings, reload.tags()).await?;
    let admin = create_admin(&node, &log_lines, reload.tags().clone())?;
    print_started(&node, &listeners, is_json);
    notify_systemd(NotifyState::Ready);

    let (stop_serving, stop) = watch::channel(false);
    let serving = Serving { admin: admin.clone(), access, stop };
    let mut servers = std::pin::pin!(listeners.serve(&serving));
    let stop_reason = tokio::select! {
        stop_reason = run_until_stopped(&node, &admin, &mut signals, &mut reload) => stop_reason?,
        result = &mut servers => {
            let cause = result.err().map_or_default(|error| format!(": {error}"));
            return Err(Failure::refused(format!("the admin server stopped unexpectedly{cause}")));
        }
    };

    // Shut down gracefully, unless the operator sends a second signal.
    notify_systemd(NotifyState::Stopping);
    reload.save_tags(&node);
    let shutdown = async {
        if stop_reason == StopReason::Signal && reload.leaves_on_terminate() {
            leave(&node).await;
        }
        // Event streams end when the node stops. Other in-flight requests are completed.
        node.shutdown().await;
        stop_serving.send_replace(true);
        if let Err(error) = servers.await {
            tracing::warn!(%error, "the admin server failed while it was stopping");
        }
    };
    tokio::select! {
        () = shutdown => Ok(()),
        () = signals.second_stop() => std::process::exit(INTERRUPTED),
    }
}

/// Logs to standard error, and to `log_lines` for `memberlist monitor`. The filter applies only to standard error.
fn init_logging(settings: &Settings, log_lines: &LogLines) -> LogFilterHandle {
    // If standard error is a full disk or a closed pipe, log lines are dropped and the agent keeps running.
    let stderr = fmt::layer().with_writer(std::io::stderr).with_ansi(false).log_internal_errors(false);
    let (filter, handle) = tracing_subscriber::reload::Layer::new(settings.log_filter.clone());
    registry().with(stderr.with_filter(filter)).with(log_lines.layer()).init();
    handle
}

fn warn_about_settings(settings: &Settings) {
    variables::warn_about_mistakes();
    if let Some(keys) = &settings.keys {
        keys.warn_if_phrase();
    }
    if let Some(file) = settings.world_readable_key_file() {
        tracing::warn!(file = %file.display(), "the key file is readable by other users");
    }
}

/// The sockets on which the agent serves the admin routes.
struct Listeners {
    socket_path: PathBuf,
    socket: UnixListener,
    http: Option<TcpListener>,
}

impl Listeners {
    fn bind(settings: &Settings) -> Result<Self, Failure> {
        let socket = sockets::listen(&settings.socket)
            .map_err(|error| startup::io_failure(&error, error.to_string()))?;
        let http = settings.http.map(bind_http).transpose()?;
        Ok(Self { socket_path: settings.socket.clone(), socket, http })
    }

    /// Serves the admin routes until `serving` is stopped or a server fails.
    async fn serve(self, serving: &Serving) -> std::io::Result<()> {
        let socket_server = serving.serve_socket(&self.socket_path, self.socket);
        let Some(http) = self.http else { return socket_server.await };
        tokio::try_join!(socket_server, serving.serve_http(http))?;
        Ok(())
    }
}

fn bind_http(addr: SocketAddr) -> Result<TcpListener, Failure> {
    listen_http(addr).map_err(|error| startup::io_failure(&error, format!("--http {addr}: {error}")))
}

async fn start_node(settings: Settings, tags: &SharedTags) -> Result<Cluster, Failure> {
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "cannot raise the open file limit");
    }

    let addresses = settings.addresses.clone();
    let builder = settings.into_builder(tags.lock().tags());
    builder.start().await.map_err(|error| startup::node_failure(&error, &addresses))
}

fn create_admin(node: &Cluster, log_lines: &LogLines, tags: SharedTags) -> Result<Admin, Failure> {
    let mut admin = Admin::new(node).map_err(Failure::refused)?.with_logs(log_lines);
    if tags.lock().has_file() {
        admin = admin.with_saved_tags(move |node| tags.save(node));
    }
    Ok(admin)
}

/// Prints the addresses that the node listens on.
fn print_started(node: &Cluster, listeners: &Listeners, is_json: bool) {
    let local = node.view().local().clone();
    let socket = &listeners.socket_path;
    let mut urls = Vec::new();
    if let Some(listener) = &listeners.http
        && let Ok(addr) = listener.local_addr()
    {
        urls.push(format!("http://{addr}"));
    }

    let event = json!({
        "event": "started", "node": local.name(), "addr": local.addr, "socket": socket, "http": urls,
    });
    let result = print_object(&event, is_json, |_| {
        format!("{} is listening on {} (command socket: {})", local.name(), local.addr, socket.display())
    });
    if let Err(failure) = result {
        // The node keeps running even if standard output is closed.
        tracing::warn!(?failure, "cannot print the listening addresses");
    }
}

#[derive(PartialEq)]
enum StopReason {
    /// The agent has received SIGTERM or SIGINT.
    Signal,
    /// The node has left the cluster at an operator's request.
    Left,
}

/// Handles signals and periodic tasks until the agent is asked to stop.
async fn run_until_stopped(
    node: &Cluster,
    admin: &Admin,
    signals: &mut Signals,
    reload: &mut Reload,
) -> Result<StopReason, Failure> {
    // systemd recommends two keep-alive notifications per watchdog period.
    let keep_alive_period = sd_notify::watchdog_enabled().map(|period| period / 2);
    // Without a watchdog, the timer is never polled, so any period will do. `interval` panics if the period is zero.
    let unused_period = Duration::from_secs(5);
    let mut keep_alive = interval(keep_alive_period.unwrap_or(unused_period).max(Duration::from_millis(1)));

    let mut file_check = interval(FILE_CHECK_INTERVAL);
    // Only the end of this stream matters, which shows that the node has stopped.
    let mut events = std::pin::pin!(node.events(Replay::None));

    loop {
        tokio::select! {
            action = signals.next() => match action {
                SignalAction::Stop => return Ok(StopReason::Signal),
                SignalAction::Reload => reload.run(node).await,
                SignalAction::Metrics => tracing::info!("non-zero metrics: {}", format_metrics(&node.metrics())),
            },
            () = admin.left() => return Ok(StopReason::Left),
            _ = file_check.tick() => {
                reload.renew_certificates();
                reload.save_tags(node);
            }
            _ = keep_alive.tick(), if keep_alive_period.is_some() => notify_systemd(NotifyState::Watchdog),
            event = events.next() => if event.is_none() {
                return Err(Failure::refused("the node stopped unexpectedly; see the log"));
            },
        }
    }
}

async fn leave(node: &Cluster) {
    let report = node.leave(LEAVE_TIMEOUT).await;
    let is_announced = report.is_ok_and(|report| report.announced);
    if !is_announced {
        tracing::warn!("no peer received the leave message; peers will declare this node dead");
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
        let discard_signals = async {
            loop {
                self.next().await;
            }
        };
        let _ = timeout(DUPLICATE_WINDOW, discard_signals).await;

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
    let samples: Vec<_> = metrics.samples().into_iter().filter_map(format_sample).collect();
    samples.join(", ")
}

/// Formats a sample as `name{label="value"} 7`. Returns `None` if the sample is zero or empty.
fn format_sample(sample: Sample) -> Option<String> {
    let value = match sample.value {
        Value::Counter(0) | Value::Gauge(0.0) => return None,
        Value::Counter(count) => count.to_string(),
        Value::Gauge(level) => level.to_string(),
        Value::Histogram(values) => format!("{} samples with mean {:.6}", values.count(), values.mean()?),
    };

    let labels: Vec<_> = sample.labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
    Some(format!("{}{labels} {value}", sample.name))
}

/// Does nothing if systemd did not start the agent.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}
