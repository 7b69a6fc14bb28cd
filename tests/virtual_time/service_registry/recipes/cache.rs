//! The recipe "Cache invalidation", as the manual prints it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use actix::Message;
use actix_memberlist::SendError;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
struct Changed {
    key: String,
}

/// A real cache also limits the number and the age of its entries.
#[derive(Clone)]
pub struct Cache {
    entries: Arc<Mutex<HashMap<String, Arc<OnceCell<String>>>>>,
    topic: Topic<Changed>,
}

impl Cache {
    pub fn start(services: &Services) -> Result<Self, ServicesError> {
        let cache = Self { entries: Arc::default(), topic: services.topic("cache") };
        let this = cache.clone();
        let evict = handler_fn(async move |event: TopicEvent<Changed>| match event {
            TopicEvent::Message(changed) => drop(this.entries().remove(&changed.key)),
            TopicEvent::Missed(_) => this.entries().clear(),
        });
        cache.topic.subscribe(evict)?.detach();
        Ok(cache)
    }

    /// The cell is in the map before the load begins. If an invalidation removes the cell in the meantime, the
    /// load stores its result where no later reader finds it.
    pub async fn get<E>(
        &self,
        key: &str,
        load: impl Future<Output = Result<String, E>>,
    ) -> Result<String, E> {
        let cell = self.entries().entry(key.to_owned()).or_default().clone();
        cell.get_or_try_init(|| load).await.cloned()
    }

    /// Call this after the write to the database has been committed.
    pub async fn invalidate(&self, key: &str) -> Result<(), SendError> {
        self.entries().remove(key);
        self.topic.publish(&Changed { key: key.to_owned() })?.await;
        Ok(())
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, Arc<OnceCell<String>>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
