//! Sends requests to the store of actor states on a node, in the variants that the node's version supports.

use std::time::Duration;

use actix_memberlist::{AskError, Cluster, Peer, SendError};

use super::messages::{Backup, Claim, Claimed, DatedBackup, DatedClaim, Verdict};
use crate::placement::offers::peer_of;
use crate::placement::stores::ListedStore;

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct StoreClient {
    /// `None` if the store's node is gone.
    peer: Option<Peer>,
    /// Whether the store supports the variants with the time of each state's last change. Version 0.1.4 does not.
    is_dated: bool,
}

impl StoreClient {
    pub(super) fn new(node: &Cluster, store: &ListedStore) -> Self {
        Self { peer: peer_of(node, &store.id), is_dated: store.profile.is_some() }
    }

    fn peer(&self) -> Result<&Peer, AskError> {
        self.peer.as_ref().ok_or(AskError::Send(SendError::Gone))
    }

    pub(super) async fn back_up(&self, backup: Backup) -> Result<Vec<Verdict>, AskError> {
        if self.is_dated {
            self.peer()?.ask(&DatedBackup::from(backup), TIMEOUT).await
        } else {
            self.peer()?.ask(&backup, TIMEOUT).await
        }
    }

    pub(super) async fn claim(&self, claim: Claim) -> Result<Claimed, AskError> {
        if self.is_dated {
            self.peer()?.ask(&DatedClaim(claim), TIMEOUT).await.map(Claimed::from)
        } else {
            self.peer()?.ask(&claim, TIMEOUT).await
        }
    }
}
