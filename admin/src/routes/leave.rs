//! The route that makes a node leave. An application that runs a `GracefulShutdown` is shut down, because it could
//! only serve errors and outdated values after the leave.

use std::time::Duration;

use actix_memberlist::LeaveReport;
use actix_memberlist::internal::request_shutdown;
use actix_web::http::ConnectionType;
use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse, ResponseError};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::control::log_command;
use super::{RouteResult, respond, with_time_and_node};
use crate::refused::Refused;
use crate::state::{AdminState, ExitGuard};

/// Maximum time to spend notifying peers that this node is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for an application's shutdown. After 60 s, the CLI would report an unreachable node.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(55);

/// Makes the node leave. Responds with status 200 only if the node has left.
pub(super) async fn leave(admin: Data<AdminState>, request: HttpRequest) -> RouteResult {
    let Some(mut shutdown) = request_shutdown(&admin.node) else {
        return leave_without_shutdown(&admin).await;
    };
    log_command("leave", Ok(()))?;
    admin.shutdown_requested.notify_one();

    // Only a dedicated admin server has exit guards. A request on the application's own server cannot wait for the
    // leave, because the node leaves after that server has stopped, and the server waits for its requests.
    let Some(ExitGuard(exit_guard)) = request.conn_data() else {
        let body = with_time_and_node(&admin, json!({ "announced": false, "pending": true }));
        return Ok(HttpResponse::Accepted().json(body));
    };
    let report = wait_for_leave(shutdown.report()).await;

    // The application cannot exit while `shutdown` exists. The connection keeps it until the response has been written,
    // and must then close to release it.
    exit_guard.set(Some(shutdown));
    let mut response = match report {
        Ok(report) => respond(&admin, report_json(&report))?,
        Err(refused) => refused.error_response(),
    };
    response.head_mut().set_connection_type(ConnectionType::Close);
    Ok(response)
}

/// Makes the node leave in an application that runs no `GracefulShutdown`.
async fn leave_without_shutdown(admin: &AdminState) -> RouteResult {
    let outcome = admin.node.leave(LEAVE_TIMEOUT).await.map_err(Refused::conflict);
    let report = log_command("leave", outcome)?;
    admin.left.notify_one();
    respond(admin, json!({ "announced": report.announced }))
}

/// Waits for the report of a graceful shutdown.
///
/// The errors have status 409, because after a 5xx status a proxy may repeat the request on another replica.
async fn wait_for_leave(report: impl Future<Output = Option<LeaveReport>>) -> Result<LeaveReport, Refused> {
    match timeout(SHUTDOWN_TIMEOUT, report).await {
        Ok(Some(report)) => Ok(report),
        Ok(None) => {
            Err(Refused::conflict("the shutdown ended before the node had left; see the application's log"))
        }
        Err(_elapsed) => Err(Refused::conflict(format!(
            "the application is still shutting down after {SHUTDOWN_TIMEOUT:?}; repeat the command to keep waiting"
        ))),
    }
}

fn report_json(report: &LeaveReport) -> Value {
    json!({
        "announced": report.announced,
        "failed_handoffs": report.failed_handoffs,
        "lost_states": report.lost_states,
        "lost_maps": report.lost_maps,
        "requests_abandoned": report.requests_abandoned,
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_or_failed_shutdown_is_reported_before_the_cli_gives_up() {
        for (seconds, expected) in [(54, "ended before the node had left"), (56, "still shutting down")] {
            let report = async {
                sleep(Duration::from_secs(seconds)).await;
                None
            };
            let Refused { status, message } = wait_for_leave(report).await.unwrap_err();
            assert!(status == 409 && message.contains(expected), "{status}: {message}");
        }
    }
}
