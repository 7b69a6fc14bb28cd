//! Tests of the parsing of PostgreSQL connection strings.

use super::*;

/// Describes the servers, the user, the password, the database and the TLS mode.
fn summary(text: &str) -> String {
    let options = Options::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let servers: Vec<String> = options.servers.iter().map(host_and_port).collect();

    let user = options.config.get_user().unwrap_or("-");
    let password = String::from_utf8_lossy(options.config.get_password().unwrap_or(b"-"));
    let database = options.config.get_dbname().unwrap_or("-");
    format!("{} {user} {password} {database} {:?}", servers.join(","), options.tls.mode())
}

fn host_and_port(server: &Server) -> String {
    match &server.host {
        Host::Tcp(name) => format!("{name}:{}", server.port),
        #[cfg(unix)]
        Host::Unix(directory) => format!("{}:{}", directory.display(), server.port),
    }
}

#[test]
fn strings_in_the_formats_of_providers_are_parsed() {
    for (text, expected) in [
        (
            "host=rds port=5432 dbname=d user=u sslmode=verify-full sslrootcert=./global.pem password=p",
            "rds:5432 u p d VerifyFull",
        ),
        (
            "psql 'postgresql://u:p@neon/d?sslmode=require&channel_binding=require'\n",
            "neon:5432 u p d Require",
        ),
        ("postgres://u:p@neon/d?options=endpoint%3Dep-1&sslrootcert=system", "neon:5432 u p d VerifyFull"),
        (
            "\"postgres://u.ref:p@supabase:6543/d?pgbouncer=true&connection_limit=1&supa=base-pooler.x\"",
            "supabase:6543 u.ref p d Prefer",
        ),
        ("postgres://u@server:p@ss@azure/d?ssl=true", "azure:5432 u@server p@ss d Require"),
        ("postgres://azure:6432/d?user=u@server&password=p", "azure:6432 u@server p d Prefer"),
        ("postgresql://u:p@/d?host=/cloudsql/a:b:c&schema=public", "/cloudsql/a:b:c:5432 u p d Prefer"),
        ("sslmode=verify-ca hostaddr=192.0.2.1 gssencmode=disable", "192.0.2.1:5432 - - - VerifyCa"),
        ("postgres://u:p@heroku/d?sslmode=no-verify", "heroku:5432 u p d Require"),
        ("user = u\npassword = p\nhost = ocean\nport = 25060", "ocean:25060 u p - Prefer"),
        ("postgres://h/d?port=6432&sslmode=verify-full&ssl=true", "h:6432 - - d VerifyFull"),
        ("postgres://@h/d?hostaddr=", "h:5432 - - d Prefer"),
        ("host=a,b hostaddr=,::1 password=p;q", "a:5432,b:5432 - p;q - Prefer"),
        ("postgres://sqlx/d?statement-cache-capacity=0&ssl-mode=Require", "sqlx:5432 - - d Require"),
        ("postgres://pgx/d?pool_max_conn_lifetime=1h", "pgx:5432 - - d Prefer"),
        ("postgres:///d?host=a,b&port=1,2&target_session_attrs=primary", "a:1,b:2 - - d Prefer"),
    ] {
        assert_eq!(summary(text), expected);
    }
}

#[test]
fn string_without_a_host_names_the_local_server() {
    for (text, port) in
        [("postgres:///shop", 5432), ("postgres://u@:5433", 5433), ("dbname=d password='a;b'", 5432)]
    {
        let options = Options::parse(text).unwrap();
        let [server] = &options.servers[..] else { panic!("{text} names several servers") };
        assert!(options.has_default_host && server.host == default_host() && server.port == port, "{text}");
    }
}

#[test]
fn repeated_hosts_are_noticed_and_keep_their_order() {
    let repeats = |text| Options::parse(text).unwrap().repeats_host;
    assert!(
        ["postgres://a/d?host=/b", "host=a host=b", "hostaddr=::1 hostaddr=::2"].into_iter().all(repeats)
    );
    assert!(
        !["postgres://a,b/d", "host=a,b", "postgres://:1/d?host=a,b&port=1&port=1"].into_iter().any(repeats)
    );
    assert_eq!(summary("host=a host=b"), "a:5432,b:5432 - - - Prefer");
}

