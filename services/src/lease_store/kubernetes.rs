//! A lease store backed by Kubernetes Lease objects.
//!
//! The lease store makes only three kinds of request. It uses `hyper` and rustls, which most applications
//! already compile. `kube` would add 33 crates and require a newer Rust version. Without the feature, none of
//! these dependencies is compiled.

mod client;
mod lease;
mod names;
mod server;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use hyper::{Method, StatusCode};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use self::client::{Client, Response};
use self::lease::{Lease, MIN_WRITE_INTERVAL};
use self::server::Server;
use super::{LeaseStore, LeaseStoreError, Throttled};

/// The directory in which Kubernetes mounts the credentials of a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a compare-and-swap is attempted while other programs edit the Lease, such as its labels.
const MAX_ATTEMPTS: usize = 3;

/// The maximum number of characters that an error quotes from a message of the API server.
const MAX_QUOTED_CHARS: usize = 400;

/// A [`LeaseStore`] backed by the Kubernetes API, with one Lease object per name. Requires the feature
/// `kubernetes`.
///
/// Hosts never create a Lease. While the Lease of a name is missing, calls fail with an error that contains
/// the `kubectl` command to create it, and no actor of that name runs. A new Lease starts at a version number
/// that follows from its creation time, so it does not repeat the fencing tokens of a deleted Lease.
///
/// The service account needs the verbs `get` and `patch` on `leases.coordination.k8s.io`. The lease store
/// reads the token for each request, and the CA certificate for each new connection, so both can rotate.
/// Clones share their connections, 16 at most. A call fails after ten seconds.
///
/// ```no_run
/// # use actix_memberlist_services::{KubernetesLeaseStore, Services};
/// # fn example(services: &Services) -> std::io::Result<()> {
/// let fenced = services.fenced(KubernetesLeaseStore::new("shop")?);
/// # Ok(())
/// # }
/// ```
///
/// The [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/services/fencing.md#kubernetes) covers
/// the setup, the permissions and recovery.
///
/// The tests run against a real kube-apiserver 1.34 and etcd, with service account tokens and RBAC. They do not run
/// pods, and no managed Kubernetes service was tested.
///
/// # The Lease objects
///
/// The annotations `actix-memberlist/name`, `actix-memberlist/number` and `actix-memberlist/value` hold the name in the
/// lease store, the version number and the value in base64. The Lease's `spec` stays empty, so `kubectl get leases`
/// shows no holder.
///
/// A Lease's number starts at 100 times its creation time in Unix seconds, and the lease store makes at most 50 writes
/// per second to a Lease. A new Lease therefore starts above every number of a deleted Lease, even if a backup tool
/// creates it with its old annotations. Replacing a Lease removes the number but keeps the creation time, so fencing
/// tokens can then repeat.
///
/// Tokens can also repeat after a restore of etcd, which brings back both an old number and an old creation time, or if
/// the API server's clock was set back by more than half of the deleted Lease's age.
///
/// After a deletion, the hosts stop their actors within one lease duration. If a tool recreates the Lease immediately,
/// old and new actors can overlap for that long. The new actors still have higher fencing tokens.
///
/// # Load on the API server
///
/// A write is one read and one patch. Hosts send more reads than usual while reads fail. If the server responds with
/// `Retry-After`, hosts pause for that long, but at most for a quarter of the lease duration, so that they can still
/// renew their leases.
///
/// Connecting times out after 3 s. A value can have 128 KiB, and a response 1 MiB. After HTTP 403, the error names the
/// missing verb, the resource and the namespace.
#[derive(Clone)]
#[doc(alias = "k8s", alias = "lease")]
pub struct KubernetesLeaseStore {
    application: Arc<str>,
    namespace: Arc<str>,
    client: Arc<Client>,
}

