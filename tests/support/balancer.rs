//! A TCP load balancer that follows readiness probes. It never retries, so it hides no failure from its clients.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use crate::http::try_http;

const PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// Sends each connection to the next backend whose last `GET /readyz` succeeded. Its threads end when it is dropped.
pub struct Balancer {
    addr: String,
    backends: Vec<Arc<Backend>>,
}

struct Backend {
    addr: String,
    is_ready: AtomicBool,
}

impl Balancer {
    /// Starts a balancer for these addresses, at which no server needs to run yet.
    ///
    /// # Panics
    ///
    /// If it cannot listen on loopback.
    pub fn start(addrs: impl IntoIterator<Item = String>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let addr = listener.local_addr().expect("the listener is bound").to_string();
        let backends =
            addrs.into_iter().map(|addr| Arc::new(Backend { addr, is_ready: AtomicBool::new(false) }));
        let backends: Vec<_> = backends.collect();
        let weak: Vec<_> = backends.iter().map(Arc::downgrade).collect();
        for backend in weak.clone() {
            thread::spawn(move || {
                while backend.upgrade().map(|backend| probe(&backend)).is_some() {
                    thread::sleep(PROBE_INTERVAL);
                }
            });
        }
        thread::spawn(move || {
            for (number, client) in listener.incoming().map_while(Result::ok).enumerate() {
                let Some(mut ready) =
                    weak.iter().map(|backend| backend.upgrade()).collect::<Option<Vec<_>>>()
                else {
                    return;
                };
                ready.retain(|backend| backend.is_ready.load(Relaxed));
                // Without a backend, or after an error, the client sees a closed connection.
                if let Some(index) = number.checked_rem(ready.len()) {
                    let addr = ready[index].addr.clone();
                    thread::spawn(move || forward(&client, &addr));
                }
            }
        });
        Self { addr, backends }
    }

    /// Returns the address for clients.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Returns whether the backend at this address receives connections.
    pub fn is_ready(&self, addr: &str) -> bool {
        self.backends.iter().any(|backend| backend.addr == addr && backend.is_ready.load(Relaxed))
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.backends.clear();
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(&self.addr);
    }
}

fn probe(backend: &Backend) {
    let is_ready =
        try_http(&backend.addr, "GET", "/readyz", "", "").is_ok_and(|response| response.status == 200);
    backend.is_ready.store(is_ready, Relaxed);
}

fn forward(mut client: &TcpStream, addr: &str) -> io::Result<()> {
    let server = TcpStream::connect(addr)?;
    thread::scope(|scope| {
        let (mut from, mut to) = (client, &server);
        scope.spawn(move || io::copy(&mut from, &mut to));
        let copied = io::copy(&mut &server, &mut client);
        // Also ends the copy in the other direction.
        let closed = client.shutdown(Shutdown::Both);
        copied.and(closed)
    })
}
