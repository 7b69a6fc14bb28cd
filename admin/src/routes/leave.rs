//! The route that makes a node leave. An application that runs a `GracefulShutdown` is shut down, because it could
//! only serve errors and outdated values after the leave.

use std::time::Duration;

use actix_memberlist::LeaveReport;
use actix_memberlist::internal::request_shutdown;
use actix_web::http::ConnectionType;
use actix_web::web::Data;
use actix_web::{HttpRequest, HttpResponse, ResponseError};
use serde_json::json;
use tokio::time::timeout;

use super::control::logged;
use super::{Answer, answer, with_time_and_node};
use crate::refused::Refused;
use crate::state::{AdminState, ExitGuard};

/// Maximum time to spend notifying peers that this node is leaving.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time to wait for an application's shutdown. After 60 s, the CLI would report an unreachable node.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(55);

/// Responds with status 200 only if the node has left.
pub(super) async fn leave(admin: Data<AdminState>, request: HttpRequest) -> Answer {
    let Some(mut shutdown) = request_shutdown(&admin.node) else {
        let report = logged("leave", admin.node.leave(LEAVE_TIMEOUT).await.map_err(Refused::conflict))?;
        admin.left.notify_one();
        return answer(&admin, json!({ "announced": report.announced }));
    };
    logged("leave", Ok(()))?;
    admin.shutdown_requested.notify_one();

    // The node leaves after the application's server has stopped, and that server waits for its requests.
    let Some(ExitGuard(guard)) = request.conn_data() else {
        let object = json!({ "announced": false, "pending": true });
        return Ok(HttpResponse::Accepted().json(with_time_and_node(&admin, object)));
    };
    let report = wait_for(shutdown.report()).await;
    guard.set(Some(shutdown));

    let outcome = report.and_then(|report| completed(&admin, &report));
    let mut response = outcome.unwrap_or_else(|refused| refused.error_response());
    response.head_mut().set_connection_type(ConnectionType::Close);
    Ok(response)
}

/// The errors have status 409, because after a 5xx status a proxy may repeat the request on another replica.
async fn wait_for(report: impl Future<Output = Option<LeaveReport>>) -> Result<LeaveReport, Refused> {
    match timeout(SHUTDOWN_TIMEOUT, report).await {
        Ok(Some(report)) => Ok(report),
        Ok(None) => {
            Err(Refused::conflict("the shutdown ended before the node had left; see the application's log"))
        }
        Err(_) => Err(Refused::conflict(format!(
            "the application is still shutting down after {SHUTDOWN_TIMEOUT:?}; repeat the command to keep waiting"
        ))),
    }
}

fn completed(admin: &Data<AdminState>, report: &LeaveReport) -> Answer {
    let object = json!({
        "announced": report.announced,
        "lost_states": report.lost_states,
        "lost_maps": report.lost_maps,
        "requests_abandoned": report.requests_abandoned,
    });
    answer(admin, object)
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
            let Refused(status, why) = wait_for(report).await.unwrap_err();
            assert!(status == 409 && why.contains(expected), "{status}: {why}");
        }
    }
}
