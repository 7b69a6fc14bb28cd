//! Command-line options.

use std::ops::RangeInclusive;

use lexopt::prelude::*;
use serde_json::Value;

use crate::node::Kubernetes;

const USAGE: &str = "\
accounts [OPTION]..
  --nodes N                 processes that host accounts (default 3)
  --seconds S               how long the run lasts once the cluster is up (default 10)
  --register KIND           placement of accounts: view (default), postgres, kubernetes or raft
  --postgres URL            the server for --register postgres (default: DATABASE_URL)
  --kubernetes URL          the API server for --register kubernetes (default: KUBERNETES_URL)
  --credentials DIR         its token, ca.crt and namespace files (default: KUBERNETES_CREDENTIALS)
  --chaos                   kill, pause and partition nodes, with planned leaves and joins
  --planned                 run only planned leaves and joins
  --seed N                  random seed for the fault schedule (default 0)
  --accounts N              number of accounts (default 16)
  --rate N                  deposits per second by the harness; each node adds 20 (default 320)
  --json                    print lines of JSON";

/// The kinds of membership change that a run applies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Changes {
    None,
    Planned,
    PlannedAndFaults,
}

/// The parsed command-line options.
pub(crate) struct Options {
    pub(crate) nodes: u32,
    pub(crate) seconds: u32,
    /// The connection string, if the lease store is in PostgreSQL.
    pub(crate) postgres: Option<String>,
    pub(crate) kubernetes: Option<Kubernetes>,
    /// Whether the lease store is a Raft group of three nodes.
    pub(crate) raft: bool,
    pub(crate) changes: Changes,
    pub(crate) seed: u64,
    pub(crate) accounts: u32,
    pub(crate) rate: u32,
    json: bool,
}

impl Options {
    /// Parses the command line. Prints the usage and exits on invalid options or `--help`.
    pub(crate) fn read() -> Self {
        common::or_usage(Self::parse(), USAGE)
    }

    fn parse() -> Result<Self, lexopt::Error> {
        let mut options = Self {
            nodes: 3,
            seconds: 10,
            postgres: None,
            kubernetes: None,
            raft: false,
            changes: Changes::None,
            seed: 0,
            accounts: 16,
            rate: 320,
            json: false,
        };
        let (mut register, mut url) = (String::from("view"), None);
        let (mut api_server, mut credentials) = (None, None);
        let mut args = lexopt::Parser::from_env();
        while let Some(arg) = args.next()? {
            match arg {
                Long("nodes") => options.nodes = number("nodes", &mut args, 1..=50)?,
                Long("seconds") => options.seconds = number("seconds", &mut args, 1..=86_400)?,
                Long("register") => register = args.value()?.string()?,
                Long("postgres") => url = Some(common::value("postgres", args.value()?, str::parse)?),
                Long("kubernetes") => api_server = Some(args.value()?.string()?),
                Long("credentials") => credentials = Some(args.value()?),
                Long("chaos") => options.changes = Changes::PlannedAndFaults,
                Long("planned") => options.changes = Changes::Planned,
                Long("seed") => options.seed = common::value("seed", args.value()?, str::parse)?,
                Long("accounts") => options.accounts = number("accounts", &mut args, 1..=500)?,
                Long("rate") => options.rate = number("rate", &mut args, 1..=100_000)?,
                Long("json") => options.json = true,
                Long("help") => {
                    println!("{USAGE}");
                    std::process::exit(0);
                }
                // Do not echo the argument, because it may be a connection string with a password.
                Value(_) => return Err("unexpected positional argument".into()),
                _ => return Err(arg.unexpected()),
            }
        }
        options.postgres = match register.as_str() {
            "view" | "kubernetes" | "raft" if url.is_some() => {
                return Err("--postgres needs --register postgres".into());
            }
            "view" | "kubernetes" | "raft" => None,
            "postgres" => Some(url.or_else(|| std::env::var("DATABASE_URL").ok()).ok_or(
                "--register postgres requires a server: pass --postgres URL, set DATABASE_URL, or \
                    prefix the command with tests/support/scripts/postgres to start a temporary server",
            )?),
            _ => return Err("--register: expected view, postgres, kubernetes or raft".into()),
        };
        if register == "kubernetes" {
            let url = api_server.or_else(|| std::env::var("KUBERNETES_URL").ok());
            let credentials = credentials.or_else(|| std::env::var_os("KUBERNETES_CREDENTIALS"));
            let (url, credentials) = url.zip(credentials).ok_or(
                "--register kubernetes requires an API server: pass --kubernetes URL and --credentials DIR, or \
                    prefix the command with tests/support/scripts/kubernetes to start a temporary server",
            )?;
            options.kubernetes = Some(Kubernetes { url, credentials: credentials.into() });
        } else if api_server.is_some() || credentials.is_some() {
            return Err("--kubernetes and --credentials need --register kubernetes".into());
        }
        options.raft = register == "raft";
        if options.raft && options.nodes < 3 {
            return Err("--register raft needs at least 3 nodes".into());
        }
        if options.changes != Changes::None && options.nodes < 2 {
            return Err("--chaos and --planned need at least 2 nodes".into());
        }
        if options.changes != Changes::None && !cfg!(unix) {
            return Err("--chaos and --planned require Unix signals".into());
        }
        Ok(options)
    }

    /// Prints an event, which is a JSON object whose first field is `event`.
    pub(crate) fn print(&self, event: &Value) {
        if self.json {
            return println!("{event}");
        }
        let words = event.as_object().into_iter().flatten().map(|(name, value)| match value {
            Value::String(text) if name == "event" => format!("{text}:"),
            Value::String(text) => format!("{name}={text}"),
            _ => format!("{name}={value}"),
        });
        println!("{}", words.collect::<Vec<_>>().join(" "));
    }
}

fn number(option: &str, args: &mut lexopt::Parser, range: RangeInclusive<u32>) -> Result<u32, lexopt::Error> {
    common::value(option, args.value()?, |text| {
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| format!("expected a number from {} to {}", range.start(), range.end()))
    })
}
