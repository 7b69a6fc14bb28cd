//! A lease store backed by Kubernetes Lease objects.
//!
//! The lease store makes only three kinds of request. It uses `hyper` and rustls, which most applications
//! already compile. `kube` would add 33 crates and require a newer Rust version. Without the feature, none of
//! these dependencies is compiled.

mod client;
mod lease;
mod names;
mod server;

use std::path::{Path, PathBuf};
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
/// The [manual](https://github.com/actix-memberlist/actix-memberlist/blob/main/docs/kubernetes.md) covers
/// the setup, the permissions and recovery.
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
        let url = server::in_cluster_url(|name| std::env::var(name).ok()).map_err(invalid)?;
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
        names::check_label("application name", application).map_err(invalid)?;
        let server = Server::new(url, PathBuf::from(credentials.as_ref())).map_err(invalid)?;
        let namespace = server.namespace().map_err(invalid)?;
        names::check_label("namespace", &namespace).map_err(invalid)?;
        server.authorization().and(server.tls()).map_err(invalid)?;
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
        let lease = self.lease_name(name);
        call(async {
            let response = self.client.send(Method::POST, &self.leases(), Some(lease::empty(&lease))).await?;
            if response.status == StatusCode::CONFLICT {
                return Ok(false);
            }
            self.check(response, "create", &lease).map(|_| true)
        })
        .await
    }

    fn leases(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace)
    }

    /// A request without a `resourceVersion` is a quorum read, which the server's cache cannot make stale.
    async fn get(&self, lease: &str) -> Result<Lease, Failure> {
        let response = self.client.send(Method::GET, &format!("{}/{lease}", self.leases()), None).await?;
        Lease::parse(&self.check(response, "get", lease)?)
            .map_err(|why| format!("the Lease {}/{lease} cannot be used: {why}", self.namespace).into())
    }

    /// Returns the body of a successful response, or an error that tells the operator what to do.
    fn check(&self, response: Response, verb: &str, lease: &str) -> Result<Value, Failure> {
        let Response { status, body, retry_after } = response;
        if status.is_success() {
            return Ok(body);
        }
        let namespace = &self.namespace;
        let message: String = body["message"].as_str().unwrap_or_default().chars().take(400).collect();
        let why = match status {
            StatusCode::NOT_FOUND if verb != "create" => format!(
                "the Lease {namespace}/{lease} does not exist. If it was deleted, wait for one lease duration, so \
                 that all of its actors have stopped. Then create it with: echo '{}' | kubectl create \
                 --namespace {namespace} -f -",
                lease::empty(lease)
            ),
            StatusCode::FORBIDDEN => format!(
                "permission denied: the service account needs a Role with the verb `{verb}` on \
                 `leases.coordination.k8s.io` in the namespace {namespace}, for the Lease {lease}. The API \
                 server responded: {message:?}"
            ),
            StatusCode::UNAUTHORIZED => format!(
                "the API server rejected the token in {}; it may have expired or been revoked",
                self.client.server.token_file().display()
            ),
            _ => format!("failed to {verb} the Lease {namespace}/{lease}: {status}: {message:?}"),
        };
        Err(Failure { why, retry_after })
    }
}

impl LeaseStore for KubernetesLeaseStore {
    async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        let Lease { number, value, .. } = call(self.get(&self.lease_name(name))).await?;
        Ok((number, value))
    }

    async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        let lease = self.lease_name(name);
        let path = format!("{}/{lease}", self.leases());
        call(async {
            for _ in 0..MAX_ATTEMPTS {
                let current = self.get(&lease).await?;
                if current.number != number {
                    return Ok(false);
                }
                let patch = current.next(name, &value)?;
                sleep(MIN_WRITE_INTERVAL).await;
                // Unlike a PUT, a PATCH cannot create a Lease that was deleted after the read.
                let response = self.client.send(Method::PATCH, &path, Some(patch)).await?;
                if response.status != StatusCode::CONFLICT {
                    return self.check(response, "patch", &lease).map(|_| true);
                }
            }
            Err(format!("another program keeps changing the Lease {}/{lease}", self.namespace).into())
        })
        .await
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
    why: String,
    retry_after: Option<Duration>,
}

impl From<String> for Failure {
    fn from(why: String) -> Self {
        Self { why, retry_after: None }
    }
}

async fn call<T>(requests: impl Future<Output = Result<T, Failure>>) -> Result<T, LeaseStoreError> {
    let result = timeout(CALL_TIMEOUT, requests).await;
    let result =
        result.unwrap_or_else(|_| Err(format!("no response from the API server in {CALL_TIMEOUT:?}").into()));
    result.map_err(|Failure { why, retry_after }| {
        let message = format!("Kubernetes: {why}");
        match retry_after {
            Some(retry_after) => Throttled { message, retry_after }.into(),
            None => message.into(),
        }
    })
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, format!("cannot configure the Kubernetes lease store: {why}"))
}
