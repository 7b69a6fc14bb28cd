//! A job that runs on one replica at a time, and never finishes.

use std::cell::Cell;

use actix_memberlist_services::{Fenced, Services};
use serde_json::{Value, json};

#[derive(Default)]
pub struct Jobs {
    is_running: Cell<bool>,
    term: Cell<Option<u64>>,
}

/// A guard that records that the job has stopped. A job is stopped by dropping its future.
struct Running<'a>(&'a Jobs);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.is_running.set(false);
    }
}

impl Jobs {
    /// Competes for the job until the node stops.
    pub async fn run(&self, services: &Services, fenced: Option<&Fenced>) {
        let job = async |term| {
            let _running = Running(self);
            self.is_running.set(true);
            self.term.set(term);
            std::future::pending::<()>().await;
        };
        let ended = match fenced {
            Some(fenced) => fenced.while_claimed("job", async |term| job(Some(term.into())).await).await,
            None => services.while_claimed("job", async || job(None).await).await,
        };
        if let Err(error) = ended {
            eprintln!("the job has ended: {error}");
        }
    }

    pub fn state(&self) -> Value {
        json!({ "is_running": self.is_running.get(), "term": self.term.get() })
    }
}
