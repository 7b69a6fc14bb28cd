use std::error::Error;
use std::time::Duration;

use actix_memberlist::prelude::*;
use tokio::io::{self, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

async fn serve(listener: TcpListener, shutdown: &GracefulShutdown) -> io::Result<()> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = shutdown.stop_serving() => break,
            Some(_finished) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((socket, _)) => {
                    connections.spawn(echo(socket, shutdown.close_stream()));
                }
                Err(error) => {
                    eprintln!("cannot accept a connection: {error}");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
        }
    }

    // Refuse new connections, and wait for the open ones.
    drop(listener);
    while connections.join_next().await.is_some() {}
    Ok(())
}

async fn echo(mut socket: TcpStream, closing: impl Future<Output = ()>) -> io::Result<()> {
    let (mut reader, mut writer) = socket.split();
    tokio::select! {
        result = io::copy(&mut reader, &mut writer) => result.map(drop),
        () = closing => writer.write_all(b"please reconnect\n").await,
    }
}

#[actix::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt::init();
    let node = ClusterBuilder::from_env()?.start().await?;
    let shutdown = GracefulShutdown::on_signal(&node)?;

    // If the port is in use, `startup` lets the node leave.
    let address = std::env::var("ECHO_ADDR").unwrap_or("127.0.0.1:9000".into());
    let listener = shutdown.startup(TcpListener::bind(address)).await?;
    shutdown.run(serve(listener, &shutdown)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, BufReader};

    use super::*;

    #[actix::test]
    async fn shutdown_asks_clients_to_reconnect() -> Result<(), Box<dyn Error>> {
        let node = Cluster::builder("ann").config(Config::local()).bind_addr("127.0.0.1:0").start().await?;
        let shutdown = GracefulShutdown::manual(&node).drain_delay(Duration::ZERO);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut socket = TcpStream::connect(listener.local_addr()?).await?;

        let client = async {
            socket.write_all(b"hello\n").await.unwrap();
            let mut lines = BufReader::new(socket).lines();
            assert_eq!(lines.next_line().await.unwrap().unwrap(), "hello");

            shutdown.begin();
            assert_eq!(lines.next_line().await.unwrap().unwrap(), "please reconnect");
            assert_eq!(lines.next_line().await.unwrap(), None);
        };
        let (report, ()) = tokio::join!(shutdown.run(serve(listener, &shutdown)), client);
        assert!(!report?.requests_abandoned);
        Ok(())
    }
}
