//! The requests that handles send to FailureDetector.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use memberlist_protocol::detector::round_trip::ProbeStats;
use memberlist_protocol::membership::member::check_addr;
use memberlist_protocol::membership::{NodeId, canonical, check_name};
use tokio::sync::oneshot;

use super::NodeShared;
use crate::context::actor_messages::{AfterPing, ToDetector};
use crate::public_types::{AskError, Cause, NotSent, SendError};

impl NodeShared {
    pub(crate) async fn ping(&self, name: &str, addr: SocketAddr) -> Result<Duration, AskError> {
        let addr = canonical(addr);
        check_name(name).and_then(|()| check_addr(addr, addr)).map_err(AskError::Target)?;
        if !self.core.config.allows(addr.ip()) {
            return Err(AskError::Send(SendError::NotAllowed(addr)));
        }
        let (reply, answer) = oneshot::channel();
        let target = Box::new((NodeId::new(name, NodeId::ANY_RUN), addr));
        self.mailboxes
            .detector
            .command(ToDetector::Ping { target, then: Box::new(AfterPing::Report(reply)) })
            .map_err(|refused| AskError::Send(refused.into()))?;
        answer.await.unwrap_or_else(|_| Err(self.lost_answer()))
    }

    pub(crate) async fn probe_stats(&self) -> Result<BTreeMap<NodeId, ProbeStats>, AskError> {
        let (reply, answer) = oneshot::channel();
        let asked = self.mailboxes.detector.command(ToDetector::Stats { reply });
        asked.map_err(|refused| AskError::Send(refused.into()))?;
        answer.await.map_err(|_| self.lost_answer())
    }

    /// Returns the error to report when an internal actor stopped or panicked before responding.
    fn lost_answer(&self) -> AskError {
        let cause = if self.core.is_stopped() { Cause::Stopped } else { Cause::Lost };
        AskError::NotSent(NotSent::Unknown(cause))
    }
}
