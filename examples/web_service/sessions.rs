//! Logins, with `actix-session` on the cluster's session store.

use std::error::Error;

use actix_memberlist::Cluster;
use actix_memberlist_services::session::ClusterSessionStore;
use actix_session::{Session, SessionMiddleware};
use actix_web::error::ErrorUnauthorized;
use actix_web::web::Path;
use actix_web::{HttpResponse, Result, get, post};

pub(crate) async fn open(node: &Cluster) -> Result<ClusterSessionStore, Box<dyn Error>> {
    let store = ClusterSessionStore::open(node).await?;
    node.add_readiness_check(&store);
    Ok(store)
}

pub(crate) fn middleware(store: &ClusterSessionStore) -> SessionMiddleware<ClusterSessionStore> {
    // This example is served over plain HTTP. Behind HTTPS, keep the default, which is a secure cookie.
    store.middleware().cookie_secure(false).build()
}

/// A real service checks a password here.
#[post("/login/{user}")]
pub(crate) async fn log_in(session: Session, user: Path<String>) -> Result<HttpResponse> {
    // A new session key prevents session fixation.
    session.renew();
    session.insert("user", user.into_inner())?;
    Ok(HttpResponse::Ok().finish())
}

#[get("/me")]
pub(crate) async fn current_user(session: Session) -> Result<String> {
    session.get("user")?.ok_or_else(|| ErrorUnauthorized("not logged in"))
}

#[post("/logout")]
pub(crate) async fn log_out(session: Session) -> HttpResponse {
    session.purge();
    HttpResponse::Ok().finish()
}
