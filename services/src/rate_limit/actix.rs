//! The middleware for actix-web.

use std::rc::Rc;

use actix_web::body::{EitherBody, MessageBody};
use actix_web::dev::{Service, ServiceRequest, ServiceResponse, Transform};
use actix_web::http::header::{HeaderValue, RETRY_AFTER, X_FORWARDED_FOR};
use actix_web::middleware::{Next, from_fn};
use actix_web::{Error, HttpResponse};

use super::client_address::ClientAddress;
use super::limiter::RateLimiter;

impl RateLimiter {
    /// Returns a middleware for actix-web that responds with status 429 and `Retry-After` to a request beyond the
    /// limit. `key` returns the key of a request, or `None` if the request is not limited.
    ///
    /// ```
    /// # use actix_memberlist_services::rate_limit::{ClientAddress, RateLimiter};
    /// # fn example(limiter: &RateLimiter) {
    /// let clients = ClientAddress::direct();
    /// let app = actix_web::App::new().wrap(limiter.middleware(move |request| Some(clients.of_actix_request(request))));
    /// # }
    /// ```
    pub fn middleware<S, B, F>(
        &self,
        key: F,
    ) -> impl Transform<
        S,
        ServiceRequest,
        Response = ServiceResponse<EitherBody<B>>,
        Error = Error,
        InitError = (),
    > + use<S, B, F>
    where
        S: Service<ServiceRequest, Response = ServiceResponse<B>, Error = Error> + 'static,
        B: MessageBody + 'static,
        F: Fn(&ServiceRequest) -> Option<String> + 'static,
    {
        // Cloning the limiter for each request would update a counter that all workers share.
        let limiter = Rc::new(self.clone());
        from_fn(move |request: ServiceRequest, next: Next<B>| {
            let (limiter, key) = (limiter.clone(), key(&request));
            async move {
                if let Some(key) = key
                    && let decision = limiter.check(&key).await
                    && !decision.is_allowed
                {
                    let retry_after = (RETRY_AFTER, decision.retry_after_seconds());
                    let response = HttpResponse::TooManyRequests().insert_header(retry_after).finish();
                    return Ok(request.into_response(response).map_into_right_body());
                }
                Ok(next.call(request).await?.map_into_left_body())
            }
        })
    }
}

impl ClientAddress {
    /// Returns the [key](Self::key) of a request in actix-web.
    pub fn of_actix_request(&self, request: &ServiceRequest) -> String {
        let headers = request.headers().get_all(X_FORWARDED_FOR).map(HeaderValue::as_bytes);
        self.key(request.peer_addr().map(|peer| peer.ip()), headers)
    }
}
