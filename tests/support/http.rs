//! A minimal HTTP/1.1 client. Unlike a library, it never retries, and a test decides when a connection opens
//! and closes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};

use crate::loopback::WAIT_LIMIT;

/// The response of a web server.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers, one per line.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Response {
    /// Returns the value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }
}

/// A connection to a web server. In all methods, each line of `headers` must end with CRLF.
pub struct Connection<S = TcpStream> {
    stream: BufReader<S>,
    host: String,
}

impl Connection {
    /// Connects over TCP. A read fails after [`WAIT_LIMIT`].
    ///
    /// # Errors
    ///
    /// If the connection fails.
    pub fn open(addr: impl ToSocketAddrs) -> io::Result<Self> {
        let stream = TcpStream::connect(addr)?;
        stream.set_read_timeout(Some(WAIT_LIMIT))?;
        Ok(Self { host: stream.peer_addr()?.to_string(), stream: BufReader::new(stream) })
    }
}

impl<S: Read + Write> Connection<S> {
    /// Uses a local stream, such as a Unix socket.
    pub fn over(stream: S) -> Self {
        Self { stream: BufReader::new(stream), host: "localhost".to_owned() }
    }

    /// Sends a request, and keeps the connection open. The response must have a known length.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the response is incomplete.
    pub fn request(&mut self, method: &str, path: &str, headers: &str, body: &str) -> io::Result<Response> {
        let mut response = self.begin(method, path, headers, body.len(), body)?;
        let len = response.header("content-length").map_or(Ok(0), str::parse).map_err(io::Error::other)?;
        response.body = self.read_text(len)?;
        Ok(response)
    }

    /// Sends a request that announces a body of `len` bytes, and the start of that body. Returns the first
    /// response, which may be "100 Continue", without its body.
    ///
    /// # Errors
    ///
    /// If the connection fails, or the response is incomplete.
    pub fn begin(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        len: usize,
        body: &str,
    ) -> io::Result<Response> {
        let host = &self.host;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {len}\r\n\r\n{body}"
        );
        self.stream.get_mut().write_all(request.as_bytes())?;

        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if self.stream.read_line(&mut head)? == 0 {
                return Err(io::Error::other(format!("incomplete response: {head:?}")));
            }
        }
        let status = head.split(' ').nth(1).unwrap_or_default().parse().map_err(io::Error::other)?;
        Ok(Response { status, head: head.trim_end().to_owned(), body: String::new() })
    }

    fn read_text(&mut self, len: usize) -> io::Result<String> {
        let mut bytes = vec![0; len];
        self.stream.read_exact(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn read_chunks(&mut self) -> io::Result<String> {
        let mut body = String::new();
        loop {
            let mut line = String::new();
            self.stream.read_line(&mut line)?;
            match usize::from_str_radix(line.trim_end(), 16).map_err(io::Error::other)? {
                0 => return Ok(body),
                len => body += &self.read_text(len)?,
            }
            self.stream.read_line(&mut line)?;
        }
    }
}

/// Sends one request on a new connection, and reads until the server closes it.
///
/// # Errors
///
/// If the connection fails, or the response is incomplete.
pub fn try_http(
    addr: impl ToSocketAddrs,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> io::Result<Response> {
    let mut connection = Connection::open(addr)?;
    let mut response =
        connection.begin(method, path, &format!("connection: close\r\n{headers}"), body.len(), body)?;
    if response.header("transfer-encoding") == Some("chunked") && method != "HEAD" {
        response.body = connection.read_chunks()?;
    } else {
        connection.stream.read_to_string(&mut response.body)?;
    }
    Ok(response)
}

/// Sends one request, and returns the status line with the headers in lower case, and the body.
///
/// # Panics
///
/// If [`try_http`] fails.
pub fn http(addr: &str, method: &str, path: &str, body: &str) -> (String, String) {
    let response = try_http(addr, method, path, "", body).expect("the server responds");
    (response.head.to_lowercase(), response.body)
}
