//! Reads and writes the register entry that stores the placement of a job or of a group of keyed actors.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::hosts::Hosting;
use super::key::Term;
use super::messages::{decode, encode};
use super::placement::Placement;
use crate::lease_store::{Register, RegisterFailure};

/// The version of the placement encoding. It is stored as the first byte of each value in the register.
const FORMAT: u8 = 1;

/// An object-safe version of [`Register`].
pub(crate) trait DynRegister {
    fn read<'a>(&'a self, name: &'a str) -> RegisterFuture<'a, (u64, Vec<u8>)>;
    fn compare_and_swap<'a>(&'a self, name: &'a str, number: u64, value: Vec<u8>)
    -> RegisterFuture<'a, bool>;
}

type RegisterFuture<'a, T> = LocalBoxFuture<'a, Result<T, RegisterFailure>>;

impl<R: Register> DynRegister for R {
    fn read<'a>(&'a self, name: &'a str) -> RegisterFuture<'a, (u64, Vec<u8>)> {
        Box::pin(Register::read(self, name))
    }

    fn compare_and_swap<'a>(
        &'a self,
        name: &'a str,
        number: u64,
        value: Vec<u8>,
    ) -> RegisterFuture<'a, bool> {
        Box::pin(Register::compare_and_swap(self, name, number, value))
    }
}

/// The settings for fenced placement.
#[derive(Clone)]
pub(crate) struct Numbering {
    pub(crate) register: Rc<dyn DynRegister>,
    pub(crate) lease: Duration,
}

/// The result of a register call. On success, it holds the register version and the placement that was read
/// or written. `Ok(None)` means that a write failed because another host won the compare-and-swap.
pub(super) type RegisterResponse = Result<Option<(u64, Placement)>, String>;

/// The register entry that stores the placement of one group of keyed actors or one job.
#[derive(Clone)]
pub(super) struct PlacementRow {
    register: Rc<dyn DynRegister>,
    name: Rc<str>,
}

impl PlacementRow {
    pub(super) fn new(register: Rc<dyn DynRegister>, hosting: Hosting, name: &str) -> Self {
        Self {
            register,
            name: format!("{}/{name}", if hosting == Hosting::Job { "job" } else { "keyed" }).into(),
        }
    }

    pub(super) fn read(&self) -> LocalBoxFuture<'static, RegisterResponse> {
        let Self { register, name } = self.clone();
        Box::pin(async move {
            let (number, value) = register.read(&name).await.map_err(|error| error.to_string())?;
            let placement = match &value[..] {
                _ if number >= Term::MAX_NUMBER => Err(format!("the register number {number} is too high")),
                [] => Ok(Placement::default()),
                [FORMAT, rest @ ..] => decode(rest).and_then(|placement: Placement| {
                    placement.is_valid(number).then_some(placement).ok_or_else(|| {
                        format!("the placement is inconsistent with the register number {number}")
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

    /// Writes a placement to the register, provided that the register's version is still `number`.
    pub(super) fn propose(
        &self,
        number: u64,
        placement: Placement,
    ) -> LocalBoxFuture<'static, RegisterResponse> {
        let Self { register, name } = self.clone();
        Box::pin(async move {
            let value = [&[FORMAT][..], &encode(placement.clone())?].concat();
            let is_written = register.compare_and_swap(&name, number, value).await;
            Ok(is_written.map_err(|error| error.to_string())?.then_some((number + 1, placement)))
        })
    }
}
