//! Catches panics with their message and location.
//!
//! A caught panic carries only its message. The location is known only to the panic hook, which therefore leaves
//! it in a thread-local.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

use memberlist_protocol::internal::panic_message;

#[cfg(panic = "abort")]
compile_error!("supervision requires unwinding: set panic = \"unwind\" in the Cargo profile");

thread_local! {
    /// The source location of this thread's most recent panic.
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
    /// Whether this thread is inside [`panics`], where a panic is neither recorded nor printed.
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a panic hook that records each panic's location and then calls the previous hook.
pub(super) fn install_location_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = take_hook();
        set_hook(Box::new(move |info| {
            if IS_EXPECTED.get() {
                return;
            }
            store_location(info.location().map(ToString::to_string));
            previous_hook(info);
        }));
    });
}

/// Runs `work`, and converts a panic into its message and location.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(describe_panic)
}

/// Returns whether `probe` panics. The panic is not printed.
pub(super) fn panics(probe: fn()) -> bool {
    install_location_hook();
    IS_EXPECTED.set(true);
    let has_panicked = catch_unwind(probe).is_err();
    IS_EXPECTED.set(false);
    has_panicked
}

/// Formats the message and location of the last panic. This function is not generic, so it is compiled once
/// instead of for every use of [`catch`].
fn describe_panic(payload: Box<dyn Any + Send>) -> String {
    let message = panic_message(&*payload);
    // An application's panic payload may itself panic when dropped.
    let _ = catch_unwind(AssertUnwindSafe(|| drop(payload)));

    match take_location() {
        Some(location) => format!("{message} at {location}"),
        None => message,
    }
}

/// Records a panic's location. This function ignores failures, because a panic inside the hook would abort the
/// process.
fn store_location(location: Option<String>) {
    let _ = LOCATION.try_with(|cell| {
        if let Ok(mut stored) = cell.try_borrow_mut() {
            *stored = location;
        }
    });
}

fn take_location() -> Option<String> {
    let location = LOCATION.try_with(|cell| cell.try_borrow_mut().ok()?.take());
    location.ok().flatten()
}
