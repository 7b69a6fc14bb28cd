//! The keys of clients behind proxies and translators, and the warnings about wrong settings.

use std::process::Command;
use std::{env, thread};

use actix_memberlist_services::rate_limit::ClientAddress;
use actix_web::test::TestRequest;
use axum::extract::Request;
use memberlist_tests::log::Log;

const PROXY: &str = "10.0.0.1";

fn behind() -> ClientAddress {
    ClientAddress::behind(["10.0.0.0/8"]).unwrap()
}

fn named(header: &str) -> ClientAddress {
    behind().header(header).unwrap()
}

/// Returns the key on which both frameworks agree. `headers` has one header in each line.
fn key(clients: &ClientAddress, peer: &str, headers: &str) -> String {
    let peer = peer.parse().ok();
    let mut actix = TestRequest::default();
    let mut axum = Request::builder();
    if let Some(peer) = peer {
        actix = actix.peer_addr(std::net::SocketAddr::new(peer, 1));
    }
    for line in headers.lines() {
        let (name, value) = line.split_once(": ").unwrap();
        actix = actix.append_header((name, value.as_bytes()));
        axum = axum.header(name, value.as_bytes());
    }

    let key = clients.of_actix_request(&actix.to_srv_request());
    assert_eq!(clients.of_http_request(peer, &axum.body(()).unwrap()), key);
    key
}

/// The settings and the headers of each platform. The client has forged 6.6.6.6 wherever the platform passes it on.
fn platforms() -> Vec<(&'static str, ClientAddress, &'static str)> {
    vec![
        ("AWS ALB", behind().hops(1), "X-Forwarded-For: 6.6.6.6, <ip>"),
        ("AWS ALB with ports", behind().hops(1), "X-Forwarded-For: 6.6.6.6, <socket>"),
        ("CloudFront and ALB", behind().hops(2), "X-Forwarded-For: 6.6.6.6,<ip>, 192.0.2.9"),
        ("CloudFront", named("CloudFront-Viewer-Address"), "CloudFront-Viewer-Address: <ip>:4430"),
        ("Google", behind().hops(2), "X-Forwarded-For: 6.6.6.6,<ip>,192.0.2.9"),
        ("Azure Application Gateway", behind().hops(1), "X-Forwarded-For: 6.6.6.6, <socket>"),
        ("Azure Front Door", named("X-Azure-SocketIP"), "X-Azure-ClientIP: 6.6.6.6\nX-Azure-SocketIP: <ip>"),
        (
            "Cloudflare",
            named("CF-Connecting-IP"),
            "X-Forwarded-For: 6.6.6.6,<ip>, 192.0.2.9\nCF-Connecting-IP: <ip>",
        ),
        ("Fly.io", named("Fly-Client-IP"), "X-Forwarded-For: 6.6.6.6, <ip>, 192.0.2.9\nFly-Client-IP: <ip>"),
    ]
}

#[test]
fn each_platform_yields_the_client_but_only_through_a_listed_proxy() {
    let addresses = [
        ("203.0.113.7", "203.0.113.7:4430", "203.0.113.7"),
        // This client is inside the network of the proxies.
        ("10.9.9.9", "10.9.9.9:4430", "10.9.9.9"),
        ("2001:db8:1:2:3:4:5:6", "[2001:db8:1:2:3:4:5:6]:4430", "2001:db8:1:2::/64"),
        ("2001:db8::3:4:5:6", "[2001:db8::3:4:5:6]:4430", "2001:db8::/64"),
    ];
    for (platform, clients, template) in platforms() {
        for (ip, socket, expected) in addresses {
            let forged = template.replace("<ip>", ip).replace("<socket>", socket);
            for headers in [forged.replace("6.6.6.6,", ""), forged.replace("6.6.6.6", ",\"é,"), forged] {
                assert_eq!(key(&clients, PROXY, &headers), expected, "{platform}: {headers}");
                assert_eq!(key(&clients, "198.51.100.1", &headers), "198.51.100.1", "{platform}");
                assert_eq!(key(&clients, "unix", &headers), "unknown", "{platform}");
            }
        }
    }
}

#[test]
fn hops_count_across_header_lines_and_never_fall_back_to_another_entry() {
    let headers = "X-Forwarded-For: 4.4.4.4, invalid\nX-Forwarded-For: 2.2.2.2, 1.1.1.1";
    let keys = [0, 1, 2, 3, 4, 5, usize::MAX].map(|hops| key(&behind().hops(hops), PROXY, headers));
    assert_eq!(keys, [PROXY, "1.1.1.1", "2.2.2.2", PROXY, "4.4.4.4", PROXY, PROXY]);
    assert_eq!(key(&ClientAddress::behind(["unix"]).unwrap().hops(2), "unix", headers), "2.2.2.2");
}

