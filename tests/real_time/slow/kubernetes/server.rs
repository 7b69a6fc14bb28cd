//! Access to the API server that `tests/support/scripts/kubernetes` starts.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::thread::sleep;
use std::time::{Duration, Instant};

use actix_memberlist::internal::ignore_poison;
use actix_memberlist_services::KubernetesLeaseStore;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Timeout for an expected event.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Tests share the server, except for a test that restarts it.
static SERVER: RwLock<()> = RwLock::new(());

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| {
        panic!("{name} is missing: put tests/support/scripts/kubernetes before the command")
    })
}

pub fn url() -> String {
    variable("KUBERNETES_URL")
}

fn scratch() -> PathBuf {
    variable("KUBERNETES_SCRATCH").into()
}

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(250));
    }
}

/// Runs a shell command in which `kubectl` is the administrator of the test's server. Returns its output, or its
/// error output if it fails.
pub fn shell(command: &str, input: &str) -> Result<String, String> {
    let mut child = Command::new("sh")
        .args(["-c", command])
        .current_dir(repository())
        .env("KUBECONFIG", scratch().join("kubeconfig"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// A per-test namespace with the shipped RBAC manifest, and the credentials of its service account.
pub struct Namespace<Guard = RwLockReadGuard<'static, ()>> {
    pub name: &'static str,
    pub credentials: PathBuf,
    _server: Guard,
}

impl Namespace {
    pub fn new(name: &'static str) -> Self {
        Self::create(name, ignore_poison(SERVER.read()))
    }
}

impl Namespace<RwLockWriteGuard<'static, ()>> {
    /// Creates a namespace, and keeps all other tests off the server.
    pub fn exclusive(name: &'static str) -> Self {
        Self::create(name, ignore_poison(SERVER.write()))
    }

    /// Kills the API server, and waits until `tests/support/scripts/kubernetes` has started it again.
    pub fn restart_server(&self) {
        let pid = || fs::read_to_string(scratch().join("apiserver.pid")).unwrap();
        let old = pid();
        kill(Pid::from_raw(old.trim().parse().unwrap()), Signal::SIGKILL).unwrap();
        wait_until("a new API server is ready", || {
            pid() != old && shell("kubectl get --raw /readyz --request-timeout 5s", "").is_ok()
        });
    }
}

impl<Guard> Namespace<Guard> {
    fn create(name: &'static str, server: Guard) -> Self {
        let namespace = Self { name, credentials: scratch().join(name), _server: server };
        namespace.kubectl(&format!("create namespace {name}"));
        namespace.kubectl("apply -f services/deploy/rbac.yaml");
        fs::create_dir(&namespace.credentials).unwrap();
        fs::copy(scratch().join("apiserver.crt"), namespace.credentials.join("ca.crt")).unwrap();
        fs::write(namespace.credentials.join("namespace"), name).unwrap();
        namespace.issue_token("first");
        namespace.wait_for_permission("patch", true);
        namespace
    }

    pub fn kubectl(&self, arguments: &str) -> String {
        let command = format!("kubectl --namespace {} {arguments}", self.name);
        shell(&command, "").unwrap_or_else(|error| panic!("{command}: {error}"))
    }

    /// Replaces the token file atomically, as the kubelet does. Deleting `secret` revokes the new token.
    pub fn issue_token(&self, secret: &str) {
        self.kubectl(&format!("create secret generic {secret}"));
        let token = self.kubectl(&format!(
            "create token memberlist-register --bound-object-kind Secret --bound-object-name {secret}"
        ));
        fs::write(self.credentials.join("next"), token).unwrap();
        fs::rename(self.credentials.join("next"), self.credentials.join("token")).unwrap();
    }

    /// Replaces the verbs of the service account's role.
    pub fn allow(&self, verbs: &[&str]) {
        let patch = serde_json::json!([{ "op": "replace", "path": "/rules/0/verbs", "value": verbs }]);
        self.kubectl(&format!("patch role memberlist-register --type json --patch '{patch}'"));
        for verb in ["create", "get", "patch"] {
            self.wait_for_permission(verb, verbs.contains(&verb));
        }
    }

    /// The server applies changes to roles asynchronously.
    fn wait_for_permission(&self, verb: &str, is_allowed: bool) {
        let name = self.name;
        let command = format!(
            "kubectl -n {name} auth can-i {verb} leases --as system:serviceaccount:{name}:memberlist-register"
        );
        wait_until("the role applies", || shell(&command, "").is_ok() == is_allowed);
    }

    pub fn lease_store(&self) -> KubernetesLeaseStore {
        KubernetesLeaseStore::with_server("shop", &url(), &self.credentials).unwrap()
    }

    /// Returns the options that make `accounts` and `scheduled_job` use this namespace.
    pub fn options(&self) -> Vec<String> {
        vec!["--kubernetes".into(), url(), "--credentials".into(), self.credentials.display().to_string()]
    }
}

/// Runs the command that the error about a missing Lease names.
pub fn run_command_in(error: &impl ToString) {
    let error = error.to_string();
    let (_, command) =
        error.split_once("create it with: ").unwrap_or_else(|| panic!("no command in: {error}"));
    shell(command, "").unwrap();
}
