//! The middleware for actix-web.

use std::rc::Rc;

use actix_web::body::{EitherBody, MessageBody};
use actix_web::dev::{Service, ServiceRequest, ServiceResponse, Transform};
use actix_web::http::header::{HeaderName, HeaderValue, RETRY_AFTER};
use actix_web::middleware::{Next, from_fn};
use actix_web::{Error, HttpRequest, HttpResponse};

use super::client_address::ClientAddress;
use super::limiter::RateLimiter;
use super::response_headers::ResponseHeaders;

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
        self.transform(key, None)
    }

    /// Works like [`middleware`](Self::middleware), and adds the headers `RateLimit` and `RateLimit-Policy` to the
    /// response of each request that has a key. They reveal the limiter's name, its limit, and the key's usage.
    pub fn middleware_with_headers<S, B, F>(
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
        self.transform(key, Some(ResponseHeaders::new(self)))
    }

    fn transform<S, B, F>(
        &self,
        key: F,
        headers: Option<ResponseHeaders>,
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
        let headers = headers.map(Rc::new);
        from_fn(move |request: ServiceRequest, next: Next<B>| {
            let limiter = limiter.clone();
            let headers = headers.clone();
            let key = key(&request);
            async move {
                let Some(key) = key else { return Ok(next.call(request).await?.map_into_left_body()) };

                let decision = limiter.check(&key).await;
                let mut response = if decision.is_allowed {
                    next.call(request).await?.map_into_left_body()
                } else {
                    let retry_after = (RETRY_AFTER, decision.retry_after_seconds());
                    let refusal = HttpResponse::TooManyRequests().insert_header(retry_after).finish();
                    request.into_response(refusal).map_into_right_body()
                };

                for (name, value) in headers.iter().flat_map(|headers| headers.of(decision)) {
                    response.headers_mut().append(HeaderName::from_static(name), value);
                }
                Ok(response)
            }
        })
    }
}

impl ClientAddress {
    /// Returns the [key](Self::key) of a request in actix-web.
    pub fn of_actix_request(&self, request: &ServiceRequest) -> String {
        self.of_actix_http_request(request.request())
    }

    /// Returns the [key](Self::key) of a request in a handler of actix-web.
    pub fn of_actix_http_request(&self, request: &HttpRequest) -> String {
        let peer = request.peer_addr().map(|peer| peer.ip());
        self.key_of_request(peer, |name| request.headers().get_all(name).map(HeaderValue::as_bytes))
    }
}
