use std::future::poll_fn;
use std::io::ErrorKind;
use std::time::Duration;

use super::*;
use crate::network::link::{Bursts, Link};
use crate::network::memory::MemoryNetwork;

async fn receive(at: &Arc<dyn Endpoint>) -> Vec<u8> {
    let mut buf = [0; 100];
    poll_fn(|cx| at.poll_readable(cx)).await.unwrap();
    let (len, _) = at.try_recv(&mut buf).unwrap();
    buf[..len].to_vec()
}

#[actix_rt::test]
async fn faulty_network_applies_each_fault_of_a_link_to_both_directions() {
    let memory = MemoryNetwork::new(1);
    let faulty = Faulty::new(memory.clone(), 1);
    let any = "127.0.0.1:0".parse().unwrap();
    let (here, there) = (faulty.bind(any).await.unwrap(), memory.bind(any).await.unwrap());
    let peer = there.local_addr();
    let set = |link: Link| {
        faulty.faults().with(&peer).unwrap().set_link(&link);
    };

    set(Link { corrupt: 1.0, ..Link::clear() });
    here.try_send(b"whole", peer).unwrap();
    there.try_send(b"whole", here.local_addr()).unwrap();
    assert_ne!([receive(&there).await, receive(&here).await], [b"whole", b"whole"]);

    set(Link { replay: 1.0, ..Link::clear() });
    here.try_send(b"one", peer).unwrap();
    here.try_send(b"two", peer).unwrap();
    let mut got = [receive(&there).await, receive(&there).await, receive(&there).await];
    got.sort_unstable();
    assert_eq!(got, [&b"one"[..], b"one", b"two"]);

    set(Link { largest: 3, bursts: Some(Bursts { begin: 0.0, end: 0.0, loss: 1.0 }), ..Link::clear() });
    here.try_send(b"long", peer).unwrap();
    here.try_send(b"end", peer).unwrap();
    assert_eq!(receive(&there).await, b"end");
    assert_eq!(faulty.faults().stats().lost, 1);

    set(Link { refuse: true, ..Link::clear() });
    let refused = tokio::time::timeout(Duration::from_secs(30), here.dial(peer)).await.unwrap();
    assert_eq!(refused.err().map(|error| error.kind()), Some(ErrorKind::ConnectionRefused));
}
