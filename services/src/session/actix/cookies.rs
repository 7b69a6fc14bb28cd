//! The cookies and the errors of `ClusterSessionMiddleware`.
//!
//! That middleware wraps the middleware of `actix-session`. It looks at each response twice: when the
//! application returns it, and after `actix-session` has appended the session's cookie.

use std::fmt::{Debug, Display};
use std::ops::RangeInclusive;

use actix_web::HttpResponse;
use actix_web::cookie::{Cookie, CookieJar, Key};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::error::InternalError;
use actix_web::http::header::{RETRY_AFTER, SET_COOKIE};

use crate::session::key::KeyPrefix;
use crate::session::request::{Intent, Request};

/// The possible lengths of the session cookie's value, from a signed to an encrypted session key.
const VALUE_LEN: RangeInclusive<usize> = 108..=124;

/// Returns the creation time of the request's session, if `key` protects its cookie. The cookie's name is unknown.
pub(super) fn session_created(request: &ServiceRequest, key: &Key) -> Option<u64> {
    let jar = CookieJar::new();
    let decrypt_or_verify = |cookie: &Cookie<'static>| {
        jar.private(key).decrypt(cookie.clone()).or_else(|| jar.signed(key).verify(cookie.clone()))
    };

    let cookies = request.cookies().ok()?;
    let mut candidates = cookies.iter().filter(|cookie| VALUE_LEN.contains(&cookie.value().len()));
    let session_cookie = candidates.find_map(decrypt_or_verify)?;

    let prefix = KeyPrefix::of(session_cookie.value())?;
    Some(prefix.id().created)
}

/// Records the application's response, before the middleware of `actix-session` processes it.
pub(super) fn record_response<B>(response: &ServiceResponse<B>, intent: Intent) {
    Request::with_innermost(|request| {
        request.intent = intent;
        request.cookie.application_cookies = response.headers().get_all(SET_COOKIE).count();
    });
}

/// Corrects the response of the middleware of `actix-session`. This reports a failure of the store, and drops a
/// session cookie that would overwrite a newer cookie.
pub(super) fn correct_response<B>(
    result: actix_web::Result<ServiceResponse<B>>,
    mut request: Request,
) -> actix_web::Result<ServiceResponse<B>> {
    if let Some(error) = request.failure.take() {
        return Err(if error.is_specific_to_replica() { unavailable(error) } else { internal_error(error) });
    }

    let mut response = result?;
    let headers = response.headers_mut();
    let application_cookies = request.cookie.application_cookies;
    let sets_session_cookie = headers.get_all(SET_COOKIE).count() > application_cookies;

    if sets_session_cookie && !request.may_set_cookie() {
        // The session's cookie follows those of the application, so only the leading headers are restored.
        let all_cookies = headers.remove(SET_COOKIE);
        for cookie in all_cookies.take(application_cookies) {
            headers.append(SET_COOKIE, cookie);
        }
    }
    Ok(response)
}

/// Returns an error that makes a proxy try another replica.
pub(super) fn unavailable(cause: impl Debug + Display + 'static) -> actix_web::Error {
    let response = HttpResponse::ServiceUnavailable().insert_header((RETRY_AFTER, "1")).finish();
    InternalError::from_response(cause, response).into()
}

/// Returns an error whose cause does not reach the client.
fn internal_error(cause: impl Debug + Display + 'static) -> actix_web::Error {
    InternalError::from_response(cause, HttpResponse::InternalServerError().finish()).into()
}
