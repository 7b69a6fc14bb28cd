//! A rate limit for each user, which holds across all replicas.

use std::time::Duration;

use actix_memberlist_services::prelude::*;
use actix_web::dev::HttpServiceFactory;
use actix_web::{HttpResponse, web};

pub(crate) fn start(services: &Services) -> Result<RateLimiter, RateLimiterError> {
    // A slow replica must not cause refusals below the limit. Leave this option out of a limit on logins.
    services.rate_limiter("requests", 100, Duration::from_secs(60)).whole_limit_without_owner().start()
}

pub(crate) fn route(limiter: &RateLimiter) -> impl HttpServiceFactory + use<> {
    // A real service takes the user from the session, or uses `ClientAddress` for anonymous clients.
    let limit =
        limiter.middleware_with_headers(|request| request.match_info().get("user").map(str::to_owned));
    web::resource("/limited/{user}").get(HttpResponse::Ok).wrap(limit)
}
