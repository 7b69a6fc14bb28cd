//! The error response of the admin routes.

use std::fmt;

use actix_memberlist::member_info::UpdateError;
use actix_web::http::StatusCode;
use actix_web::http::header::WWW_AUTHENTICATE;
use actix_web::{HttpResponse, ResponseError};
use serde_json::json;

/// A failed request. The client receives the status, and the message as `{"error": message}`.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
}

impl Refused {
    pub(crate) fn new(status: StatusCode, message: impl fmt::Display) -> Self {
        Self { status, message: message.to_string() }
    }

    /// Returns a 400 error.
    pub(crate) fn bad_request(message: impl fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Returns a 401 error.
    pub(crate) fn unauthorized(message: impl fmt::Display) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    /// Returns a 404 error.
    pub(crate) fn not_found(message: impl fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Returns a 404 error for an unknown member.
    pub(crate) fn unknown_member(name: &str) -> Self {
        Self::not_found(format_args!("no member named {name:?}"))
    }

    /// Returns a 409 error. It means that the request is not allowed in the current state of the node or
    /// cluster.
    pub(crate) fn conflict(message: impl fmt::Display) -> Self {
        Self::new(StatusCode::CONFLICT, message)
    }

    /// Returns a 413 error for a request body of more than `max` bytes.
    pub(crate) fn too_large(max: usize) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, format_args!("request body too large (max {max} bytes)"))
    }

    /// Returns a 503 error for an exceeded limit on concurrent `operations`, such as imports.
    pub(crate) fn busy(operations: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, format_args!("too many concurrent {operations}"))
    }
}

impl From<UpdateError> for Refused {
    fn from(error: UpdateError) -> Self {
        Self::conflict(error)
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl ResponseError for Refused {
    fn status_code(&self) -> StatusCode {
        self.status
    }

    fn error_response(&self) -> HttpResponse {
        let mut response = HttpResponse::build(self.status);
        if self.status == StatusCode::UNAUTHORIZED {
            response.insert_header((WWW_AUTHENTICATE, "Bearer realm=\"memberlist\""));
        }
        response.json(json!({ "error": self.message }))
    }
}
