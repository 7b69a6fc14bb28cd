//! Formats caught panics, and ignores the lock poisoning that they cause.

use std::any::Any;
use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// The maximum length of a panic message in a log line or an error, in characters.
const MAX_MESSAGE_LEN: usize = 500;

/// Returns the message of a panic, shortened if it is very long.
pub fn panic_message(payload: &(dyn Any + Send)) -> String {
    let message = if let Some(literal) = payload.downcast_ref::<&str>() {
        literal
    } else if let Some(formatted) = payload.downcast_ref::<String>() {
        formatted.as_str()
    } else {
        "no panic message"
    };
    message.chars().take(MAX_MESSAGE_LEN).collect()
}

/// Converts a caught panic into the text of an error.
pub fn panic_error(payload: Box<dyn Any + Send>) -> String {
    format!("panicked: {}", panic_message(&*payload))
}

/// Locks a mutex, even if it is poisoned.
pub fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

/// Returns the guard or the value of a lock, even if the lock is poisoned. Panics are caught and their actors
/// restarted, so a poisoned lock must stay usable.
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::panic::{catch_unwind, resume_unwind};

    use super::*;

    #[test]
    fn message_is_taken_from_both_string_types_and_shortened() {
        assert_eq!(panic_error(Box::new("literal")), "panicked: literal");
        assert_eq!(panic_message(&"é".repeat(600)), "é".repeat(MAX_MESSAGE_LEN));
        assert_eq!(panic_message(&7), "no panic message");
    }

    #[test]
    fn poisoned_mutex_stays_usable() {
        let mutex = Mutex::new(1);
        let _ = catch_unwind(|| {
            let _guard = lock(&mutex);
            resume_unwind(Box::new(()))
        });
        assert!(mutex.is_poisoned());
        assert_eq!(*lock(&mutex), 1);
    }
}
