//! The Leases of the Kubernetes lease store, served by a simulated API server on loopback.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use actix_memberlist_services::{KubernetesLeaseStore, LeaseStore};
use memberlist_tests::certificates::Authority;
use memberlist_tests::directory::Directory;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::server::TlsStream;

use super::{Files, in_real_time};

/// A JSON list of Lease objects.
const LEASES: &str = "leases.json";

/// The name of the second Lease has a hash, because Kubernetes does not allow the name of the row.
const ROWS: [(&str, &[u8]); 2] = [("keyed/cart", b"\x01\xfb\xff\xfe"), ("schedule/Nightly Report", b"{}")];

type Leases = Rc<RefCell<Vec<Value>>>;

/// Returns a lease store whose server has these Leases, and the directory with its credentials.
async fn serve(leases: Leases) -> (KubernetesLeaseStore, Directory) {
    let authority = Authority::new();
    let own = authority.sign(&["127.0.0.1"], |_| ());
    #[allow(deprecated)]
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(own.chain.clone(), own.key());
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    #[expect(clippy::disallowed_methods, reason = "the simulated server is not part of a node")]
    actix_rt::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            respond(BufReader::new(acceptor.accept(stream).await.unwrap()), &leases).await;
        }
    });

    let credentials = Directory::new();
    for (file, text) in [("ca.crt", &*authority.pem()), ("namespace", "default"), ("token", "token")] {
        credentials.write(file, text);
    }
    (KubernetesLeaseStore::with_server("shop", &url, credentials.path()).unwrap(), credentials)
}

/// Answers one request, which creates, reads or patches a Lease.
async fn respond(mut stream: BufReader<TlsStream<TcpStream>>, leases: &Leases) {
    let mut head = String::new();
    while stream.read_line(&mut head).await.unwrap() > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();

    let words: Vec<_> = head.split(' ').collect();
    let body = serde_json::from_slice(&body).unwrap_or_default();
    let (status, lease) = match apply(words[0], words[1], body, &mut leases.borrow_mut()) {
        Some(lease) => ("200 OK", lease.to_string()),
        None => ("404 Not Found", String::new()),
    };
    let response =
        format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{lease}", lease.len());
    stream.write_all(response.as_bytes()).await.unwrap();
    // The client may close the connection first.
    let _ = stream.shutdown().await;
}

fn apply(method: &str, path: &str, mut body: Value, leases: &mut Vec<Value>) -> Option<Value> {
    if method == "POST" {
        body["metadata"]["creationTimestamp"] = json!("2027-01-01T00:00:00Z");
        body["metadata"]["resourceVersion"] = json!("1");
        leases.push(body.clone());
        return Some(body);
    }

    let name = path.rsplit('/').next()?;
    let lease = leases.iter_mut().find(|lease| lease["metadata"]["name"] == name)?;
    if method == "PATCH" {
        lease["metadata"]["annotations"] = body["metadata"]["annotations"].take();
    }
    Some(lease.clone())
}

async fn write_first_values(store: &KubernetesLeaseStore) {
    for (name, value) in ROWS {
        let (number, _) = store.read(name).await.unwrap();
        assert!(store.compare_and_swap(name, number, value.to_vec()).await.unwrap());
    }
}

#[test]
fn leases_of_each_release_are_read_and_written_alike() {
    in_real_time(async {
        let leases = Leases::default();
        let (store, _credentials) = serve(leases.clone()).await;
        for (name, _) in ROWS {
            assert!(store.create(name).await.unwrap());
        }
        write_first_values(&store).await;
        let current = Directory::new();
        current.write(LEASES, format!("{:#}\n", json!(leases.take())));

        for files in Files::of_all(&current, &[LEASES]) {
            let released: Vec<Value> = serde_json::from_str(&files.text(LEASES)).unwrap();
            leases.replace(released.clone());
            for ((name, value), lease) in ROWS.iter().zip(&released) {
                let number = lease["metadata"]["annotations"]["actix-memberlist/number"].as_str().unwrap();
                assert_eq!(store.read(name).await.unwrap(), (number.parse().unwrap(), value.to_vec()));
            }

            // The first number depends on the creation time, so the same Leases are emptied and written again.
            for lease in leases.borrow_mut().iter_mut() {
                lease["metadata"]["annotations"].take();
            }
            write_first_values(&store).await;
            assert_eq!(leases.take(), released);
        }
    });
}
