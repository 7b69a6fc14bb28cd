//! A TCP load balancer that follows readiness probes. It never retries, so it hides no failure from its clients.

use std::io;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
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
        let backends: Vec<_> = addrs
            .into_iter()
            .map(|addr| Arc::new(Backend { addr, is_ready: AtomicBool::new(false) }))
            .collect();

        let weak_backends: Vec<_> = backends.iter().map(Arc::downgrade).collect();
        for backend in weak_backends.clone() {
            thread::spawn(move || probe_until_dropped(&backend));
        }
        thread::spawn(move || balance_until_dropped(&listener, &weak_backends));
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

fn probe_until_dropped(backend: &Weak<Backend>) {
    while let Some(backend) = backend.upgrade() {
        let response = try_http(&backend.addr, "GET", "/readyz", "", "");
        let is_ready = response.is_ok_and(|response| response.status == 200);
        backend.is_ready.store(is_ready, Relaxed);

        // A reference that is held during the sleep would hide that the balancer was dropped.
        drop(backend);
        thread::sleep(PROBE_INTERVAL);
    }
}

fn balance_until_dropped(listener: &TcpListener, backends: &[Weak<Backend>]) {
    for (number, client) in listener.incoming().map_while(Result::ok).enumerate() {
        let backends: Option<Vec<_>> = backends.iter().map(Weak::upgrade).collect();
        let Some(mut backends) = backends else { return };
        backends.retain(|backend| backend.is_ready.load(Relaxed));

        // Without a backend, or after an error, the client sees a closed connection.
        if !backends.is_empty() {
            let addr = backends[number % backends.len()].addr.clone();
            thread::spawn(move || forward(&client, &addr));
        }
    }
}

fn forward(mut client: &TcpStream, addr: &str) -> io::Result<()> {
    let server = TcpStream::connect(addr)?;
    thread::scope(|scope| {
        let mut from = client;
        let mut to = &server;
        scope.spawn(move || io::copy(&mut from, &mut to));
        let copied = io::copy(&mut &server, &mut client);
        // Also ends the copy in the other direction.
        let closed = client.shutdown(Shutdown::Both);
        copied.and(closed)
    })
}