impl KubernetesLeaseStore {
    /// Creates a lease store in the pod's namespace, with the pod's service account. The lease store connects
    /// on the first call.
    ///
    /// `application` is the first part of each Lease's name. All hosts must pass the same value, and other
    /// applications in the namespace must pass different values.
    ///
    /// # Errors
    /// Returns an error if the process does not run in a pod, or the service account's files cannot be used.
    /// Also returns an error if `application` is not a DNS label: at most 63 lowercase letters, digits and
    /// inner hyphens.
    pub fn new(application: &str) -> io::Result<Self> {
        let url = server::in_cluster_url(|name| std::env::var(name).ok()).map_err(config_error)?;
        Self::with_server(application, &url, SERVICE_ACCOUNT)
    }

    /// Creates a lease store for the API server at `url`, such as `https://kubernetes.example.com:6443`.
    ///
    /// `credentials` is a directory with the same files as a service account's volume: `token` holds a bearer
    /// token, `ca.crt` the PEM certificates that verify the server, and `namespace` the Leases' namespace.
    ///
    /// Use this outside a pod, and [`new`](Self::new) otherwise. The lease store does not read kubeconfig
    /// files, and does not support client certificates or HTTP proxies.
    ///
    /// # Errors
    /// Returns an error if the URL is not of the form `https://HOST[:PORT]`, a file cannot be used, or
    /// `application` is invalid as in [`KubernetesLeaseStore::new`]. The error never contains the token.
    pub fn with_server(application: &str, url: &str, credentials: impl AsRef<Path>) -> io::Result<Self> {
        Self::from_settings(application, url, credentials.as_ref()).map_err(config_error)
    }

    fn from_settings(application: &str, url: &str, credentials: &Path) -> Result<Self, String> {
        names::check_label("application name", application)?;
        let server = Server::new(url, credentials.to_owned())?;
        let namespace = server.read_namespace()?;
        names::check_label("namespace", &namespace)?;

        // Read the other files once, so that a mistake is reported at startup.
        server.read_authorization()?;
        server.read_tls_connector()?;

        Ok(Self {
            application: application.into(),
            namespace: namespace.into(),
            client: Arc::new(Client::new(server)),
        })
    }

    /// Returns the name of the Lease object that stores `name`.
    ///
    /// For the application `shop`, the Lease of `keyed/account` is `shop.keyed.account`. If a name has other
    /// characters than lowercase letters, digits and single inner hyphens between its slashes, the Lease's
    /// name ends in a hash. Different names never share a Lease.
    pub fn lease_name(&self, name: &str) -> String {
        names::lease_name(&self.application, name)
    }

    /// Creates the Lease for `name`, such as `keyed/account`. Returns `false` if the Lease already exists.
    ///
    /// This method is for installers, and requires the verb `create`. Do not call it when a host starts: if
    /// the Lease was just deleted, the new host could start actors while their predecessors still run.
    ///
    /// # Errors
    /// Returns an error if the API server is unreachable or refuses the request.
    pub async fn create(&self, name: &str) -> Result<bool, LeaseStoreError> {
        let lease_name = self.lease_name(name);
        with_call_timeout(self.create_lease(&lease_name)).await
    }

    async fn create_lease(&self, lease_name: &str) -> Result<bool, Failure> {
        let manifest = lease::manifest(lease_name);
        let response = self.client.send(Method::POST, &self.leases_path(), Some(manifest)).await?;
        if response.status == StatusCode::CONFLICT {
            return Ok(false);
        }

        self.body_or_failure(response, "create", lease_name)?;
        Ok(true)
    }

    /// A request without a `resourceVersion` is a quorum read, which the server's cache cannot make stale.
    async fn get_lease(&self, lease_name: &str) -> Result<Lease, Failure> {
        let response = self.client.send(Method::GET, &self.lease_path(lease_name), None).await?;
        let object = self.body_or_failure(response, "get", lease_name)?;
        Lease::parse(&object).map_err(|reason| {
            format!("the Lease {}/{lease_name} cannot be used: {reason}", self.namespace).into()
        })
    }

