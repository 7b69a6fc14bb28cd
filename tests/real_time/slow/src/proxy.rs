//! A TCP proxy that imitates the sidecar of a service mesh. `tests/support/scripts/netns redirect` sends a host's inbound and
//! outbound connections to the proxy.
//!
//! Like Istio's Envoy, the proxy accepts every connection before it dials the original destination, and closes
//! the connection if that dial fails. Inbound connections reach the application from 127.0.0.6.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

// The ports and the mark must match `redirect` in `tests/support/scripts/netns`.
const OUTBOUND_PORT: u16 = 15001;
const INBOUND_PORT: u16 = 15006;
const MARK: u32 = 1337;

const INBOUND_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the proxy until the process is killed. With an `idle_timeout`, the proxy resets both sides of a
/// connection that has carried no data for that long.
///
/// The proxy starts listening when it reads a line from standard input, so that the duration of a restart
/// excludes the start-up of the process. The proxy then prints "ready", and "reset" for each idle connection.
///
/// # Errors
///
/// Returns an error if the proxy cannot listen or accept.
pub fn run(idle_timeout: Option<Duration>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    io::stdin().read_line(&mut String::new())?;
    runtime.block_on(async {
        let outbound = TcpListener::bind((Ipv4Addr::LOCALHOST, OUTBOUND_PORT)).await?;
        let inbound = TcpListener::bind((Ipv4Addr::UNSPECIFIED, INBOUND_PORT)).await?;
        println!("ready");
        let mut connections = JoinSet::new();
        loop {
            let (client, source) = tokio::select! {
                accepted = outbound.accept() => (accepted?.0, Ipv4Addr::UNSPECIFIED),
                accepted = inbound.accept() => (accepted?.0, INBOUND_SOURCE),
                Some(_) = connections.join_next() => continue,
            };
            connections.spawn(relay(client, source, idle_timeout));
        }
    })
}

async fn relay(mut client: TcpStream, source: Ipv4Addr, idle_timeout: Option<Duration>) -> io::Result<()> {
    let destination = SockRef::from(&client).original_dst_v4()?.as_socket();
    let destination = destination.ok_or(io::ErrorKind::AddrNotAvailable)?;
    // A connection that was not redirected would make the proxy dial itself.
    if destination == client.local_addr()? {
        return Ok(());
    }
    let mut backend = timeout(CONNECT_TIMEOUT, dial(source, destination)).await??;
    client.set_nodelay(true)?;
    backend.set_nodelay(true)?;

    let last_data = Mutex::new(Instant::now());
    let (from_client, to_client) = client.split();
    let (from_backend, to_backend) = backend.split();
    let both_directions = async {
        tokio::try_join!(copy(from_client, to_backend, &last_data), copy(from_backend, to_client, &last_data))
    };
    tokio::select! {
        result = both_directions => return result.map(drop),
        () = until_idle(&last_data, idle_timeout) => {}
    }
    for stream in [&client, &backend] {
        // Without lingering, closing the socket sends a reset instead of a FIN.
        SockRef::from(stream).set_linger(Some(Duration::ZERO))?;
    }
    println!("reset");
    Ok(())
}

async fn dial(source: Ipv4Addr, destination: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    SockRef::from(&socket).set_mark(MARK)?;
    if !source.is_unspecified() {
        socket.bind((source, 0).into())?;
    }
    socket.connect(destination).await
}

/// Copies one direction of a connection, including the FIN.
async fn copy(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, last_data: &Mutex<Instant>) -> io::Result<()> {
    let mut buffer = vec![0; 16 * 1024];
    loop {
        let len = from.read(&mut buffer).await?;
        if len == 0 {
            return to.shutdown().await;
        }
        *last_data.lock().unwrap() = Instant::now();
        to.write_all(&buffer[..len]).await?;
    }
}

async fn until_idle(last_data: &Mutex<Instant>, idle_timeout: Option<Duration>) {
    let Some(idle_timeout) = idle_timeout else { return std::future::pending().await };
    let deadline = || *last_data.lock().unwrap() + idle_timeout;
    while Instant::now() < deadline() {
        sleep_until(deadline()).await;
    }
}