#[test]
fn named_header_uses_its_last_value_and_ignores_other_headers() {
    let headers = "X-Real-IP: 6.6.6.6\nX-Real-IP: 10.2.2.2";
    assert_eq!(key(&named(" X-Real-IP\n"), PROXY, headers), "10.2.2.2");
    assert_eq!(key(&behind().hops(2).header("x-real-ip").unwrap(), PROXY, headers), "6.6.6.6");
    assert_eq!(key(&named("X-Real-IP"), PROXY, "X-Forwarded-For: 6.6.6.6"), PROXY);

    for name in ["", "X-Real-IP:", "X Real", "é", "Forwarded"] {
        assert!(behind().header(name).unwrap_err().to_string().contains(&format!("{name:?}")));
    }
}

#[test]
fn clients_behind_nat64_have_their_own_keys() {
    let clients = behind().nat64_prefix("2001:db8:46::".parse().unwrap());
    for (address, expected) in [
        ("64:ff9b::203.0.113.7", "203.0.113.7"),
        ("64:ff9b::1:0:7", "64:ff9b::/64"),
        ("64:ff9b:1:fffe::cb00:7107", "64:ff9b:1:fffe::cb00:7107"),
        ("64:ff9b:2::7", "64:ff9b:2::/64"),
        ("2001:db8:46::203.0.113.8", "203.0.113.8"),
        ("2001:db8:46::1:0:8", "2001:db8:46::/64"),
        // The embedded address does not make its sender a listed proxy.
        ("64:ff9b::10.0.0.2", "10.0.0.2"),
    ] {
        assert_eq!(key(&clients, address, "X-Forwarded-For: 6.6.6.6"), expected);
        assert_eq!(key(&clients, PROXY, &format!("X-Forwarded-For: {address}")), expected);
    }
}

#[test]
fn wrong_settings_cause_one_warning_and_correct_settings_cause_none() {
    let one = "X-Forwarded-For: 203.0.113.7";
    let two = "X-Forwarded-For: 203.0.113.7, 192.0.2.9";
    let internal_hop = "X-Forwarded-For: 203.0.113.7, 10.0.9.9";
    let cases = [
        (ClientAddress::direct(), PROXY, one, Some("did not come from a listed proxy")),
        (behind(), "172.16.0.1", "", Some("did not come from a listed proxy")),
        (behind(), PROXY, "", Some("sent no client address")),
        (behind(), PROXY, "X-Forwarded-For: unknown", Some("sent no client address")),
        (behind().hops(2), PROXY, one, Some("sent no client address")),
        (named("Fly-Client-IP"), PROXY, one, Some("sent no client address")),
        (behind(), PROXY, two, Some("forwarded by an unlisted address")),
        (behind(), "unix", one, Some("is unknown")),
        (behind().hops(1), PROXY, internal_hop, Some("raise `ClientAddress::hops`")),
        (named("X-Real-IP"), PROXY, "X-Real-IP: 10.0.9.9", Some("change `header`")),
        (ClientAddress::direct(), PROXY, "X-Real-IP: 203.0.113.7", Some("`ClientAddress::behind`")),
        (ClientAddress::direct(), PROXY, "Forwarded: for=203.0.113.7", Some("`ClientAddress::behind`")),
        (ClientAddress::direct(), "127.0.0.6", "", Some("`ClientAddress::behind`")),
        (ClientAddress::direct(), "::6", "", Some("`ClientAddress::behind`")),
        (ClientAddress::direct(), "127.0.0.1", "", None),
        (behind().hops(2), PROXY, internal_hop, None),
        (named("X-Real-IP"), PROXY, "X-Real-IP: 203.0.113.7", None),
        (ClientAddress::direct(), "203.0.113.7", "", None),
        (behind(), PROXY, one, None),
        (behind().hops(1), PROXY, two, None),
        (behind().hops(2), PROXY, two, None),
    ];
    let Some(case) = case_of_this_process(cases.len()) else { return };
    let (clients, peer, headers, expected) = &cases[case];

    Log::during(|log| {
        key(clients, peer, headers);
        assert_eq!(log.lines().len(), usize::from(expected.is_some()), "{:?}", log.lines());
        if let Some(words) = expected {
            assert_eq!(log.with(words)[0].level, tracing::Level::WARN);
        }
        assert!(log.with("203.0.113.7").is_empty());
    });
}

/// A warning is logged once per process, so this runs the current test in a new process for each case. Returns the
/// number of the case in those processes.
fn case_of_this_process(cases: usize) -> Option<usize> {
    if let Ok(case) = env::var("WARNING_CASE") {
        return Some(case.parse().unwrap());
    }

    for case in 0..cases {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", thread::current().name().unwrap()]).env("WARNING_CASE", case.to_string());
        let output = String::from_utf8(command.output().unwrap().stdout).unwrap();
        assert!(output.contains(" 1 passed"), "case {case}: {output}");
    }
    None
}
