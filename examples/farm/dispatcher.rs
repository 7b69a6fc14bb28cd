//! Assigns the builds of this replica's clients to workers on any replica.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use actix::prelude::*;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};

use crate::workers::{Artifact, Build, BuildError, Progress, Spec};

const BUILD_TIMEOUT: Duration = Duration::from_secs(3600);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Submits a build on behalf of an HTTP client.
#[derive(Message)]
#[rtype(result = "()")]
pub(crate) struct Submit {
    pub(crate) spec: Spec,
    /// Receives the progress lines.
    pub(crate) client: mpsc::Sender<String>,
    /// Separate from `client`, because a progress line can still be on its way when a build is cancelled.
    pub(crate) last_line: oneshot::Sender<String>,
}

/// Cancels the build with this ID.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub(crate) struct Cancel(pub(crate) u64);

pub(crate) struct Dispatcher {
    node: Cluster,
    services: Services,
    /// Dropping a sender cancels its build, so a new build replaces a build with the same ID.
    builds: HashMap<u64, oneshot::Sender<()>>,
}

impl Dispatcher {
    pub(crate) fn new(node: Cluster, services: Services) -> Self {
        Self { node, services, builds: HashMap::new() }
    }
}

impl Actor for Dispatcher {
    type Context = Context<Self>;
}

impl Handler<Submit> for Dispatcher {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, Submit { spec, client, last_line }: Submit, _: &mut Context<Self>) -> Self::Result {
        let (cancel, cancelled) = oneshot::channel();
        // Forget the builds that have ended.
        self.builds.retain(|_, build| !build.is_closed());
        self.builds.insert(spec.id, cancel);

        let build = dispatch(self.node.clone(), self.services.clone(), spec, client.clone());
        Box::pin(async move {
            // Dropping `build` ends the address to which the worker reports its progress, and that stops the worker.
            let outcome = tokio::select! {
                result = build => result.unwrap_or_else(|error| format!("failed: {error}")),
                _ = cancelled => "cancelled".into(),
                () = client.closed() => return,
            };
            let _ = last_line.send(outcome);
        })
    }
}

impl Handler<Cancel> for Dispatcher {
    type Result = ();

    fn handle(&mut self, Cancel(id): Cancel, _: &mut Context<Self>) {
        self.builds.remove(&id);
    }
}

/// Sends a build to one worker after another, until a worker responds. Returns the last line for the client.
async fn dispatch(
    node: Cluster,
    services: Services,
    spec: Spec,
    client: mpsc::Sender<String>,
) -> Result<String, Box<dyn Error>> {
    let to_client = handler_fn(async move |Progress(line)| {
        let _ = client.send(line).await;
    });

    loop {
        let worker = services.find_by::<Build>(&spec.platform, Choice::LeastLoaded)?;
        // Each attempt has its own address, so a worker that was only cut off cannot add lines later.
        let progress = node.expose(to_client.clone())?;
        let build = Build { spec: spec.clone(), progress: progress.address() };
        let response = worker.ask(&build, BUILD_TIMEOUT).await;
        drop(progress);

        match response {
            Ok(Ok(Artifact(bytes))) => return Ok(format!("done {} bytes", bytes.len())),
            Ok(Err(BuildError::Compile(error))) => return Ok(format!("failed: {error}")),
            // The build has not started, so it is retried without telling the client.
            Err(error) if !error.is_outcome_unknown() => {}
            // The client has not cancelled this build, so the two replicas have lost contact.
            Ok(Err(BuildError::Cancelled)) | Err(AskError::NotSent(_)) => {
                to_client.send(Progress("requeued".into())).await?;
            }
            Err(error) => return Err(error.into()),
        }
        actix::clock::sleep(RETRY_INTERVAL).await;
    }
}
