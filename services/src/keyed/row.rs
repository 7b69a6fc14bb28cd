//! The placement of one name as a register keeps it.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;

use super::hosts::Hosting;
use super::key::Term;
use super::messages::{decode, encode};
use super::placement::Placement;
use crate::register::{Register, RegisterFailure};

/// The first byte of a value in the register.
const FORMAT: u8 = 1;

/// A [`Register`] of any type.
pub(crate) trait DynRegister {
    fn read<'a>(&'a self, name: &'a str) -> Call<'a, (u64, Vec<u8>)>;
    fn compare_and_swap<'a>(&'a self, name: &'a str, number: u64, value: Vec<u8>) -> Call<'a, bool>;
}

type Call<'a, T> = LocalBoxFuture<'a, Result<T, RegisterFailure>>;

impl<R: Register> DynRegister for R {
    fn read<'a>(&'a self, name: &'a str) -> Call<'a, (u64, Vec<u8>)> {
        Box::pin(Register::read(self, name))
    }

    fn compare_and_swap<'a>(&'a self, name: &'a str, number: u64, value: Vec<u8>) -> Call<'a, bool> {
        Box::pin(Register::compare_and_swap(self, name, number, value))
    }
}

/// A register, and the length of leases.
#[derive(Clone)]
pub(crate) struct Numbering {
    pub(crate) register: Rc<dyn DynRegister>,
    pub(crate) lease: Duration,
}

/// The number and the placement that a call has found or written. `None` if another host has written
/// first.
pub(super) type Answered = Result<Option<(u64, Placement)>, String>;

/// A register, and a name in it.
#[derive(Clone)]
pub(super) struct Row {
    register: Rc<dyn DynRegister>,
    name: Rc<str>,
}

impl Row {
    pub(super) fn new(register: Rc<dyn DynRegister>, hosting: Hosting, name: &str) -> Self {
        Self {
            register,
            name: format!("{}/{name}", if hosting == Hosting::Job { "job" } else { "keyed" }).into(),
        }
    }

    pub(super) fn read(&self) -> LocalBoxFuture<'static, Answered> {
        let Self { register, name } = self.clone();
        Box::pin(async move {
            let (number, value) = register.read(&name).await.map_err(|error| error.to_string())?;
            let placement = match &value[..] {
                _ if number >= Term::MAX_NUMBER => Err(format!("its number {number} is too high")),
                [] => Ok(Placement::default()),
                [FORMAT, rest @ ..] => decode(rest).and_then(|placement: Placement| {
                    placement
                        .is_valid(number)
                        .then_some(placement)
                        .ok_or_else(|| format!("it does not fit the number {number}"))
                }),
                [format, ..] => Err(format!("it has the format {format}, and this version reads {FORMAT}")),
            };
            Ok(Some((
                number,
                placement.map_err(|why| format!("the value of {name:?} cannot be used: {why}"))?,
            )))
        })
    }

    /// Writes the placement that follows the number `number`.
    pub(super) fn propose(&self, number: u64, placement: Placement) -> LocalBoxFuture<'static, Answered> {
        let Self { register, name } = self.clone();
        Box::pin(async move {
            let value = [&[FORMAT][..], &encode(placement.clone())?].concat();
            let is_written = register.compare_and_swap(&name, number, value).await;
            Ok(is_written.map_err(|error| error.to_string())?.then_some((number + 1, placement)))
        })
    }
}
