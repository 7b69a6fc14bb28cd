//! One connection for each device or user: the newest connection wins.
//!
//! 1. A new connection takes a *stamp*: the time in microseconds, or the device's highest listed stamp plus one if
//!    that is greater.
//! 2. The connection pings the device, and waits for the answer. A socket that the device has already abandoned can
//!    arrive late, for example at a paused replica, and must not replace a newer connection.
//! 3. The connection registers as `device/"ID"/STAMP`. A sender lists that prefix, and takes the highest entry.
//! 4. Each connection repeats that local lookup twice a second, and closes once its entry is not the highest.
//!
//! The recipe has these limits:
//!
//! - A command can reach the old connection until the new entry has spread. Each side of a partition has its own
//!   newest connection.
//! - If the newer connection ends before the older one has seen it, the older one stays until its keepalive fails.
//! - A replica whose clock is behind can close a new connection once. The device must then connect again.
//! - The registry has room for about 200,000 entries by default.
//!
//! In this protocol, a device sends its ID, and then answers each line: `ping`, or `run COMMAND`.

use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use actix::Message;
use actix_memberlist::prelude::*;
use actix_memberlist::{Receiver, channel};
use actix_memberlist_services::Entry;
use actix_memberlist_services::prelude::*;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;

use super::lines::Lines;

/// Polling is cheaper than a `watch` for each connection, because every change of the registry scans all such watches.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// A command for a device. The result is the device's answer.
#[derive(Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "String")]
#[peer_message(json)]
struct Command {
    text: String,
}

/// The devices that are connected to any replica.
#[derive(Clone)]
pub(crate) struct Devices {
    node: Cluster,
    services: Services,
}

impl Devices {
    pub(crate) fn new(node: Cluster, services: Services) -> Self {
        Self { node, services }
    }

    /// Sends a command to a device's newest connection, and returns the answer. A failed command is not repeated,
    /// because the device may have run it.
    pub(crate) async fn send(&self, id: &str, command: &str) -> Result<String, Box<dyn Error>> {
        let newest = self.newest(id)?.ok_or_else(|| format!("the device {id:?} is offline"))?;
        let connection = self.services.service::<Command>(&newest)?;

        match connection.ask(&Command { text: command.to_owned() }, COMMAND_TIMEOUT).await {
            Err(AskError::HandlerGone) => Err("the connection closed before the device answered".into()),
            result => Ok(result?),
        }
    }

    /// Serves a device until it disconnects, a newer connection replaces this one, or `close` completes.
    pub(crate) async fn serve(
        self,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        close: impl Future<Output = ()>,
    ) -> Result<(), Box<dyn Error>> {
        let mut device = Lines::new(socket);
        let mut close = pin!(close);
        let (id, name) = tokio::select! {
            () = &mut close => return Ok(()),
            greeted = self.greet(&mut device) => greeted?,
        };

        let (recipient, commands) = channel();
        let registration = self.services.register::<Command>(&name, recipient)?;
        tokio::select! {
            result = run_commands(device, commands, close) => result,
            result = self.fail_when_replaced(&id, &registration) => result,
        }
    }

    /// Returns the device's ID, and the name under which this connection must register.
    async fn greet(
        &self,
        device: &mut Lines<impl AsyncRead + AsyncWrite + Unpin>,
    ) -> Result<(String, String), Box<dyn Error>> {
        let id = device.read().await?;
        if id.is_empty() || id.contains(' ') {
            return Err(format!("the ID {id:?} is not one word").into());
        }
        let stamp = self.next_stamp(&id)?;

        // The answer proves that the device had no newer connection when the stamp was taken.
        device.ask("ping").await?;
        let name = format!("{}{stamp:020}", prefix(&id));
        Ok((id, name))
    }

    fn next_stamp(&self, id: &str) -> Result<u128, Box<dyn Error>> {
        let now = self.node.now().duration_since(UNIX_EPOCH)?.as_micros();
        let Some(newest) = self.newest(id)? else { return Ok(now) };

        let highest: u128 = newest.name()[prefix(id).len()..].parse()?;
        Ok(now.max(highest + 1))
    }

    /// Returns the entry with the highest stamp. All replicas break a tie in the same way.
    fn newest(&self, id: &str) -> Result<Option<Arc<Entry>>, ServicesError> {
        let entries = self.services.list(&format!("{}*", prefix(id)))?;
        let newest = entries.iter().max_by_key(|entry| (entry.name(), entry.node(), entry.number()));
        Ok(newest.cloned())
    }

    async fn fail_when_replaced(&self, id: &str, registration: &Registration) -> Result<(), Box<dyn Error>> {
        while self.newest(id)? == Some(registration.entry()) {
            sleep(CHECK_INTERVAL).await;
        }
        Err(format!("the device {id:?} has a newer connection").into())
    }
}

/// The quotes keep one ID from being the prefix of another. The registry refuses an ID with `*`.
fn prefix(id: &str) -> String {
    format!("device/{id:?}/")
}

/// Passes commands to a device, one at a time. A command in progress finishes before `close` takes effect.
async fn run_commands(
    mut device: Lines<impl AsyncRead + AsyncWrite + Unpin>,
    mut commands: Receiver<Command>,
    close: impl Future<Output = ()>,
) -> Result<(), Box<dyn Error>> {
    let mut close = pin!(close);
    loop {
        tokio::select! {
            biased;
            () = &mut close => return Ok(()),
            is_open = device.readable() => {
                return if is_open? { Err("the device sent a line that answers nothing".into()) } else { Ok(()) };
            }
            Some((command, responder)) = commands.recv() => {
                let answer = device.ask(&format!("run {}", command.text)).await?;
                responder.send(answer);
            }
            () = sleep(KEEPALIVE_INTERVAL) => {
                device.ask("ping").await?;
            }
        }
    }
}
