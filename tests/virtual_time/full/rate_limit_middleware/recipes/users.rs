use actix_memberlist_services::rate_limit::RateLimiter;
use axum::Router;
use axum::extract::Request;
use tower_sessions::Session;

/// Add the session layer to the result, so that it runs first.
pub fn limit_users(router: Router, limiter: &RateLimiter) -> Router {
    router.layer(limiter.layer_async(|request: &Request| {
        let session = request.extensions().get::<Session>().cloned();
        async move { session?.get::<String>("user").await.ok()? }
    }))
}
