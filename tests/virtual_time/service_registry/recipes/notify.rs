//! The recipe "Notify one user", as the manual prints it.

use actix::{Message, Recipient};
use actix_memberlist::SendError;
use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "()")]
#[peer_message(json)]
pub struct Notification(pub String);

fn topic_of(services: &Services, user: u64) -> Topic<Notification> {
    services.topic(&format!("user/{user}"))
}

/// Keep the result for as long as the user's WebSocket is open.
pub fn connect(
    services: &Services,
    user: u64,
    socket: Recipient<TopicEvent<Notification>>,
) -> Result<Registration, ServicesError> {
    topic_of(services, user).subscribe(socket)
}

/// Returns whether the notification has reached a replica to which the user is connected.
pub async fn notify(services: &Services, user: u64, text: String) -> Result<bool, SendError> {
    let reach = topic_of(services, user).publish(&Notification(text))?.await;
    Ok(!reach.reached.is_empty())
}
