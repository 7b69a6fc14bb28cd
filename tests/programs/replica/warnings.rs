//! Collects logged warnings, which the replica returns when it leaves.

use std::io::{self, Write};
use std::sync::Mutex;

use tracing_subscriber::filter::LevelFilter;

static LOG: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Collector;

impl Write for Collector {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A failed test shows the warnings.
        io::stderr().write_all(bytes)?;
        LOG.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub fn collect() {
    tracing_subscriber::fmt()
        .with_max_level(LevelFilter::WARN)
        .with_ansi(false)
        .with_writer(|| Collector)
        .init();
}

pub fn collected() -> String {
    String::from_utf8_lossy(&LOG.lock().unwrap()).into_owned()
}
