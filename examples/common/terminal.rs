//! Input from the terminal, and text for it.

use std::io::BufRead;

use tokio::sync::mpsc;

/// How many lines of the input may wait. Beyond that the input is not read.
const LINES: usize = 16;

/// Text from other nodes, without control characters.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect()
}

/// A line of the input as text, without blanks at its end.
pub fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(line).trim_end().into()
}

/// Lines of standard input. Reading blocks, so a thread of its own does it; it ends with the process.
pub fn read_lines<T: Send + 'static>(read: fn(&[u8]) -> T) -> std::io::Result<mpsc::Receiver<T>> {
    let (sender, lines) = mpsc::channel(LINES);
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        for line in std::io::stdin().lock().split(b'\n').map_while(Result::ok) {
            if sender.blocking_send(read(&line)).is_err() {
                return;
            }
        }
    })?;
    Ok(lines)
}
