//! The state of the current request, which `ClusterSessionMiddleware` shares with the store. The state is task-local,
//! because the middleware of `actix-session` runs between the two and passes no request to the store.

use std::cell::RefCell;

use actix_web::HttpResponse;
use actix_web::dev::ServiceResponse;
use actix_web::error::InternalError;
use actix_web::http::header::{RETRY_AFTER, SET_COOKIE};

use crate::session::cookie_key::Secret;
use crate::session::deletion::DeletedKey;
use crate::session::id::Session;
use crate::session::sessions::Sessions;

tokio::task_local! {
    static CURRENT: RefCell<Request>;
}

/// The application's action on the session's key.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::session) enum Intent {
    #[default]
    Keep,
    Renew,
    Purge,
}

#[derive(Default)]
pub(in crate::session) struct Request {
    /// The secret of the cookie key, unless the application has its own key.
    pub(super) secret: Option<Secret>,
    pub(super) loaded: Option<Session>,
    /// Whether another request has just replaced the key of this request.
    pub(super) has_old_key: bool,
    pub(super) intent: Intent,
    /// The number of cookies that the application has set. The session cookie follows them.
    application_cookies: usize,
    pub(super) renewed: Option<DeletedKey>,
    /// Whether a call has failed that another replica could serve.
    pub(super) is_unavailable: bool,
}

impl Request {
    pub(super) fn with<R>(change: impl FnOnce(&mut Self) -> R) -> Option<R> {
        CURRENT.try_with(|request| change(&mut request.borrow_mut())).ok()
    }

    /// Records the application's response, before the middleware of `actix-session` processes it.
    pub(in crate::session) fn record_response<B>(response: &ServiceResponse<B>, intent: Intent) {
        let cookies = response.headers().get_all(SET_COOKIE).count();
        Self::with(|request| (request.intent, request.application_cookies) = (intent, cookies));
    }

    /// Runs the middleware of `actix-session` for one request, and corrects its response.
    pub(in crate::session) async fn serve<B>(
        sessions: &Sessions,
        secret: Option<Secret>,
        inner: impl Future<Output = actix_web::Result<ServiceResponse<B>>>,
    ) -> actix_web::Result<ServiceResponse<B>> {
        let served = async { (inner.await, CURRENT.with(RefCell::take)) };
        let (result, request) = CURRENT.scope(RefCell::new(Self { secret, ..Self::default() }), served).await;
        let mut response =
            result.map_err(|error| if request.is_unavailable { unavailable(error) } else { error })?;
        let sets_cookie = response.headers().get_all(SET_COOKIE).count() > request.application_cookies;
        // The client may already have a newer cookie, which this response would overwrite.
        if sets_cookie
            && request.intent == Intent::Keep
            && (request.has_old_key || request.loaded.is_some_and(|session| sessions.has_ended(&session)))
        {
            let headers = response.headers_mut();
            let kept: Vec<_> = headers.remove(SET_COOKIE).take(request.application_cookies).collect();
            kept.into_iter().for_each(|cookie| headers.append(SET_COOKIE, cookie));
        }
        Ok(response)
    }
}

/// Returns an error that makes a proxy try another replica.
pub(in crate::session) fn unavailable(
    cause: impl std::fmt::Debug + std::fmt::Display + 'static,
) -> actix_web::Error {
    InternalError::from_response(
        cause,
        HttpResponse::ServiceUnavailable().insert_header((RETRY_AFTER, "1")).finish(),
    )
    .into()
}
