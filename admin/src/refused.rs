//! The error response of the admin routes.

use std::fmt;

use actix_memberlist::UpdateError;
use actix_web::http::StatusCode;
use actix_web::http::header::WWW_AUTHENTICATE;
use actix_web::{HttpResponse, ResponseError};
use serde_json::json;

/// An HTTP status and an error message.
#[derive(Debug)]
pub(crate) struct Refused(pub(crate) StatusCode, pub(crate) String);

impl Refused {
    /// Returns a 503 error for an exceeded concurrency limit.
    pub(crate) fn busy(what: &str) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, format!("too many concurrent {what}"))
    }

    /// Returns a 413 error for a request body of more than `max` bytes.
    pub(crate) fn too_large(max: usize) -> Self {
        Self(StatusCode::PAYLOAD_TOO_LARGE, format!("request body too large (max {max} bytes)"))
    }

    /// Returns a 404 error for an unknown member.
    pub(crate) fn unknown(name: &str) -> Self {
        Self(StatusCode::NOT_FOUND, format!("no member named {name:?}"))
    }

    /// Returns a 409 error. It means that the request is not allowed in the current state of the node or
    /// cluster.
    pub(crate) fn conflict(why: impl fmt::Display) -> Self {
        Self(StatusCode::CONFLICT, why.to_string())
    }
}

impl From<UpdateError> for Refused {
    fn from(error: UpdateError) -> Self {
        Self::conflict(error)
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.1)
    }
}

impl ResponseError for Refused {
    fn status_code(&self) -> StatusCode {
        self.0
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponse::build(self.0);
        if self.0 == StatusCode::UNAUTHORIZED {
            response.insert_header((WWW_AUTHENTICATE, "Bearer realm=\"memberlist\""));
        }
        response.json(json!({ "error": self.1 }))
    }
}
