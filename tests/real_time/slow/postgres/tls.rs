//! The TLS options. Most tests give the same string to the lease store and to `psql`, which uses libpq.

use std::fs;
use std::process::Command;

use actix_memberlist_services::{LeaseStore, PostgresLeaseStore};
use memberlist_tests::certificates::Authority;
use memberlist_tests::log::Log;
use rcgen::{DnType, ExtendedKeyUsagePurpose};

use self::Outcome::{Encrypted, Plaintext, Refused};
use super::server::{Server, program, read_error, run};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Refused,
    Plaintext,
    Encrypted,
}

/// Creates a server with a certificate for `localhost`. The authority's certificate is in `ca.crt`, and that
/// of an unrelated authority in `other.crt`.
pub fn tls_server(name: &str, authority: &Authority) -> Server {
    let server = Server::create(name, "ssl = on\nssl_ca_file = 'ca.crt'");
    server.write("ca.crt", &authority.pem());
    server.write("other.crt", &Authority::new().pem());
    write_pair(&server, "server", signed(authority, "localhost", ExtendedKeyUsagePurpose::ServerAuth));
    server
}

fn signed(authority: &Authority, name: &str, usage: ExtendedKeyUsagePurpose) -> (String, String) {
    let signed = authority.sign(&[name], |params| {
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![usage];
    });
    signed.pem()
}

fn write_pair(server: &Server, name: &str, (certificate, key): (String, String)) {
    server.write(&format!("{name}.crt"), &certificate);
    server.write(&format!("{name}.key"), &key);
}

/// Completes `options` to a connection string. `~` stands for the server's directory.
fn connection_string(server: &Server, options: &str) -> String {
    let options = options.replace('~', server.directory().to_str().unwrap());
    let host = if options.contains("host") { "" } else { "host=localhost" };
    format!("{host} port={} dbname=postgres user=app {options}", server.port)
}

fn lease_store(server: &Server, options: &str) -> PostgresLeaseStore {
    PostgresLeaseStore::new(&connection_string(server, options)).unwrap()
}

