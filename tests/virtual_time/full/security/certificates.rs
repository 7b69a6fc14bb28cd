//! Node certificates: file formats, names and expiry.

use std::error::Error;
use std::time::SystemTime;

use actix_memberlist::discover::JoinError;
use actix_memberlist::tls::{TlsError, Unusable};
use actix_memberlist::{Config, Tls};
use data_encoding::BASE64;
use memberlist_tests::certificates::{Authority, Certified, NAME};
use memberlist_tests::directory::Directory;
use memberlist_tests::log::Log;
use memberlist_tests::{World, paused, secs, seed};
use rcgen::date_time_ymd;
use tokio::time::sleep;

type Change = fn(&str) -> Vec<u8>;

/// Common variations of PEM files, each with the function that produces it.
const PEM_VARIANTS: [(&str, Change); 13] = [
    ("as it is", |pem| pem.into()),
    ("CRLF", |pem| pem.replace('\n', "\r\n").into()),
    ("an escaped line end", |pem| pem.replace('\n', "\\n").into()),
    ("escaped twice", |pem| pem.replace('\n', "\\\\n").into()),
    ("a text of JSON", |pem| format!("{:?}", pem.replace('/', "\\/")).replace("\\\\/", "\\/").into()),
    ("one line", |pem| pem.replace('\n', "").into()),
    ("one line with spaces", |pem| pem.replace('\n', " ").into()),
    ("indented", |pem| pem.lines().map(|line| format!("    {line}\n")).collect::<String>().into()),
    ("a byte-order mark", |pem| format!("\u{feff}{pem}").into()),
    ("UTF-16", |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
    ("text around it", |pem| format!("Bag Attributes\n    localKeyID: 01\n{pem}\nthe end").into()),
    ("base64 over it", |pem| BASE64.encode(pem.as_bytes()).into()),
    ("the same in lines", |pem| {
        let text = BASE64.encode(pem.as_bytes());
        text.as_bytes().chunks(76).flat_map(|line| [line, b"\n"].concat()).collect()
    }),
];

/// Returns the base64 text between BEGIN and END.
fn base64_body(pem: &str) -> String {
    pem.lines().filter(|line| !line.starts_with('-')).collect()
}

/// Checks that an error contains no part of a key, neither as text nor as numbers.
fn assert_leaks_no_key(error: &TlsError, key: &str, case: &str) {
    let mut output = format!("{error} {error:?} {error:#?}").replace(['\n', ' '], "");
    let mut source = error.source();
    while let Some(error) = source {
        output += &format!("{error}{error:?}").replace(' ', "");
        source = error.source();
    }

    for part in base64_body(key).as_bytes().windows(6) {
        let numbers = part.iter().map(u8::to_string).collect::<Vec<_>>().join(",");
        let text = std::str::from_utf8(part).expect("base64 should be ASCII");
        assert!(!output.contains(text) && !output.contains(&numbers), "{case}: {output}");
    }
}

#[test]
fn certificates_and_keys_are_read_in_all_usual_text_forms() {
    let authority = Authority::new();
    let own = authority.sign(&[NAME], |_| ());
    let ((certificate, key), trusted) = (own.pem(), authority.pem());
    let dir = Directory::new();
    let der =
        ("DER", [own.chain[0].to_vec(), own.key().secret_der().to_vec(), authority.certificate().to_vec()]);
    let pems =
        PEM_VARIANTS.map(|(how, change)| (how, [change(&certificate), change(&key), change(&trusted)]));
    for (how, [certificate, key, trusted]) in pems.into_iter().chain([der]) {
        let read = Tls::from_pem(NAME, &certificate, &key, &trusted);
        assert!(read.is_ok(), "{how}: {read:?}");
        let [own, key] = [("own", certificate), ("key", key)].map(|(name, pem)| dir.write(name, pem));
        let read = Tls::from_pem_files(NAME, own, key, dir.write("trusted", trusted));
        assert!(read.is_ok(), "{how}: {read:?}");
    }
}

#[test]
fn unusable_key_error_names_the_format_and_leaks_no_key_material() {
    let authority = Authority::new();
    let own = authority.sign(&[NAME], |_| ());
    let (certificate, key) = own.pem();
    let trusted = authority.pem();
    let section = |label: &str, head: &str| {
        format!("-----BEGIN {label}-----\n{head}{}\n-----END {label}-----\n", base64_body(&key)).into_bytes()
    };
    // The first bytes of the output of `openssl pkcs12 -export`, `pkcs8 -topk8` and `crl2pkcs7`.
    let pkcs12 =
        b"\x30\x82\x03\xFC\x02\x01\x03\x30\x82\x03\xB2\x06\x09\x2A\x86\x48\x86\xF7\x0D\x01\x07\x01".to_vec();
    let encrypted =
        b"\x30\x81\xEC\x30\x57\x06\x09\x2A\x86\x48\x86\xF7\x0D\x01\x05\x0D\x30\x4A\x30\x29".to_vec();
    let pkcs7 = b"\x30\x82\x01\x9C\x06\x09\x2A\x86\x48\x86\xF7\x0D\x01\x07\x02\xA0\x82\x01\x8D".to_vec();
    for (bytes, form, name) in [
        (pkcs12.clone(), Unusable::Pkcs12, "PKCS#12"),
        (encrypted, Unusable::Encrypted, "encrypted"),
        (section("ENCRYPTED PRIVATE KEY", ""), Unusable::Encrypted, "encrypted"),
        (section("EC PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\n"), Unusable::Encrypted, "encrypted"),
        (section("OPENSSH PRIVATE KEY", ""), Unusable::OpenSsh, "OpenSSH"),
        (key.replace("-----END", "").into(), Unusable::CutOff, "truncated"),
    ] {
        let error = Tls::from_pem(NAME, &certificate, &bytes, &trusted).expect_err(name);
        assert!(matches!(&error, TlsError::Unusable(_, is) if *is == form), "{name}: {error}");
        let text = error.to_string();
        assert!(text.starts_with("cannot use the key: ") && text.contains(name), "{text}");
        assert_leaks_no_key(&error, &key, name);
    }
    for (bytes, form) in [(pkcs12, Unusable::Pkcs12), (pkcs7, Unusable::Pkcs7)] {
        let error = Tls::from_pem(NAME, &certificate, &key, &bytes).expect_err("containers are unsupported");
        assert!(matches!(&error, TlsError::Unusable(_, is) if *is == form), "{error}");
    }
}

#[test]
fn errors_for_arguments_in_the_wrong_order_leak_no_key_material() {
    let authority = Authority::new();
    let own = authority.sign(&[NAME], |_| ());
    let (certificate, key) = own.pem();
    let trusted = authority.pem();

    for (how, change) in PEM_VARIANTS {
        let Ok(value) = String::from_utf8(change(&key)) else { continue };
        for error in [
            Tls::from_pem(&value, &certificate, NAME, &trusted),
            Tls::from_pem(NAME, &value, &certificate, &trusted),
            Tls::from_pem_files(NAME, &value, &value, &value),
            Tls::with_configs(&value, authority.client(None), authority.server(&own)),
        ] {
            assert_leaks_no_key(&error.expect_err(how), &key, how);
        }
    }
}

#[test]
fn errors_for_damaged_keys_leak_no_key_material() {
    let authority = Authority::new();
    let (certificate, key) = authority.sign(&[NAME], |_| ()).pem();
    let trusted = authority.pem();

    // Keys with bytes missing or added, whose line ends are right, missing or escaped.
    for (how, change) in PEM_VARIANTS
        .into_iter()
        .filter(|(how, _)| ["as it is", "one line", "an escaped line end"].contains(how))
    {
        let whole = change(&key);
        for (before, after) in (0..whole.len()).step_by(3).map(|at| whole.split_at(at)) {
            for broken in [
                before,
                &[before, &after[1..]].concat(),
                &[before, b"-", after].concat(),
                &[before, b"\n!", after].concat(),
            ] {
                for [own, key_value] in [[certificate.as_bytes(), broken], [broken, key.as_bytes()]] {
                    if let Err(error) = Tls::from_pem(NAME, own, key_value, &trusted) {
                        assert_leaks_no_key(&error, &key, how);
                    }
                }
            }
        }
    }
}

const GOSSIP: &str = "gossip.shop.example";

/// Returns TLS settings with only the certificate checks of rustls.
fn with_rustls_checks_only(authority: &Authority, certified: &Certified) -> Tls {
    let client = authority.client(Some(certified));
    Tls::with_configs(GOSSIP, client, authority.server(certified)).expect("a valid name")
}

#[test]
fn a_wildcard_certificate_is_refused_whichever_side_dials() {
    paused(async {
        let authority = Authority::new();
        let mut world = World::new(1, Config::lan());
        // DNS name comparison ignores case and a trailing dot. Additional names are allowed.
        for (i, (named, names)) in
            [(GOSSIP, &[GOSSIP][..]), ("gossip.shop.example.", &["*.shop.example", "Gossip.Shop.EXAMPLE"])]
                .into_iter()
                .enumerate()
        {
            let tls =
                authority.sign(names, |_| ()).trusting(named, &[&authority]).expect("a valid certificate");
            world.add(world.builder(i).tls(tls)).await;
        }
        world.join_to(1, 0).await;
        world.join_to(0, 1).await;

        let web = authority.sign(&["*.shop.example"], |_| ());
        let server = world
            .builder(2)
            .tls(with_rustls_checks_only(&authority, &web))
            .start()
            .await
            .expect("the node should start");
        for (from, to) in [(&server, 0), (&world.nodes[0], 2)] {
            let joined = from.join(&[&seed(to)]).await;
            assert!(matches!(joined, Err(JoinError::Tls(..))), "to {to}: {joined:?}");
        }
        assert_eq!((server.view().alive_count(), world.nodes[0].view().alive_count()), (1, 2));
        // A node rejects its own wildcard certificate immediately. A wildcard is also invalid as the
        // cluster's name.
        let error =
            web.trusting(GOSSIP, &[&authority]).expect_err("a wildcard certificate should be rejected");
        assert!(matches!(error, TlsError::Own(_)) && error.to_string().contains("*.shop.example"), "{error}");
        let error =
            web.trusting("*.shop.example", &[&authority]).expect_err("a wildcard is not a valid name");
        assert!(matches!(error, TlsError::Name(_)), "{error}");
        server.shutdown().await;
    });
}

#[test]
fn expired_or_expiring_certificate_logs_a_warning_at_start_and_replacement() {
    Log::of(|log| async move {
        let authority = Authority::new();
        let since_1970 = SystemTime::UNIX_EPOCH.elapsed().expect("the clock should be after 1970");
        let ends_in = |days: u64| {
            let time = secs(days * 24 * 3600 + 600);
            authority
                .sign(&[NAME], |params| params.not_after = date_time_ymd(1970, 1, 1) + (since_1970 + time))
        };
        let of = |own: Certified| {
            own.trusting(NAME, &[&authority]).expect("only peers should reject the certificate")
        };
        let world = World::new(2, Config::lan());
        let own = |log: &Log| {
            log.with("TLS certificate warning").into_iter().map(|line| line.text).collect::<Vec<_>>()
        };
        let cases = [
            (authority.expired(), "expired"),
            (authority.early(), "not valid for another"),
            (ends_in(3), "expires in 3 days"),
        ];
        for (i, (certified, warning)) in cases.into_iter().enumerate() {
            log.clear();
            let tls = of(certified);
            assert!(own(&log).is_empty(), "an unused certificate should cause no warning");
            let node = world.builder(i).tls(tls.clone()).start().await.expect("the node should start");
            assert!(matches!(&own(&log)[..], [line] if line.contains(warning)), "{:?}", own(&log));
            log.clear();
            tls.replace(&of(ends_in(300)));
            assert!(own(&log).is_empty(), "{:?}", own(&log));
            tls.replace(&of(ends_in(1)));
            assert_eq!(own(&log).len(), 1);
            assert_eq!(node.certificate_warning().map(|warning| own(&log)[0].contains(&warning)), Some(true));
            let left = node.metrics().certificate_expiry.map(|end| end.duration_since(SystemTime::now()));
            let day = secs(24 * 3600);
            assert!(matches!(left, Some(Ok(left)) if left > day && left < day + secs(3600)), "{left:?}");
            node.shutdown().await;
        }
    });
}

#[test]
fn certificate_that_expires_at_run_time_logs_a_warning() {
    Log::of(|log| async move {
        let authority = Authority::new();
        let end = SystemTime::UNIX_EPOCH.elapsed().expect("the clock should be after 1970") + secs(1);
        let short = authority.sign(&[NAME], |params| params.not_after = date_time_ymd(1970, 1, 1) + end);
        let world = World::new(2, Config::lan());
        let tls = short.trusting(NAME, &[&authority]).expect("the certificate should be valid for a second");
        let node = world.builder(0).tls(tls).start().await.expect("the node should start");
        // The node runs in virtual time, certificates expire in real time.
        while log.with("expired 0 min ago").is_empty() {
            sleep(secs(3600)).await;
        }
        sleep(secs(3600)).await;
        assert_eq!(log.with("expired").len(), 1, "the warning should be logged once");
        node.shutdown().await;
    });
}
