//! Takes the result of a handler that has returned a plain value.
//!
//! actix reveals a result only through a channel, and may spawn a task to produce it. The channel and the set for
//! that task cost more than most handlers. Both are unnecessary for the response types that actix merely sends.

use std::any::{Any, TypeId, type_name};

use actix::{Message, MessageResult};

/// Takes the result out of a handler's response, if the response is the result itself or a `MessageResult`. Leaves
/// any other response in place, because actix must handle it.
#[inline]
pub(super) fn take_result<M: Message + 'static, R: 'static>(response: &mut Option<R>) -> Option<M::Result> {
    let response: &mut dyn Any = response;
    if is_plain::<R>() {
        response.downcast_mut::<Option<M::Result>>()?.take()
    } else {
        let MessageResult(result) = response.downcast_mut::<Option<MessageResult<M>>>()?.take()?;
        Some(result)
    }
}

/// Returns whether `R` is a type for which actix implements `MessageResponse` by sending the value. An application's
/// own implementation can do anything, even if its type is the result type.
#[inline]
fn is_plain<R: 'static>() -> bool {
    macro_rules! is_any_of {
        ($($plain:ty),*) => { $(TypeId::of::<R>() == TypeId::of::<$plain>())||* };
    }

    // Only its name identifies a generic type. If a compiler changes the name, the result takes the channel.
    let name = type_name::<R>();
    is_any_of!((), bool, u8, u16, u32, u64, usize, i8, i16, i32, i64, isize, f32, f64, String)
        || name.starts_with("core::result::Result<")
        || name.starts_with("core::option::Option<")
        || name.starts_with("alloc::vec::Vec<")
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Returning<T>(T);

    impl<T: 'static> Message for Returning<T> {
        type Result = T;
    }

    struct Custom;

    fn is_immediate<T: 'static>(response: T) -> bool {
        take_result::<Returning<T>, T>(&mut Some(response)).is_some()
    }

    #[test]
    fn plain_responses_of_actix_are_immediate() {
        assert!(is_immediate(7_u64));
        assert!(is_immediate(Ok::<_, String>(Custom)));
        assert!(is_immediate(Some(Custom)));
        assert!(is_immediate(vec![Custom]));

        let wrapped = MessageResult::<Returning<Custom>>(Custom);
        assert!(take_result::<Returning<Custom>, _>(&mut Some(wrapped)).is_some());
    }

    #[test]
    fn responses_that_an_application_implements_are_left_to_actix() {
        assert!(!is_immediate(Custom));
        assert!(!is_immediate(Box::new(Custom)));
        assert!(!is_immediate((Some(1), 2)));
    }
}
