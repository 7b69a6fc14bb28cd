//! Reads and writes the lease store entry that stores the placement of a job or of a group of keyed actors.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::hosts::Hosting;
use super::key::FencingToken;
use super::messages::{decode, encode};
use super::placement::Placement;
use crate::lease_store::{LeaseStore, LeaseStoreError};

/// The version of the placement encoding. It is stored as the first byte of each value in the lease store.
const FORMAT: u8 = 1;

/// An object-safe version of [`LeaseStore`].
pub(crate) trait DynLeaseStore {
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
    pub(crate) lease_store: Rc<dyn DynLeaseStore>,
    pub(crate) lease: Duration,
}

/// The result of a lease store call. On success, it holds the lease store version and the placement that was
/// read or written. `Ok(None)` means that a write failed because another host won the compare-and-swap.
pub(super) type LeaseStoreResponse = Result<Option<(u64, Placement)>, String>;

/// The lease store entry that stores the placement of one group of keyed actors or one job.
#[derive(Clone)]
pub(super) struct PlacementRow {
    lease_store: Rc<dyn DynLeaseStore>,
    name: Rc<str>,
}

impl PlacementRow {
    pub(super) fn new(lease_store: Rc<dyn DynLeaseStore>, hosting: Hosting, name: &str) -> Self {
        Self {
            lease_store,
            name: format!("{}/{name}", if hosting == Hosting::Job { "job" } else { "keyed" }).into(),
        }
    }

    pub(super) fn read(&self) -> LocalBoxFuture<'static, LeaseStoreResponse> {
        let Self { lease_store, name } = self.clone();
        Box::pin(async move {
            let (number, value) = lease_store.read(&name).await.map_err(|error| error.to_string())?;
            let placement = match &value[..] {
                _ if number >= FencingToken::MAX_NUMBER => Err(format!("the version number {number} in the lease store is too high")),
                [] => Ok(Placement::default()),
                [FORMAT, rest @ ..] => decode(rest).and_then(|placement: Placement| {
                    placement.is_valid(number).then_some(placement).ok_or_else(|| {
                        format!("the placement is inconsistent with the version number {number} in the lease store")
                    })
                }),
                [format, ..] => {
                    Err(format!("unsupported format {format} (this version reads format {FORMAT})"))
                }
            };
            Ok(Some((
                number,
                placement.map_err(|why| format!("the value of {name:?} cannot be used: {why}"))?,
            )))
        })
    }

    /// Writes a placement to the lease store, provided that the lease store's version is still `number`.
    pub(super) fn propose(
        &self,
        number: u64,
        placement: Placement,
    ) -> LocalBoxFuture<'static, LeaseStoreResponse> {
        let Self { lease_store, name } = self.clone();
        Box::pin(async move {
            let value = [&[FORMAT][..], &encode(placement.clone())?].concat();
            let is_written = lease_store.compare_and_swap(&name, number, value).await;
            Ok(is_written.map_err(|error| error.to_string())?.then_some((number + 1, placement)))
        })
    }
}