#[test]
fn strings_that_tokio_postgres_accepts_keep_their_meaning() {
    for text in [
        "postgres://u:a/b?c#d:e=f&g@h/d",
        "postgres://u%40x:%ff%00%zz@h:1,[::1],[::2]:3/d%2Fb?application_name=a+b%27%5C&",
        "postgresql://u:@h:?options=-c%20a=b&sslmode=require&sslnegotiation=direct",
        "postgres://%2Frun%2Fa%2Cb%ff:7?host=/tmp&user=u&dbname=d",
        "postgres://h/a?dbname=b&password=p%26q&channel_binding=disable",
        r"host=a,b host=c port=1,,3 password='a \' \\ b'user=u\ v dbname=''",
        "host = h\tpassword=a'b=c keepalives=0 keepalives_idle=1 keepalives_interval=2",
        "host=h hostaddr=::1 keepalives_retries=3 tcp_user_timeout=4 sslmode=disable =rest",
        "host=h password=postgres://x target_session_attrs=read-only",
    ] {
        let mut expected = text.parse::<Config>().unwrap();
        expected.target_session_attrs(TargetSessionAttrs::ReadWrite);
        if expected.get_application_name().is_none() {
            expected.application_name(APPLICATION_NAME);
        }

        // The lease store keeps the servers apart from the config, so add them before the comparison.
        let options = Options::parse(text).unwrap();
        let mut config = options.config;
        for (index, server) in options.servers.iter().enumerate() {
            match &server.host {
                Host::Tcp(name) => config.host(name),
                #[cfg(unix)]
                Host::Unix(directory) => config.host_path(directory),
            };
            if let Some(address) = server.address {
                config.hostaddr(address);
            }
            let ports = expected.get_ports();
            assert_eq!(server.port, *ports.get(index).or(ports.first()).unwrap_or(&DEFAULT_PORT));
        }
        for port in expected.get_ports() {
            config.port(*port);
        }
        assert_eq!(config, expected, "{text}");
    }
}

#[test]
fn errors_name_the_option_but_no_part_of_the_password() {
    for (text, expected) in [
        ("postgres://u:herring@h/d?colour=red", "the option `colour`; remove it"),
        ("postgres://u:herring@h/d?sslmod=require", "`sslmod`; did you mean `sslmode`?"),
        ("host=h password=herring sslcrl=a", "the option `sslcrl`"),
        ("host=h password=herring sslmod=require", "did you mean `sslmode`?"),
        ("host=h password=red user=a herring=1", "may be part of the password"),
        ("postgres://u:red@x?herring=1@h/d", "may be part of the password"),
        ("postgres://h/d?password=red&herring=1", "may be part of the password"),
        ("postgres://h/d?password=red&herring", "percent-encode"),
        ("postgres:/u:herring@h/d?a=b", "may be part of the password"),
        ("jdbc:postgresql://h/d?password=herring", "URL scheme"),
        ("host=h sslmode=herring", "`sslmode`: expected disable,"),
        ("host=h channel_binding=herring", "option `channel_binding`"),
        ("host=h gssencmode=require", "`gssencmode`"),
        ("host=h schema=herring", "`search_path`"),
        ("host=a,b,c port=1,2", "3 hosts, but 2 values for `port`"),
        ("host=a,b hostaddr=::1", "`hostaddr`"),
        ("postgres://[herring/d", "`host`"),
        ("host=a;port=5432;database=db;password=herring", "separated by semicolons"),
        ("Host=a; Username=u; Password=herring", "separated by semicolons"),
        ("user=u;password=herring;host=a", "separated by semicolons"),
        ("host=/run/postgresql;password=herring", "separated by semicolons"),
        ("''", "names no host"),
    ] {
        let error = Options::parse(text).err().unwrap_or_else(|| panic!("{text} was accepted"));
        assert!(error.contains(expected) && !error.contains("herring"), "{text}: {error}");
    }
}
