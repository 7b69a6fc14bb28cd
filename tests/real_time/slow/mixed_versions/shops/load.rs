//! Clients that log in and set flags while a replica is replaced.

use std::io;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use memberlist_tests::http::try_http;

use super::{Shops, cookie_header};
use crate::mixed_versions::replicas::Version;

/// The delay between two visits of a client.
const INTERVAL: Duration = Duration::from_millis(50);

/// The writes that one replica has confirmed.
#[derive(Default)]
struct Client {
    sessions: Vec<(String, Option<String>)>,
    flags: Vec<(String, String)>,
}

impl Client {
    /// Visits a replica until the sender of `stop` is dropped, or until the replica closes its port.
    fn run(&mut self, addr: &str, prefix: &str, stop: &Receiver<()>) -> io::Result<()> {
        loop {
            let user = format!("{prefix}-{}", self.sessions.len());
            let response = try_http(addr, "POST", &format!("/login/{user}"), "", "")?;
            assert_eq!(response.status, 200, "{response:?}");
            self.sessions.push((cookie_header(&response), Some(user.clone())));

            let response = try_http(addr, "PUT", &format!("/flags/{user}"), "", "set")?;
            assert_eq!(response.status, 200, "{response:?}");
            self.flags.push((user, "set".to_owned()));

            if stop.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                return Ok(());
            }
        }
    }
}

impl Shops {
    /// Replaces a replica while each replica has a client, including the replica that stops.
    pub(super) fn replace_under_load(&mut self, number: usize, version: Version) {
        let mut clients = Vec::new();
        for (replica, addr) in self.running.clone() {
            let prefix = format!("visitor-{}-{replica}", self.sessions.len());
            let (running, stop) = mpsc::channel();
            let thread = thread::spawn(move || {
                let mut client = Client::default();
                let result = client.run(&addr, &prefix, &stop);
                assert!(result.is_ok() || replica == number, "{result:?}");
                client
            });
            clients.push((running, thread));
        }

        // The first writes are in flight when the signal arrives.
        thread::sleep(4 * INTERVAL);
        self.leave(number);
        self.start(&[number], version);

        for (running, thread) in clients {
            drop(running);
            let client = thread.join().unwrap();
            self.sessions.extend(client.sessions);
            self.flags.extend(client.flags);
        }
    }
}
