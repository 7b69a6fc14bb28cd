//! A gateway for devices that stay connected over TCP. A device connects to any replica, and a command reaches the
//! device's newest connection from any replica.
//!
//! ```text
//! MEMBERLIST_NAME=a MEMBERLIST_BIND=127.0.0.1:7001 DEVICE_ADDR=127.0.0.1:8001 COMMAND_ADDR=127.0.0.1:9001 \
//!     cargo run --example gateway --features services
//! MEMBERLIST_NAME=b MEMBERLIST_BIND=127.0.0.1:7002 DEVICE_ADDR=127.0.0.1:8002 COMMAND_ADDR=127.0.0.1:9002 \
//!     MEMBERLIST_JOIN=127.0.0.1:7001 cargo run --example gateway --features services
//!
//! nc 127.0.0.1 8001                     # Type `lamp`, and then answer each line that arrives.
//! echo lamp on | nc 127.0.0.1 9002      # Prints the lamp's answer.
//! ```
//!
//! `devices.rs` has the recipe and its limits. Neither port authenticates its clients. Each connection needs a file
//! descriptor, so raise `ulimit -n` for many devices.

mod devices;
mod lines;

use std::error::Error;
use std::io;
use std::pin::pin;
use std::time::Duration;

use actix_memberlist::prelude::*;
use actix_memberlist_services::prelude::*;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::devices::Devices;
use crate::lines::Lines;

/// The delay after a failed `accept`. The usual cause, a lack of file descriptors, would make the loop spin.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    common::logs("info");
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;
    let services = Services::start(&node).await?;
    let devices = Devices::new(node, services);

    let device_port = listen("DEVICE_ADDR", "127.0.0.1:8000").await?;
    let command_port = listen("COMMAND_ADDR", "127.0.0.1:9000").await?;

    let serve_device = |socket| devices.clone().serve(socket, shutdown.close_stream());
    let serve_command = |socket| forward_command(devices.clone(), socket);
    let server = async {
        tokio::join!(
            accept_all(device_port, serve_device, shutdown.stop_serving()),
            accept_all(command_port, serve_command, shutdown.stop_serving()),
        );
        Ok(())
    };
    shutdown.run(server).await?;
    Ok(())
}

/// Listens on the address in an environment variable.
async fn listen(variable: &str, default: &str) -> Result<TcpListener, Box<dyn Error>> {
    let addr = std::env::var(variable).unwrap_or_else(|_| default.into());
    let bound = TcpListener::bind(&addr).await;
    let listener = bound.map_err(|error| format!("cannot listen on {variable}={addr}: {error}"))?;

    tracing::info!(addr = %listener.local_addr()?, "listening on {variable}");
    Ok(listener)
}

/// Serves each connection in a task of its own. After `stop`, closes the port, and waits for the open connections.
async fn accept_all<F>(listener: TcpListener, serve: impl Fn(TcpStream) -> F, stop: impl Future<Output = ()>)
where
    F: Future<Output = Result<(), Box<dyn Error>>> + 'static,
{
    let mut stop = pin!(stop);
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };

        match accepted {
            Ok((socket, client)) => {
                let connection = serve(socket);
                connections.spawn_local(async move {
                    if let Err(error) = connection.await {
                        tracing::info!(%client, %error, "connection closed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }

    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Reads one line `ID COMMAND`, and responds with the device's answer or with an error.
async fn forward_command(devices: Devices, socket: TcpStream) -> Result<(), Box<dyn Error>> {
    let mut client = Lines::new(socket);
    let response = match run_command(&devices, client.read().await).await {
        Ok(answer) => format!("ok {answer}"),
        Err(error) => format!("error {error}"),
    };
    client.write(&response).await?;
    Ok(())
}

async fn run_command(devices: &Devices, request: io::Result<String>) -> Result<String, Box<dyn Error>> {
    let request = request?;
    let (id, command) = request.split_once(' ').ok_or("expected a line `ID COMMAND`")?;
    devices.send(id, command).await
}
