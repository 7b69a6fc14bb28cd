//! Reads and writes the lease store entry that stores the placement of a singleton or of a group of keyed
//! actors.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use actix_memberlist::internal::now;
use futures_util::future::LocalBoxFuture;

use super::token::FencingToken;
use crate::keyed::routing::messages::{decode, encode};
use crate::lease_store::{LeaseStore, LeaseStoreError, Throttled};
use crate::placement::offers::Hosting;
use crate::placement::versions::Placement;

/// The version of the placement encoding. It is stored as the first byte of each value in the lease store.
pub(crate) const FORMAT: u8 = 1;

/// An object-safe version of [`LeaseStore`].
trait DynLeaseStore {
    fn read<'a>(&'a self, name: &'a str) -> LeaseStoreFuture<'a, (u64, Vec<u8>)>;
    fn compare_and_swap<'a>(
        &'a self,
        name: &'a str,
        number: u64,
        value: Vec<u8>,
    ) -> LeaseStoreFuture<'a, bool>;
}

type LeaseStoreFuture<'a, T> = LocalBoxFuture<'a, Result<T, LeaseStoreError>>;

impl<R: LeaseStore> DynLeaseStore for R {
    fn read<'a>(&'a self, name: &'a str) -> LeaseStoreFuture<'a, (u64, Vec<u8>)> {
        Box::pin(LeaseStore::read(self, name))
    }

    fn compare_and_swap<'a>(
        &'a self,
        name: &'a str,
        number: u64,
        value: Vec<u8>,
    ) -> LeaseStoreFuture<'a, bool> {
        Box::pin(LeaseStore::compare_and_swap(self, name, number, value))
    }
}

/// The settings for fenced placement.
#[derive(Clone)]
pub(crate) struct Fencing {
    lease_store: Rc<dyn DynLeaseStore>,
    pub(crate) lease: Duration,
    /// The latest response that asked for a pause, and its time.
    throttled: Rc<RefCell<Option<(Instant, Throttled)>>>,
}

impl Fencing {
    pub(crate) fn new(lease_store: impl LeaseStore, lease: Duration) -> Self {
        Self { lease_store: Rc::new(lease_store), lease, throttled: Rc::default() }
    }

    pub(crate) async fn read(&self, name: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
        self.call(|| self.lease_store.read(name)).await
    }

    pub(crate) async fn compare_and_swap(
        &self,
        name: &str,
        number: u64,
        value: Vec<u8>,
    ) -> Result<bool, LeaseStoreError> {
        self.call(|| self.lease_store.compare_and_swap(name, number, value)).await
    }

    /// Makes a call, or repeats the latest error during the pause that the server has asked for.
    ///
    /// A host begins to renew its lease while two thirds remain, so pauses of a quarter leave time for two
    /// more attempts.
    async fn call<'a, T>(
        &self,
        call: impl FnOnce() -> LeaseStoreFuture<'a, T>,
    ) -> Result<T, LeaseStoreError> {
        if let Some((since, error)) = &*self.throttled.borrow()
            && now() - *since < error.retry_after.min(self.lease / 4)
        {
            return Err(error.clone().into());
        }

        let result = call().await;
        if let Err(error) = &result
            && let Some(throttled) = error.downcast_ref::<Throttled>()
        {
            self.throttled.replace(Some((now(), throttled.clone())));
        }
        result
    }
}

/// The result of a lease store call. On success, it holds the lease store version and the placement that was
/// read or written. `Ok(None)` means that a write failed because another host won the compare-and-swap.
pub(crate) type LeaseStoreResponse = Result<Option<(u64, Placement)>, String>;

/// The lease store entry that stores the placement of one group of keyed actors or one singleton.
#[derive(Clone)]
pub(crate) struct PlacementRow {
    fencing: Fencing,
    name: Rc<str>,
}

impl PlacementRow {
    pub(crate) fn new(fencing: Fencing, hosting: Hosting, name: &str) -> Self {
        let prefix = if hosting == Hosting::Singleton { "job" } else { "keyed" };
        Self { fencing, name: format!("{prefix}/{name}").into() }
    }

    pub(crate) fn read(&self) -> LocalBoxFuture<'static, LeaseStoreResponse> {
        let Self { fencing, name } = self.clone();
        Box::pin(async move {
            let (number, value) = fencing.read(&name).await.map_err(|error| error.to_string())?;
            match decode_placement(number, &value) {
                Ok(placement) => Ok(Some((number, placement))),
                Err(why) => Err(format!("the value of {name:?} cannot be used: {why}")),
            }
        })
    }

    /// Writes a placement to the lease store, provided that the lease store's version is still `number`.
    pub(crate) fn propose(
        &self,
        number: u64,
        placement: Placement,
    ) -> LocalBoxFuture<'static, LeaseStoreResponse> {
        let Self { fencing, name } = self.clone();
        Box::pin(async move {
            let value = encode_placement(&placement)?;
            match fencing.compare_and_swap(&name, number, value).await {
                Ok(true) => Ok(Some((number + 1, placement))),
                Ok(false) => Ok(None),
                Err(error) => Err(error.to_string()),
            }
        })
    }
}

fn encode_placement(placement: &Placement) -> Result<Vec<u8>, String> {
    let body = encode(placement.clone())?;
    Ok([&[FORMAT], &*body].concat())
}

/// Decodes and checks the `value` that the lease store has returned for version `number`.
fn decode_placement(number: u64, value: &[u8]) -> Result<Placement, String> {
    if number >= FencingToken::MAX_NUMBER {
        return Err(format!("the version number {number} in the lease store is too high"));
    }
    let Some((&format, body)) = value.split_first() else { return Ok(Placement::default()) };
    if format != FORMAT {
        return Err(format!("unsupported format {format} (this version reads format {FORMAT})"));
    }

    let placement: Placement = decode(body)?;
    if !placement.is_valid(number) {
        return Err(format!(
            "the placement is inconsistent with the version number {number} in the lease store"
        ));
    }
    Ok(placement)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lease store that responds to every read with a request for a pause.
    struct Overloaded(Duration);

    impl LeaseStore for Overloaded {
        async fn read(&self, _: &str) -> Result<(u64, Vec<u8>), LeaseStoreError> {
            Err(Throttled { message: "429".into(), retry_after: self.0 }.into())
        }

        async fn compare_and_swap(&self, _: &str, _: u64, _: Vec<u8>) -> Result<bool, LeaseStoreError> {
            Ok(true)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_pause_as_requested_for_at_most_a_quarter_of_the_lease() {
        for (requested, paused) in [(0, 0), (2, 2), (u64::MAX, 5)] {
            let fencing = Fencing::new(Overloaded(Duration::from_secs(requested)), Duration::from_secs(20));
            fencing.read("a").await.unwrap_err();
            for _ in 0..paused {
                let error = fencing.clone().compare_and_swap("a", 0, vec![]).await.unwrap_err();
                assert_eq!(error.to_string(), "429");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            assert!(fencing.compare_and_swap("a", 0, vec![]).await.unwrap());
        }
    }
}
