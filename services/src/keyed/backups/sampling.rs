//! Checks that a new replica can read the states of its peers, before it takes keys and becomes ready. A release that
//! cannot read most of them then stalls its rollout, instead of replacing the replicas that work.

use std::rc::Rc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::accepts_unreadable_states;
use actix_memberlist::{AskError, Cluster};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::client::StoreClient;
use super::messages::Claim;
use crate::keyed::clock;
use crate::keyed::reporting::notices::{Notice, Notices};
use crate::keyed::reporting::reporter::Reporter;
use crate::keyed::saved_state::SavedState;
use crate::keyed::state_types::StateTypes;
use crate::placement::hashing::{HostId, SLOTS, Slot};
use crate::placement::offers::Hosts;

/// The number of stores that are asked, so that a silent or an empty store does not decide.
const MAX_STORES: usize = 3;

/// A store is asked for further slots until its sample has this many states, or `ENOUGH_BYTES`.
const ENOUGH_STATES: usize = 64;
const ENOUGH_BYTES: usize = 512 << 10;

/// The number of slots in the first request. The reports on all other slots fit into one more response.
const FIRST_SLOTS: Slot = 160;

/// The delay before another sample, if no store has responded or most states were unreadable.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

const ADVICE: &str = "this replica stays unready, because it cannot read most of the sampled states; fix the state \
    type, or set MEMBERLIST_ACCEPT_UNREADABLE_STATES=true, as a rollback may need";

#[derive(Default)]
pub(crate) struct Sample {
    has_response: bool,
    readable_states: usize,
    /// One error for each unreadable state.
    errors: Vec<String>,
}

impl Sample {
    /// A few readable states prove little, because an empty collection fits every type of item.
    fn is_readable(&self) -> bool {
        self.readable_states > 0 && self.readable_states >= self.errors.len()
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Finding {
    /// The stores that were asked have no states.
    #[default]
    Empty,
    /// A sample is in flight, or no store has responded.
    Pending,
    /// Most states of the last sample were unreadable.
    Unreadable,
    /// No further sample is needed.
    Passed,
}

#[derive(Default)]
pub(crate) struct Sampling {
    finding: Finding,
    /// The stores of the latest sample.
    sampled_stores: Vec<HostId>,
    is_in_flight: bool,
    retry_at: Option<Instant>,
}

impl Sampling {
    /// Returns whether the host must neither become ready nor compete for keys.
    pub(crate) fn holds_back(&self) -> bool {
        matches!(self.finding, Finding::Pending | Finding::Unreadable)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.finding == Finding::Unreadable
    }

    /// Returns the future that takes a sample, if one is due.
    pub(crate) fn advance(
        &mut self,
        node: &Cluster,
        hosts: &Hosts,
        local_host: &HostId,
        types: &Rc<StateTypes>,
        now: Instant,
    ) -> Option<impl Future<Output = Sample> + use<>> {
        if self.finding == Finding::Passed || self.is_in_flight {
            return None;
        }

        // After a failed sample, the local store is asked too. It gets the unreadable states if the peers leave.
        let is_unreadable = self.finding == Finding::Unreadable;
        let mut stores: Vec<_> = hosts
            .stores
            .iter()
            .filter(|store| is_unreadable || !store.id.is_on_same_node(local_host))
            .collect();
        // The stores of ready hosts come first, and then the stores of leaving hosts.
        stores.sort_by_cached_key(|store| (!hosts.has_offer_beside(&store.id), !store.is_closing));
        stores.truncate(MAX_STORES);

        let store_ids: Vec<_> = stores.iter().map(|store| store.id.clone()).collect();
        let is_retry_due = self.retry_at.is_some_and(|retry_at| retry_at <= now);
        // A sample is due whenever the choice of stores has changed.
        if store_ids == self.sampled_stores && !is_retry_due {
            return None;
        }

        self.sampled_stores = store_ids;
        self.is_in_flight = true;
        if !is_unreadable {
            self.finding = Finding::Pending;
        }

        let clients = stores.into_iter().map(|store| StoreClient::new(node, store)).collect();
        Some(take_sample(clients, types.clone()))
    }

    /// Evaluates a sample, logs its problems, and schedules another sample if this one has not cleared the host.
    /// Returns whether the host is unable to read the states.
    pub(crate) fn receive(
        &mut self,
        sample: &Sample,
        node: &Cluster,
        notices: &Notices,
        reporter: &mut Reporter,
    ) -> bool {
        self.is_in_flight = false;
        for error in &sample.errors {
            notices.add(Notice::UnreadableState, error);
        }

        if sample.is_readable() || accepts_unreadable_states(node) {
            self.finding = Finding::Passed;
        } else if let Some(error) = sample.errors.first() {
            self.finding = Finding::Unreadable;
            reporter.warn(ADVICE, error);
        } else if sample.has_response || self.sampled_stores.is_empty() {
            self.finding = Finding::Empty;
        } else {
            reporter.warn("keyed actors are waiting for a sample of their states", &"no other host responds");
        }

        self.retry_at = self.holds_back().then(|| clock::now() + RETRY_INTERVAL);
        self.has_failed()
    }
}

/// Ends as soon as the sample is readable, so that a silent store delays no good release.
async fn take_sample(clients: Vec<StoreClient>, types: Rc<StateTypes>) -> Sample {
    let mut responses: FuturesUnordered<_> = clients.iter().map(fetch_states).collect();
    let mut sample = Sample::default();
    while !sample.is_readable()
        && let Some(response) = responses.next().await
    {
        let Ok(states) = response else { continue };
        sample.has_response = true;
        for state in states {
            match types.check(&state) {
                Ok(()) => sample.readable_states += 1,
                Err(error) => sample.errors.push(error),
            }
        }
    }
    sample
}

async fn fetch_states(client: &StoreClient) -> Result<Vec<SavedState>, AskError> {
    let mut states = Vec::new();
    let mut bytes = 0;
    let mut slots = 0..FIRST_SLOTS;
    while !slots.is_empty() && states.len() < ENOUGH_STATES && bytes < ENOUGH_BYTES {
        let wants_states = true;
        let inquiry = Claim::inquiry(slots.clone(), wants_states);
        let claimed = client.claim(inquiry).await?;

        // A response may omit the last slots, so the next request begins with those.
        let reported_slots = claimed.slots.len().clamp(1, slots.len()) as Slot;
        slots = (slots.start + reported_slots)..SLOTS;

        // A state that is still as its actor started proves little, because its collections are usually empty.
        let changed = claimed.into_entries(clock::now()).filter(|entry| !entry.is_untouched());
        for entry in changed.take(ENOUGH_STATES - states.len()) {
            bytes += entry.bytes.len();
            states.push(entry.to_state());
        }
    }
    Ok(states)
}
