//! A replica's life: its start, its phases, its handoff, and the ring of the replicas that serve.

use actix_memberlist::{Cluster, GracefulShutdown, LeaveReport, Phase, ShutdownError};
use futures_util::FutureExt;

mod campaign;
mod handoff;
mod phases;
mod ring;
mod shared_states;
mod startup;
// A repository test compares these files with `docs/guide/hash-ring.md`.
#[path = "words/lib.rs"]
#[allow(clippy::print_stderr, reason = "a tutorial prints")]
mod words;

/// The rest of an application's `main` after its startup.
async fn run(shutdown: GracefulShutdown) -> Result<LeaveReport, ShutdownError> {
    shutdown.run(shutdown.stop_serving().map(Ok)).await
}

/// Returns the phase of `member` in the view of `node`.
fn phase_of(member: &Cluster, node: &Cluster) -> Phase {
    node.view().get(member.view().local().name()).unwrap().phase()
}
