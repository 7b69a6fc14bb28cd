//! Logins with `actix-identity`.

use actix_identity::{Identity, IdentityMiddleware};
use actix_memberlist_services::session::ClusterSessionMiddleware;
use actix_web::cookie::Cookie;
use actix_web::test::{TestRequest, call_service, init_service, read_body};
use actix_web::{App, HttpMessage, HttpRequest, web};
use memberlist_tests::cluster_test;

use super::*;

async fn log_in(request: HttpRequest, user: web::Path<String>) -> actix_web::Result<String> {
    Ok(Identity::login(&request.extensions(), user.into_inner())?.id()?)
}

async fn change_password(
    request: HttpRequest,
    identity: Identity,
    store: web::Data<ClusterSessionStore>,
) -> actix_web::Result<String> {
    let user = identity.id()?;
    store.end_where("actix_identity.user_id", &user).await.unwrap();
    Ok(Identity::login(&request.extensions(), user)?.id()?)
}

/// Returns the status, the body and the cookie of the response.
async fn send(
    store: &ClusterSessionStore,
    uri: &str,
    cookie: Option<&Cookie<'static>>,
) -> (u16, String, Option<Cookie<'static>>) {
    let app = App::new()
        .app_data(web::Data::new(store.clone()))
        .wrap(IdentityMiddleware::builder().visit_deadline(Some(HOUR)).build())
        .wrap(ClusterSessionMiddleware::new(store))
        .route("/login/{user}", web::to(log_in))
        .route("/password", web::to(change_password))
        .route("/me", web::to(async |identity: Identity| identity.id().unwrap()))
        .route("/logout", web::to(async |identity: Identity| (identity.logout(), "").1));

    let mut request = TestRequest::with_uri(uri);
    if let Some(cookie) = cookie {
        request = request.cookie(cookie.clone());
    }
    let service = init_service(app).await;
    let response = call_service(&service, request.to_request()).await;

    let status = response.status().as_u16();
    let cookie = response.response().cookies().next().map(Cookie::into_owned);
    let body = read_body(response).await;
    (status, String::from_utf8(body.to_vec()).unwrap(), cookie)
}

#[cluster_test]
async fn a_user_logs_in_is_recognized_and_logs_out_across_three_replicas(cluster: TestCluster) {
    let stores: [_; 3] = browser::start(&cluster).await.map(|site| site.store);
    let (ann, bob) =
        (send(&stores[0], "/login/ann", None).await.2, send(&stores[0], "/login/bob", None).await.2);
    for store in &stores {
        let (status, user, _) = send(store, "/me", ann.as_ref()).await;
        assert_eq!((status, &*user), (200, "ann"));
    }
    assert_eq!(send(&stores[1], "/logout", ann.as_ref()).await.0, 200);
    assert_eq!(send(&stores[2], "/me", bob.as_ref()).await.1, "bob");
    assert_eq!(stores[2].end_where("actix_identity.user_id", "bob").await, Ok(1));
    for store in &stores {
        assert_eq!(
            [send(store, "/me", ann.as_ref()).await.0, send(store, "/me", bob.as_ref()).await.0],
            [401; 2]
        );
    }
}

#[cluster_test]
async fn a_password_change_keeps_only_its_own_browser_logged_in(cluster: TestCluster) {
    let [a, b] = browser::start(&cluster).await.map(|site| site.store);
    let old = send(&a, "/login/ann", None).await.2;
    let other = send(&a, "/login/ann", None).await.2;
    let new = send(&a, "/password", old.as_ref()).await.2;

    // With `visit_deadline`, each of these requests also changes the session.
    for store in [&b, &a] {
        for (cookie, status) in [(&new, 200), (&old, 401), (&other, 401)] {
            assert_eq!(send(store, "/me", cookie.as_ref()).await.0, status);
        }
    }
}
