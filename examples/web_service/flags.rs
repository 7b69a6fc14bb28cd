//! Feature flags in a shared map. Every replica reads its own copy, and saves it to a file.

use std::error::Error;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_web::error::{ErrorInternalServerError, ErrorServiceUnavailable};
use actix_web::web::{Data, Path};
use actix_web::{HttpResponse, Result, get, put};

const MAX_BYTES: usize = 4 << 20;

const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct Flags(pub(crate) SharedMap<String, String>);

impl Flags {
    pub(crate) async fn open(
        node: &Cluster,
        data_dir: Option<&std::path::Path>,
    ) -> Result<Self, Box<dyn Error>> {
        let mut options = MapOptions::new().max_bytes(MAX_BYTES);
        if let Some(dir) = data_dir {
            options = options.persist(dir.join("flags"));
        }
        let flags = node.shared_map_with("flags", options).await?;
        Ok(Self(flags))
    }
}

#[put("/flags/{name}")]
pub(crate) async fn set(flags: Data<Flags>, name: Path<String>, value: String) -> Result<HttpResponse> {
    flags.0.insert(name.into_inner(), value).map_err(ErrorServiceUnavailable)?;
    let report = flags.0.flush(FLUSH_TIMEOUT).await;
    if let Some(error) = report.save_error {
        return Err(ErrorInternalServerError(error));
    }
    // 202 means that the flag is saved here, and reaches the remaining replicas later.
    let mut response = if report.is_complete() { HttpResponse::Ok() } else { HttpResponse::Accepted() };
    Ok(response.finish())
}

#[get("/flags/{name}")]
pub(crate) async fn get(flags: Data<Flags>, name: Path<String>) -> Option<String> {
    flags.0.get(name.as_str())
}
