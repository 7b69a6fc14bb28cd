//! The reference service's WebSockets.

use std::io::{Read, Write};
use std::net::TcpStream;

use memberlist_tests::http::http;
use memberlist_tests::loopback::WAIT_LIMIT;

use super::replicas::{Deployment, Replica, wait_until};

const SOCKETS: usize = 1000;

/// A close frame with the code 1012.
const SERVICE_RESTART: [u8; 4] = [0x88, 2, 0x03, 0xf4];

const PING: [u8; 2] = [0x89, 0];
pub const MASKED_PONG: [u8; 6] = [0x8a, 0x80, 0, 0, 0, 0];

/// Requests a WebSocket, without waiting for the response.
pub fn begin_to_connect(replica: &Replica, user: usize) -> TcpStream {
    let mut socket = TcpStream::connect(&replica.http_addr).unwrap();
    socket.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
    let request = format!(
        "GET /online/user-{user} HTTP/1.1\r\nhost: test\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).unwrap();
    socket
}

fn connect(replica: &Replica, user: usize) -> TcpStream {
    let mut socket = begin_to_connect(replica, user);
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.extend(read::<1>(&mut socket));
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));
    socket
}

fn read<const LEN: usize>(socket: &mut TcpStream) -> [u8; LEN] {
    let mut bytes = [0; LEN];
    socket.read_exact(&mut bytes).unwrap();
    bytes
}

/// Reads a frame with a payload of two bytes. On a slow machine, pings may precede that frame.
fn next_frame(socket: &mut TcpStream) -> Vec<u8> {
    loop {
        let head = read(socket);
        if head != PING {
            return [head, read(socket)].concat();
        }
        // The replica may have exited by now.
        let _ = socket.write_all(&MASKED_PONG);
    }
}

#[test]
fn shutdown_closes_a_thousand_websockets_with_a_close_frame() {
    rlimit::increase_nofile_limit(8 * SOCKETS as u64).unwrap();
    let deployment = Deployment::new(9);
    let [stopping, staying] = deployment.start(&[0, 1]).try_into().ok().unwrap();
    let mut sockets: Vec<_> = (0..SOCKETS).map(|user| connect(&stopping, user)).collect();
    let online = || http(&staying.http_addr, "GET", "/online", "").1.matches("user-").count();
    wait_until("the presence of all users", || online() == SOCKETS);
    http(&staying.http_addr, "POST", "/announcements", "hi");
    sockets.iter_mut().for_each(|socket| assert_eq!(&next_frame(socket), b"\x81\x02hi"));

    stopping.terminate();
    sockets.iter_mut().for_each(|socket| assert_eq!(next_frame(socket), SERVICE_RESTART));
    assert_eq!(deployment.log_lines_with("has not stopped in time"), [""; 0]);
    wait_until("the end of their presence", || online() == 0);
}
