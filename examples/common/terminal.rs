//! Terminal input and output helpers.

use std::io::BufRead;

use tokio::sync::mpsc;

/// Maximum number of buffered input lines. Reading pauses while the buffer is full.
const MAX_BUFFERED_LINES: usize = 16;

/// Replaces control characters, so that text from peers is safe to print.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// Converts an input line to a string without trailing whitespace.
pub fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end().into()
}

/// Returns a channel of lines from standard input. Reading blocks, so it runs on a dedicated thread that is
/// never joined.
pub fn read_lines<T: Send + 'static>(read: fn(&[u8]) -> T) -> std::io::Result<mpsc::Receiver<T>> {
    let (sender, lines) = mpsc::channel(MAX_BUFFERED_LINES);
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        for line in std::io::stdin().lock().split(b'\n').map_while(Result::ok) {
            if sender.blocking_send(read(&line)).is_err() {
                return;
            }
        }
    })?;
    Ok(lines)
}