/// Asserts that both the lease store and libpq have the expected outcome with each set of options.
async fn assert_like_libpq(server: &Server, cases: &[(&str, Outcome)]) {
    let outcome = |ssl: &str| match ssl.trim() {
        "t" => Encrypted,
        "f" => Plaintext,
        "" => Refused,
        other => panic!("unexpected connections: {other}"),
    };
    let session = server.session().await;
    for (index, (options, expected)) in cases.iter().enumerate() {
        let text = connection_string(server, options);
        let mut psql = Command::new(program("psql"));
        psql.env_clear().env("HOME", server.directory()).args([&text, "-wXAtc"]);
        let psql = psql.arg("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()").output().unwrap();
        assert_eq!(outcome(&String::from_utf8_lossy(&psql.stdout)), *expected, "libpq, {options}: {psql:?}");

        let lease_store = PostgresLeaseStore::new(&format!("{text} application_name=case{index}")).unwrap();
        let read = lease_store.read("a").await;
        let ssl = format!(
            "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'case{index}'"
        );
        let actual = if read.is_ok() { outcome(&session.sql(&ssl).await) } else { Refused };
        assert_eq!(actual, *expected, "{options}: {read:?}");
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn options_mean_the_same_as_in_libpq() {
    let authority = Authority::new();
    let mut server = tls_server("modes", &authority);
    write_pair(&server, "client", signed(&authority, "certified", ExtendedKeyUsagePurpose::ClientAuth));
    // libpq wants a key that belongs to the current user.
    fs::copy(server.path("client.key"), server.path("own.key")).unwrap();
    server.allow(
        "host all app 127.0.0.1/32 trust\nhostssl all tls_only 127.0.0.1/32 trust\n\
         hostnossl all plain_only 127.0.0.1/32 trust\nhostssl all certified 127.0.0.1/32 cert\n\
         host all scram 127.0.0.1/32 scram-sha-256",
    );
    server.launch().await;
    for user in ["tls_only", "plain_only", "certified", "scram"] {
        server.sql(&format!("CREATE USER {user} SUPERUSER PASSWORD 'pw'")).await;
    }
    let cases = [
        ("", Encrypted),
        ("sslmode=disable", Plaintext),
        ("sslmode=disable user=tls_only", Refused),
        ("sslmode=allow", Plaintext),
        ("sslmode=allow user=tls_only", Encrypted),
        ("sslmode=prefer user=plain_only", Plaintext),
        ("sslmode=prefer sslrootcert=~/other.crt", Plaintext),
        ("sslmode=require host=127.0.0.1", Encrypted),
        ("sslmode=require hostaddr=127.0.0.1", Encrypted),
        ("sslmode=require user=plain_only", Refused),
        ("sslmode=require sslrootcert=~/ca.crt host=127.0.0.1", Encrypted),
        ("sslmode=require sslrootcert=~/other.crt", Refused),
        ("sslmode=require host=~", Plaintext),
        ("sslmode=verify-ca sslrootcert=~/ca.crt host=127.0.0.1", Encrypted),
        ("sslmode=verify-ca sslrootcert=~/other.crt", Refused),
        ("sslmode=verify-full sslrootcert=~/ca.crt", Encrypted),
        ("sslmode=verify-full sslrootcert=~/ca.crt host=127.0.0.1", Refused),
        ("sslmode=verify-full sslrootcert=~/ca.crt host=localhost hostaddr=127.0.0.1 sslsni=0", Encrypted),
        ("sslmode=verify-full sslrootcert=~/ca.crt host=other.test hostaddr=127.0.0.1", Refused),
        ("sslmode=verify-full sslrootcert=~/other.crt", Refused),
        ("sslmode=require user=certified", Refused),
        ("sslmode=require user=certified sslcert=~/client.crt sslkey=~/own.key", Encrypted),
        ("user=scram password=pw channel_binding=require", Encrypted),
        ("user=scram password=pw channel_binding=require ssl_max_protocol_version=TLSv1.2", Encrypted),
        ("user=scram password=pw channel_binding=require sslmode=disable", Refused),
        ("channel_binding=require", Refused),
        ("gssencmode=prefer ssl_min_protocol_version=TLSv1.3", Encrypted),
    ];
    assert_like_libpq(&server, &cases).await;
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn server_without_tls_is_accepted_only_by_the_weak_modes() {
    let server = Server::start("plaintext", "").await;
    server.write("ca.crt", &Authority::new().pem());
    let cases = [
        ("", Plaintext),
        ("sslmode=allow", Plaintext),
        ("sslmode=require", Refused),
        ("sslmode=verify-ca sslrootcert=~/ca.crt", Refused),
        ("sslmode=verify-full sslrootcert=~/ca.crt", Refused),
    ];
    assert_like_libpq(&server, &cases).await;
}

/// The commands are those of PostgreSQL's manual. Their certificates have only a common name.
#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres and openssl"]
async fn self_signed_and_version_1_certificates_are_accepted() {
    let mut server = tls_server("homemade", &Authority::new());
    let openssl = |arguments: &str| {
        run(Command::new("openssl").current_dir(server.directory()).args(arguments.split(' ')));
    };
    openssl("req -new -x509 -days 2 -nodes -out self.crt -keyout any.key -subj /CN=localhost");
    openssl("req -new -key any.key -out v1.csr -subj /CN=db.test");
    openssl("x509 -req -in v1.csr -days 2 -CA self.crt -CAkey any.key -CAcreateserial -out v1.crt");
    let [self_signed, version_1, key] =
        ["self.crt", "v1.crt", "any.key"].map(|file| fs::read_to_string(server.path(file)).unwrap());

    write_pair(&server, "server", (self_signed, key.clone()));
    server.launch().await;
    let cases = [
        ("sslmode=require", Encrypted),
        ("sslmode=verify-full sslrootcert=~/self.crt", Encrypted),
        ("sslmode=verify-full sslrootcert=~/self.crt host=127.0.0.1", Refused),
        ("sslmode=verify-full sslrootcert=~/ca.crt", Refused),
    ];
    assert_like_libpq(&server, &cases).await;

    server.crash();
    write_pair(&server, "server", (version_1, key));
    server.launch().await;
    let cases = [
        ("sslmode=require", Encrypted),
        ("sslmode=require ssl_max_protocol_version=TLSv1.2", Encrypted),
        ("sslmode=verify-ca sslrootcert=~/ca.crt", Refused),
    ];
    assert_like_libpq(&server, &cases).await;
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn expired_certificate_is_refused_even_if_it_is_the_root() {
    let authority = Authority::new();
    let mut server = tls_server("expired", &authority);
    write_pair(&server, "server", authority.expired().pem());
    server.launch().await;
    for root in ["ca", "server"] {
        let error =
            read_error(&lease_store(&server, &format!("sslmode=verify-ca sslrootcert=~/{root}.crt"))).await;
        assert!(error.to_lowercase().contains("expired"), "{error}");
    }
}

#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn files_are_checked_at_startup_and_read_again_for_each_connection() {
    let authority = Authority::new();
    let mut server = tls_server("renewed", &authority);
    write_pair(&server, "client", signed(&authority, "app", ExtendedKeyUsagePurpose::ClientAuth));
    server.launch().await;
    for (options, expected) in [
        ("sslmode=require sslrootcert=~/missing.crt", "`sslrootcert` file"),
        ("sslmode=require sslrootcert=~/client.key", "expected PEM certificates"),
        ("sslmode=require sslrootcert=system", "requires `sslmode=verify-full`"),
        ("sslcert=~/client.crt", "`sslcert` and `sslkey` must be set together"),
        ("sslcert=~/client.crt sslkey=~/client.crt", "unencrypted PEM private key"),
        ("sslcert=~/client.crt sslkey=~/server.key", "does not belong to `sslcert`"),
        ("sslcert=~/client.crt sslkey='-----BEGIN herring'", "not its contents"),
        ("ssl_max_protocol_version=TLSv1.1", "`ssl_max_protocol_version`"),
    ] {
        let error = PostgresLeaseStore::new(&connection_string(&server, options)).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("herring"), "{options}: {error}");
    }

    let lease_store = lease_store(&server, "sslmode=verify-full sslrootcert=~/other.crt");
    assert!(read_error(&lease_store).await.contains("invalid peer certificate"));
    server.write("other.crt", &authority.pem());
    lease_store.read("a").await.unwrap();
}

/// The test runs itself as a child process, because the environment selects these roots.
#[tokio::test]
#[ignore = "needs tests/support/scripts/postgres"]
async fn system_roots_and_the_default_root_file_are_used() {
    if let Ok(text) = std::env::var("CHILD_CONNECTION_STRING") {
        match PostgresLeaseStore::new(&text) {
            Ok(lease_store) => println!("{:?}", lease_store.read("a").await),
            Err(error) => println!("{error}"),
        }
        return;
    }
    let authority = Authority::new();
    let mut server = tls_server("system_roots", &authority);
    server.launch().await;
    let check = |options: &str, system_roots: &str, expected: &str| {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--ignored", "--nocapture", "system_roots_and_the_default_root_file_are_used"]);
        child.env("CHILD_CONNECTION_STRING", connection_string(&server, options));
        child.env("HOME", server.directory()).env("SSL_CERT_FILE", server.path(system_roots));
        child.env("PGSSLMODE", "verify-full");
        let output = String::from_utf8(child.env_remove("SSL_CERT_DIR").output().unwrap().stdout).unwrap();
        assert!(output.contains(expected), "{options} with {system_roots}: {output}");
    };
    let (connected, refused) = ("Ok((0, []))", "invalid peer certificate");
    // The variable `PGSSLMODE` has no effect.
    check("", "other.crt", connected);
    check("sslrootcert=system", "ca.crt", connected);
    check("sslrootcert=system", "other.crt", refused);
    check("sslrootcert=system host=127.0.0.1", "ca.crt", refused);
    check("sslrootcert=system", "missing.crt", "the system has no root certificates");
    check("sslmode=verify-full", "ca.crt", connected);
    check("sslmode=verify-ca", "ca.crt", "requires a file in `sslrootcert`");

    fs::create_dir(server.path(".postgresql")).unwrap();
    server.write(".postgresql/root.crt", &authority.pem());
    check("sslmode=verify-full", "other.crt", connected);
    server.write(".postgresql/root.crt", &Authority::new().pem());
    check("sslmode=require", "ca.crt", refused);
}

/// The test runs itself as a child process, which can have its own environment.
#[test]
fn ignored_pgsslmode_causes_one_warning_if_it_asks_for_tls() {
    if let Ok(text) = std::env::var("CHILD_CONNECTION_STRING") {
        Log::during(|log| {
            PostgresLeaseStore::new(&text).unwrap();
            println!("warnings: {}", log.with("PGSSLMODE").len());
        });
        return;
    }

    for (variable, options, warnings) in [
        ("verify-full", "", 1),
        ("verify-ca", "", 1),
        ("require", "", 1),
        ("verify-full", "ssl=true", 1),
        ("verify-full", "sslmode=disable", 0),
        ("prefer", "", 0),
        ("", "", 0),
    ] {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--nocapture", "ignored_pgsslmode_causes_one_warning_if_it_asks_for_tls"]);
        child.env("CHILD_CONNECTION_STRING", format!("host=127.0.0.1 {options}")).env("PGSSLMODE", variable);
        let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
        assert!(output.contains(&format!("warnings: {warnings}")), "{variable} with {options:?}: {output}");
    }
}
