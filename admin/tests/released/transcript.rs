//! Runs commands and requests, and collects the facts about their results.
//!
//! A step is repeated until it has the expected status. The routes give peers only a few seconds to answer, which
//! no setting changes, and some steps wait for an earlier one to reach all nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};

use memberlist_tests::http::{Response, try_http};
use serde_json::Value;

use crate::cli::{Cli, KEY, NEW_KEY, Running, TOKEN, WAIT_LIMIT, exit_status, wait_for};
use crate::fixtures::Facts;
use crate::shape;

const WRONG_TOKEN: &str = "wrong";

/// The ways to reach one node.
pub(crate) struct Target {
    /// The options that select the node.
    pub(crate) options: String,
    pub(crate) http: SocketAddr,
}

pub(crate) struct Agent {
    pub(crate) target: Target,
    pub(crate) addr: String,
    pub(crate) running: Running,
}

pub(crate) struct Transcript {
    pub(crate) cli: Cli,
    /// The address that replaces `$SEED` in a step.
    pub(crate) seed: String,
    pub(crate) commands: Facts,
    pub(crate) routes: Facts,
}

impl Transcript {
    pub(crate) fn new() -> Self {
        let cli = Cli::new();
        cli.directory.write("new-key", NEW_KEY);
        Self { cli, seed: String::new(), commands: Facts::new(), routes: Facts::new() }
    }

    fn expand(&self, text: &str) -> String {
        text.replace("$SEED", &self.seed).replace("$KEY", KEY).replace("$NEW_KEY", NEW_KEY)
    }

    /// Starts an agent with the tag `role`. `cluster` is the table of that name in its settings file.
    pub(crate) fn start_agent(&mut self, name: &str, cluster: &str) -> Agent {
        self.cli.directory.write(&format!("{name}.toml"), format!("[cluster]\n{cluster}"));
        let running = self.cli.start(&format!(
            "agent --json --name {name} --config {name}.toml --key-file key --tag role=web \
             --bind 127.0.0.1:0 --http 127.0.0.1:0"
        ));
        let started = self.line(&running, "agent", "started");

        let text = |pointer| {
            let value = started.pointer(pointer).and_then(Value::as_str);
            value.unwrap_or_else(|| panic!("the output of `agent` has no {pointer}: {started}"))
        };
        let http = text("/http/0").trim_start_matches("http://").parse().unwrap();
        Agent {
            target: Target { options: format!("--node {name}"), http },
            addr: text("/addr").to_owned(),
            running,
        }
    }

    /// Waits for an agent to exit because of `cause`.
    pub(crate) fn agent_exits(&mut self, mut agent: Agent, cause: &str) {
        let status = exit_status(&mut agent.running.process, "agent");
        self.commands.insert(format!("agent | exit {status} after {cause}"));
    }

    /// Runs a command that selects no node, or that has its own options to select one.
    pub(crate) fn local(&mut self, status: i32, line: &str) {
        self.run(status, line, "");
    }

    pub(crate) fn command(&mut self, target: &Target, status: i32, line: &str) {
        self.run(status, line, &target.options);
    }

    fn run(&mut self, status: i32, line: &str, options: &str) {
        let expanded = self.expand(&format!("{line} --json {options}"));
        let output = wait_for(|| {
            let output = self.cli.run(&expanded);
            if output.status == status {
                return Ok(output);
            }
            Err(format!("`{line}` should exit with {status}: {output:?}"))
        });

        self.commands.insert(format!("{line} | exit {}", output.status));
        add_json(&mut self.commands, &format!("{line} |"), &output.stdout);
        add_json(&mut self.commands, &format!("{line} | stderr"), &output.stderr);
    }

    /// Starts a command that prints a stream of objects.
    pub(crate) fn stream(&self, target: &Target, line: &str) -> Running {
        self.cli.start(&format!("{line} --json {}", target.options))
    }

    /// Describes the next object of a stream that contains the JSON string `word`, and returns the object.
    pub(crate) fn line(&mut self, stream: &Running, command: &str, word: &str) -> Value {
        let line = stream.line_with(&format!("{word:?}"));
        let line =
            line.unwrap_or_else(|| panic!("`{command}` has not printed {word:?}:\n{}", self.cli.log()));
        add_json(&mut self.commands, &format!("{command} ({word}) |"), &line);
        serde_json::from_str(&line).unwrap()
    }

    /// Sends a request such as `POST /v1/drain {"on":true}`.
    pub(crate) fn request(&mut self, target: &Target, status: u16, request: &str) {
        let mut parts = request.splitn(3, ' ');
        let method = parts.next().unwrap();
        let path = parts.next().unwrap();
        let body = self.expand(parts.next().unwrap_or_default());

        // This comes first, because the request may stop the node.
        if status == 200 {
            self.access(target, method, path);
        }

        // With the token, a probe responds with details whose wording may change.
        let is_probe = matches!(path, "/livez" | "/readyz");
        let token = if is_probe { WRONG_TOKEN } else { TOKEN };
        let response = wait_for(|| {
            let response = send(target, method, path, token, &body)?;
            if response.status == status {
                return Ok(response);
            }
            Err(format!("`{request}` should have status {status}: {response:?}"))
        });
        self.routes.insert(format!("{request} | status {}", response.status));

        let label = format!("{method} {path} |");
        add_json(&mut self.routes, &label, &response.body);
        if is_probe {
            self.routes.insert(format!("{label} body {:?}", response.body));
        }
    }

    /// Describes the first server-sent event of a route.
    pub(crate) fn first_event(&mut self, target: &Target, path: &str) {
        let mut stream = TcpStream::connect(target.http).unwrap();
        stream.set_read_timeout(Some(WAIT_LIMIT)).unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nauthorization: Bearer {TOKEN}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();

        let label = format!("GET {path} |");
        for line in BufReader::new(stream).lines().map(Result::unwrap) {
            if line.starts_with("event: ") || line.starts_with("content-type: ") {
                self.routes.insert(format!("{label} {line}"));
            }
            if let Some(data) = line.strip_prefix("data: ") {
                add_json(&mut self.routes, &label, data);
                break;
            }
        }
        self.access(target, "GET", path);
    }

    /// Describes which methods a route allows, and whether it needs the token.
    fn access(&mut self, target: &Target, method: &str, path: &str) {
        let path = path.split('?').next().unwrap();
        let options = wait_for(|| send(target, "OPTIONS", path, TOKEN, ""));
        for allowed in options.header("allow").unwrap_or_default().split(", ") {
            self.routes.insert(format!("OPTIONS {path} | allows {allowed}"));
        }

        let access = wait_for(|| match send(target, method, path, WRONG_TOKEN, "")? {
            Response { status: 200, .. } => Ok("needs no token"),
            Response { status: 401, .. } => Ok("needs the token"),
            response => Err(format!("`{method} {path}` with a wrong token: {response:?}")),
        });
        self.routes.insert(format!("{method} {path} | {access}"));
    }
}

fn send(target: &Target, method: &str, path: &str, token: &str, body: &str) -> Result<Response, String> {
    let headers = format!("authorization: Bearer {token}\r\ncontent-type: application/json\r\n");
    try_http(target.http, method, path, &headers, body).map_err(|error| format!("{method} {path}: {error}"))
}

/// Describes `text` if it is JSON. If the text was JSON in a release, the lines of the fixture are then missing.
fn add_json(facts: &mut Facts, label: &str, text: &str) {
    if let Ok(value) = serde_json::from_str(text) {
        facts.extend(shape::describe(&value).iter().map(|fact| format!("{label} {fact}")));
    }
}
