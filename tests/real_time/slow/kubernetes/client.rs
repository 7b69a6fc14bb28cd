//! Invalid configurations, and a simulated API server that misbehaves.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;

use actix_memberlist_services::{KubernetesLeaseStore, LeaseStore};
use futures_util::future::join_all;
use memberlist_tests::certificates::Authority;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;

const LEASE: &str = r#"{"metadata":{"resourceVersion":"7","creationTimestamp":"1970-01-01T00:00:02Z"}}"#;

fn credentials(test: &str, authority: &Authority) -> PathBuf {
    let directory = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("kubernetes").join(test);
    fs::create_dir_all(&directory).unwrap();
    for (file, text) in [("ca.crt", &*authority.pem()), ("namespace", "default\n"), ("token", "herring\n")] {
        fs::write(directory.join(file), text).unwrap();
    }
    directory
}

fn response(status: &str, body: &str) -> Option<String> {
    Some(format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
}

/// A server that sends one response on each connection and then closes it without notice.
struct Mock {
    lease_store: KubernetesLeaseStore,
    credentials: PathBuf,
    authority: Authority,
    connections: Arc<AtomicUsize>,
}

impl Mock {
    /// Without a response, the server keeps its connections open and stays unresponsive.
    async fn start(test: &str, response: Option<String>) -> Self {
        let authority = Authority::new();
        let certificate = authority.sign(&["127.0.0.1"], |_| ());
        #[allow(deprecated)]
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(certificate.chain.clone(), certificate.key());
        let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let connections = Arc::<AtomicUsize>::default();
        #[expect(clippy::disallowed_methods, reason = "the simulated server is not part of a node")]
        actix_rt::spawn(serve(listener, acceptor, response, connections.clone()));

        let credentials = credentials(test, &authority);
        let lease_store = KubernetesLeaseStore::with_server("shop", &url, &credentials).unwrap();
        Self { lease_store, credentials, authority, connections }
    }

    async fn error(&self) -> String {
        self.lease_store.read("a").await.unwrap_err().to_string()
    }
}

async fn serve(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    response: Option<String>,
    connections: Arc<AtomicUsize>,
) {
    let mut unanswered = Vec::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.fetch_add(1, SeqCst);
        let Ok(stream) = acceptor.accept(stream).await else { continue };

        // The request's head ends with an empty line, which has two bytes.
        let mut stream = BufReader::new(stream);
        while let Ok(3..) = stream.read_line(&mut String::new()).await {}

        match &response {
            Some(text) => {
                let _ = stream.write_all(text.as_bytes()).await;
                let _ = stream.flush().await;
            }
            None => unanswered.push(stream),
        }
    }
}

#[test]
fn invalid_configuration_is_explained_without_secrets() {
    let authority = Authority::new();
    let assert_fails = |application: &str, url: &str, (file, text): (&str, &str), why: &str| {
        let directory = credentials("invalid", &authority);
        fs::write(directory.join(file), text).unwrap();
        let error = KubernetesLeaseStore::with_server(application, url, directory).unwrap_err();
        assert!(
            error.to_string().contains(why) && !format!("{error:?}").contains("herring"),
            "{url}: {error}"
        );
    };
    let url = "https://127.0.0.1:1";
    let token = ("token", "herring");
    for application in ["", "Shop", "a.b", "shop-"] {
        assert_fails(application, url, token, "the application name must");
    }
    for url in [
        "",
        "127.0.0.1",
        "http://127.0.0.1",
        "https://u:herring@127.0.0.1",
        "https://127.0.0.1:99999",
        "https://127.0.0.1/a",
    ] {
        assert_fails("shop", url, token, "https://HOST[:PORT]");
    }
    assert_fails("shop", url, ("token", "\n"), "does not contain a token");
    assert_fails("shop", url, ("token", "red\nherring"), "does not contain a token");
    assert_fails("shop", url, ("token", &"herring".repeat(200_000)), "is larger than");
    assert_fails("shop", url, ("ca.crt", "herring"), "does not contain a PEM certificate");
    assert_fails("shop", url, ("namespace", "a/b"), "the namespace must");
}

#[actix_rt::test]
async fn server_is_verified_with_the_current_ca_file_and_closed_connections_are_replaced() {
    let mock = Mock::start("verified", response("200 OK", LEASE)).await;
    fs::write(mock.credentials.join("ca.crt"), Authority::new().pem()).unwrap();
    assert!(mock.error().await.contains("invalid peer certificate"));
    fs::write(mock.credentials.join("ca.crt"), mock.authority.pem()).unwrap();
    for _ in 0..3 {
        assert_eq!(mock.lease_store.read("a").await.unwrap(), (200, vec![]));
    }
}

#[actix_rt::test]
async fn write_avoids_a_connection_that_the_server_is_closing() {
    let mock = Mock::start("closing", response("200 OK\r\nconnection: close", LEASE)).await;
    assert!(mock.lease_store.compare_and_swap("a", 200, vec![1]).await.unwrap());
}

#[actix_rt::test]
async fn unusable_responses_are_errors() {
    for (response, why) in [
        (response("200 OK", &" ".repeat(1024 * 1024 + 1)), "larger than 1048576 bytes"),
        (response("200 OK", "<html>"), "has no resourceVersion"),
        (response("200 OK", &LEASE.replace("\"7\"", "\"\"")), "has no resourceVersion"),
        (response("200 OK", &LEASE.replace("1970", "")), "has no valid creationTimestamp"),
        (response("429 Too Many Requests", r#"{"message":"a\nb"}"#), r#"429 Too Many Requests: "a\nb""#),
        (Some("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{".into()), "the request to 127.0.0.1:"),
        (Some(String::new()), "the request to 127.0.0.1:"),
    ] {
        let error = Mock::start("unusable", response).await.error().await;
        assert!(error.contains(why), "{error}");
    }
}

#[actix_rt::test]
async fn pause_that_the_server_asks_for_reaches_the_host() {
    let mock = Mock::start("throttled", response("429 Too Many Requests\r\nretry-after: 8", "{}")).await;
    let error = mock.lease_store.read("a").await.unwrap_err();
    assert!(format!("{error:?}").contains("retry_after: 8s"), "{error:?}");
}

#[actix_rt::test]
#[ignore = "takes 10 s"]
async fn calls_to_an_unresponsive_server_time_out_and_use_few_connections() {
    let mock = Mock::start("unresponsive", None).await;
    let count_while_waiting = async {
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        mock.connections.load(SeqCst)
    };
    let (errors, connections) = tokio::join!(join_all((0..40).map(|_| mock.error())), count_while_waiting);
    assert!(
        errors.iter().all(|error| error.ends_with("no response from the API server in 10s")),
        "{errors:?}"
    );
    assert!(connections <= 16, "{connections}");
}