    /// Stores `value` in the Lease of `name`, if that Lease has the version number `number`.
    async fn swap_value(&self, name: &str, number: u64, value: &[u8]) -> Result<bool, Failure> {
        let lease_name = self.lease_name(name);
        let path = self.lease_path(&lease_name);

        for _ in 0..MAX_ATTEMPTS {
            let current = self.get_lease(&lease_name).await?;
            if current.number != number {
                return Ok(false);
            }

            let patch = current.patch_for(name, value)?;
            // The version number must grow more slowly than the starting number of a recreated Lease does.
            sleep(MIN_WRITE_INTERVAL).await;

            // Unlike a PUT, a PATCH cannot create a Lease that was deleted after the read.
            let response = self.client.send(Method::PATCH, &path, Some(patch)).await?;

            // After a conflict, the next read shows whether the version number has changed.
            if response.status != StatusCode::CONFLICT {
                self.body_or_failure(response, "patch", &lease_name)?;
                return Ok(true);
            }
        }

        Err(format!("another program keeps changing the Lease {}/{lease_name}", self.namespace).into())
    }

    fn leases_path(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace)
    }

    fn lease_path(&self, lease_name: &str) -> String {
        format!("{}/{lease_name}", self.leases_path())
    }

    /// Returns the body of a successful response, or an error that tells the operator what to do. `verb` is the
    /// permission that the request needs.
    fn body_or_failure(&self, response: Response, verb: &str, lease_name: &str) -> Result<Value, Failure> {
        let Response { status, body, retry_after } = response;
        if status.is_success() {
            return Ok(body);
        }

        let namespace = &self.namespace;
        let full_message = body["message"].as_str().unwrap_or_default();
        let message: String = full_message.chars().take(MAX_QUOTED_CHARS).collect();

        let reason = match status {
            StatusCode::NOT_FOUND if verb != "create" => format!(
                "the Lease {namespace}/{lease_name} does not exist. If it was deleted, wait for one lease \
                 duration, so that all of its actors have stopped. Then create it with: echo '{}' | kubectl \
                 create --namespace {namespace} -f -",
                lease::manifest(lease_name)
            ),
            StatusCode::FORBIDDEN => format!(
                "permission denied: the service account needs a Role with the verb `{verb}` on \
                 `leases.coordination.k8s.io` in the namespace {namespace}, for the Lease {lease_name}. The \
                 API server responded: {message:?}"
            ),
            StatusCode::UNAUTHORIZED => format!(
                "the API server rejected the token in {}; it may have expired or been revoked",
                self.client.server.token_file().display()
            ),
            _ => format!("failed to {verb} the Lease {namespace}/{lease_name}: {status}: {message:?}"),
        };
        Err(Failure { reason, retry_after })
    }
}

impl LeaseStore for KubernetesLeaseStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        let lease_name = self.lease_name(name);
        let lease = with_call_timeout(self.get_lease(&lease_name)).await?;
        Ok((lease.number, lease.value))
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        with_call_timeout(self.swap_value(name, number, &value)).await
    }
}

impl fmt::Debug for KubernetesLeaseStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KubernetesLeaseStore")
            .field("application", &self.application)
            .field("namespace", &self.namespace)
            .finish_non_exhaustive()
    }
}

/// A failed request, and the pause that the server has asked for.
struct Failure {
    reason: String,
    retry_after: Option<Duration>,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self { reason, retry_after: None }
    }
}

impl Failure {
    fn into_store_error(self) -> LeaseStoreError {
        let message = format!("Kubernetes: {}", self.reason);
        match self.retry_after {
            Some(retry_after) => Throttled { message, retry_after }.into(),
            None => message.into(),
        }
    }
}

/// Runs the requests of one call, and converts their failure to the lease store's error.
async fn with_call_timeout<T>(
    requests: impl Future<Output = Result<T, Failure>>,
) -> Result<T, LeaseStoreError> {
    let failure = match timeout(CALL_TIMEOUT, requests).await {
        Ok(Ok(output)) => return Ok(output),
        Ok(Err(failure)) => failure,
        Err(_) => Failure::from(format!("no response from the API server in {CALL_TIMEOUT:?}")),
    };
    Err(failure.into_store_error())
}

fn config_error(reason: String) -> io::Error {
    let message = format!("cannot configure the Kubernetes lease store: {reason}");
    io::Error::new(io::ErrorKind::InvalidInput, message)
}
