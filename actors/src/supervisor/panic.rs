//! Catches panics with their message and location.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::sync::Once;

use memberlist_protocol::internal::panic_message;

#[cfg(panic = "abort")]
compile_error!("supervision requires unwinding: set panic = \"unwind\" in the Cargo profile");

thread_local! {
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Installs a panic hook that records each panic's location and then calls the previous hook.
pub(super) fn install_location_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = take_hook();
        set_hook(Box::new(move |info| {
            if IS_EXPECTED.get() {
                return;
            }
            let location = info.location().map(ToString::to_string);
            // A panic inside the hook would abort the process.
            let _ = LOCATION.try_with(|last| last.try_borrow_mut().map(|mut last| *last = location));
            before(info);
        }));
    });
}

/// Runs `f`, and converts a panic into its message and location.
pub(crate) fn catch<T>(f: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(f)).map_err(describe_panic)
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
    let text = panic_message(&*payload);
    // An application's panic payload may itself panic when dropped.
    let _ = catch_unwind(AssertUnwindSafe(|| drop(payload)));
    match LOCATION.try_with(|last| last.try_borrow_mut().ok().and_then(|mut last| last.take())) {
        Ok(Some(location)) => format!("{text} at {location}"),
        _ => text,
    }
}
