//! The text that `main` prints when it returns a common error with `?`.

use std::error::Error;
use std::net::TcpListener;

use actix_memberlist::{Cluster, ClusterBuilder, Config, Key, Seed};

/// Returns the text that Rust prints after `Error: `.
fn printed<T>(result: Result<T, impl Error + 'static>) -> String {
    let error: Box<dyn Error> = result.err().expect("an error").into();
    format!("{error:?}")
}

fn builder() -> ClusterBuilder {
    Cluster::builder("a").bind_addr("127.0.0.1:0")
}

#[test]
fn a_bad_key_prints_how_to_generate_a_key_and_not_the_input() {
    assert_eq!(
        printed("correct horse battery staple".parse::<Key>()),
        "invalid key: expected 16, 24 or 32 random bytes in hexadecimal digits or base64; generate a key with \
         `openssl rand -hex 32`"
    );
    assert_eq!(
        printed("000102030405060708090a0b0c0d0e".parse::<Key>()),
        "invalid key length: 15 bytes (allowed: 16, 24 or 32); generate a key with `openssl rand -hex 32`"
    );
}

#[actix::test]
async fn a_bad_address_prints_the_input_and_the_mistake() {
    let seed = printed("http://db:7946".parse::<Seed>());
    assert!(seed.starts_with("\"http://db:7946\" is not a valid address: "), "{seed}");
    assert!(seed.ends_with("; write db:7946"), "{seed}");

    let bind = printed(builder().bind_addr("127.0.0.1:99999").start().await);
    assert!(bind.starts_with("bad setting: bind"), "{bind}");
    assert!(bind.contains("127.0.0.1:99999") && bind.contains("65535"), "{bind}");
}

#[actix::test]
async fn a_port_in_use_prints_the_address_and_the_cause_once() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let addr = listener.local_addr().expect("an address");
    let cause = TcpListener::bind(addr).expect_err("the port is in use");
    assert_eq!(
        printed(builder().bind_addr(addr).start().await),
        format!("cannot bind {addr}: {cause}; choose a free port on an address of this host")
    );
}

#[actix::test]
async fn a_bad_setting_prints_its_name_its_value_and_the_limit() {
    let mut config = Config::local();
    config.gossip_nodes = 65;
    assert_eq!(
        printed(builder().config(config).start().await),
        "bad setting: gossip_nodes is 65; allowed: 0 to 64"
    );
}
