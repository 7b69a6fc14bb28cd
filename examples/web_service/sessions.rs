//! Logins, with `actix-session` on the cluster's session store.

use std::error::Error;

use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use actix_session::Session;
use actix_web::error::{ErrorServiceUnavailable, ErrorUnauthorized};
use actix_web::web::{Data, Path};
use actix_web::{HttpResponse, Result, get, post};

pub(crate) async fn open(
    node: &Cluster,
    data_dir: Option<&std::path::Path>,
) -> Result<ClusterSessionStore, Box<dyn Error>> {
    let mut options = SessionOptions::new();
    if let Some(dir) = data_dir {
        options = options.persist(dir);
    }
    Ok(ClusterSessionStore::open_with(node, options).await?)
}

pub(crate) fn middleware(store: &ClusterSessionStore) -> ClusterSessionMiddleware {
    // This example is served over plain HTTP. Behind HTTPS, keep the default, which is a secure cookie.
    ClusterSessionMiddleware::new(store).configure(|builder| builder.cookie_secure(false))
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
    user_of(&session)
}

#[post("/logout")]
pub(crate) async fn log_out(session: Session) -> HttpResponse {
    session.purge();
    HttpResponse::Ok().finish()
}

/// Ends all sessions of the current user, as a service does after a password change. Returns their number.
#[post("/logout-everywhere")]
pub(crate) async fn log_out_everywhere(session: Session, store: Data<ClusterSessionStore>) -> Result<String> {
    let ended = store.end_where("user", &user_of(&session)?).await.map_err(ErrorServiceUnavailable)?;
    session.purge();
    Ok(ended.to_string())
}

fn user_of(session: &Session) -> Result<String> {
    session.get("user")?.ok_or_else(|| ErrorUnauthorized("not logged in"))
}
