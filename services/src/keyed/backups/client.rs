//! Sends requests to the store of actor states on a node.

use std::time::Duration;

use actix_memberlist::{AskError, Cluster, Peer, SendError};

use super::messages::{Backup, Claim, Claimed, DatedBackup, DatedClaim, Verdict};
use crate::placement::offers::peer_of;
use crate::placement::stores::ListedStore;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct StoreClient {
    /// `None` if the store's node is gone.
    peer: Option<Peer>,
}

impl StoreClient {
    pub(super) fn new(node: &Cluster, store: &ListedStore) -> Self {
        Self { peer: peer_of(node, &store.id) }
    }

    fn peer(&self) -> Result<&Peer, AskError> {
        self.peer.as_ref().ok_or(AskError::Send(SendError::Gone))
    }

    pub(super) async fn back_up(&self, backup: Backup) -> Result<Vec<Verdict>, AskError> {
        self.peer()?.ask(&DatedBackup::from(backup), TIMEOUT).await
    }

    pub(super) async fn claim(&self, claim: Claim) -> Result<Claimed, AskError> {
        self.peer()?.ask(&DatedClaim(claim), TIMEOUT).await.map(Claimed::from)
    }
}
