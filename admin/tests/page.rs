//! Tests the live page in a real browser while the cluster changes. The test is skipped with a message if
//! Chromium is missing or cannot run.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use actix_memberlist::{Cluster, Config, Until};
use actix_memberlist_admin::{Access, Admin};
use actix_web::dev::ServerHandle;
use actix_web::{App, HttpServer};
use serde_json::{Value, json};

/// Timeout for content to appear on the page.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A headless Chromium, controlled through the DevTools protocol over two pipes.
struct Browser {
    process: Child,
    requests: File,
    answers: BufReader<File>,
    dir: PathBuf,
    session: Value,
    number: u64,
}

/// Returns the command line for a headless Chromium that connects only to this host.
fn chromium(profile: &Path) -> Vec<String> {
    let mut command = vec!["chromium".to_owned(), format!("--user-data-dir={}", profile.display())];
    // The sandbox does not work for root.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|own| own.uid() == 0);
    command.extend(is_root.then(|| "--no-sandbox".to_owned()));
    let others = [
        "--headless=new",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        "--no-first-run",
        "--disable-quic",
        "--disable-sync",
        "--disable-component-update",
        "--disable-background-networking",
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    ];
    command.extend(others.map(str::to_owned));
    command
}

impl Browser {
    /// Opens a page in a phone-sized window.
    fn open(url: &str) -> Self {
        let dir = std::env::temp_dir().join(format!("memberlist-page-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let [requests, answers] = ["orders", "answers"].map(|name| dir.join(name));
        assert!(Command::new("mkfifo").args([&requests, &answers]).status().unwrap().success());
        let mut browser = Command::new("sh");
        browser
            .args(["-c", "in=$1 out=$2; shift 2; exec \"$@\" 3<\"$in\" 4>\"$out\"", "sh"])
            .args([&requests, &answers]);
        browser
            .args(chromium(&dir.join("profile")))
            .args(["--remote-debugging-pipe", "--window-size=390,844"]);
        let process = browser.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        // The shell opens the pipes in this order, and each open waits for the other end.
        let requests = OpenOptions::new().write(true).open(requests).unwrap();
        let answers = BufReader::new(File::open(answers).unwrap());
        let mut browser = Self { process, requests, answers, dir, session: Value::Null, number: 0 };
        let page = browser.call("Target.createTarget", json!({ "url": url }))["targetId"].take();
        let attached = json!({ "targetId": page, "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attached)["sessionId"].take();
        browser
    }

    /// Calls a DevTools method and waits for the result.
    fn call(&mut self, method: &str, params: Value) -> Value {
        self.number += 1;
        let mut request = json!({ "id": self.number, "method": method, "params": params });
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();
        loop {
            let mut answer = self.read();
            if answer["id"] == self.number {
                assert!(answer["error"].is_null(), "{method}: {answer}");
                return answer["result"].take();
            }
        }
    }

    /// Reloads the page and waits until it has loaded.
    fn reload(&mut self) {
        self.call("Page.enable", json!({}));
        let request = json!({ "id": 0, "method": "Page.reload", "params": {}, "sessionId": self.session });
        self.requests.write_all(format!("{request}\0").as_bytes()).unwrap();
        while self.read()["method"] != "Page.loadEventFired" {}
    }

    fn read(&mut self) -> Value {
        let mut answer = Vec::new();
        assert!(self.answers.read_until(0, &mut answer).unwrap() > 0, "the browser exited");
        serde_json::from_slice(&answer[..answer.len() - 1]).unwrap()
    }

    /// Waits until a JavaScript expression evaluates to true.
    fn until(&mut self, expression: &str) {
        let start = Instant::now();
        while self.evaluate(expression) != true {
            let page = self.evaluate("document.body.innerText");
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out waiting for {expression}:\n{}",
                page.as_str().unwrap_or_default()
            );
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({ "expression": expression }))["result"]["value"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

async fn node(name: &str, seed: Option<&Cluster>) -> Cluster {
    let builder =
        Cluster::builder(name).config(Config::local()).bind_addr("127.0.0.1:0").tag("role", "<b>web</b>");
    let node = builder.start().await.unwrap();
    if let Some(seed) = seed {
        node.join(&[&seed.view().local().addr.to_string()]).await.unwrap();
    }
    node
}

/// Serves the routes of a node on a background thread until the server is stopped.
fn serve(node: &Cluster, addr: &str) -> (SocketAddr, ServerHandle) {
    let (node, addr, (sender, served)) = (node.clone(), addr.to_owned(), mpsc::channel());
    std::thread::spawn(move || {
        actix::System::new().block_on(async {
            let admin = Admin::new(&node).unwrap();
            let server =
                HttpServer::new(move || App::new().service(admin.scope("/cluster", Access::Anybody)));
            let server = server.workers(1).disable_signals().bind(addr).unwrap();
            let addr = server.addrs()[0];
            let server = server.run();
            sender.send((addr, server.handle())).unwrap();
            server.await
        })
    });
    served.recv().unwrap()
}

#[test]
fn page_shows_findings_history_and_lost_contact_in_a_browser() {
    // Load an empty page first, to distinguish a broken browser from a broken live page.
    let profile = std::env::temp_dir().join(format!("memberlist-empty-{}", std::process::id()));
    let empty = chromium(&profile);
    let empty = Command::new(&empty[0]).args(&empty[1..]).args(["--dump-dom", "about:blank"]).output();
    let runs = empty.is_ok_and(|shown| String::from_utf8_lossy(&shown.stdout).contains("<html>"));
    let _ = std::fs::remove_dir_all(profile);
    if !runs {
        return eprintln!("no working chromium found; skipping the page test");
    }
    const FORGED: &str = "b<img src=x onerror=\"document.title='forged'\">";
    let system = actix::System::new();
    let a = system.block_on(node("a", None));
    let (addr, server) = serve(&a, "127.0.0.1:0");
    let b = system.block_on(node(FORGED, Some(&a)));
    assert!(system.block_on(a.ready(Until::Members(2), Duration::from_secs(10))).unwrap());
    let mut browser = Browser::open(&format!("http://{addr}/cluster"));
    let shows =
        |id: &str, text: &str| format!("document.getElementById('{id}').innerText.includes({})", json!(text));
    let is = |name: &str, state: &str| {
        let name = json!(name);
        format!("[...document.querySelectorAll('#boxes .{state}')].some(box => box.innerText === {name})")
    };
    browser.until(&shows("verdict", "All is well: 2 members alive"));
    browser.until(&is(FORGED, "alive"));
    system.block_on(b.leave(Duration::from_secs(1))).unwrap();
    browser.until(&is(FORGED, "left"));
    let c = system.block_on(node("c", Some(&a)));
    browser.until(&is("c", "alive"));
    system.block_on(c.shutdown());
    browser.until(&shows("verdict", "1 of 2 members is dead"));
    browser.until(&shows("wrong", "c"));
    browser.evaluate("document.querySelector('#wrong button').click()");
    browser.until(&shows("facts", &c.view().local().addr.to_string()));
    browser.evaluate("document.getElementById('one').close()");

    // The node remembers events from before the page was opened.
    browser.reload();
    browser.until(&shows("changes", "c joined"));
    browser.until(&shows("changes", "b<img src=x"));
    browser.evaluate("filter = document.getElementById('filter'), filter.value = 'ROLE=<b>web dead', filter.dispatchEvent(new Event('input'))");
    browser.until("[...document.querySelectorAll('#boxes button')].map(box => box.innerText).join() === 'c'");
    browser
        .until("document.querySelectorAll('main b, main img').length === 0 && document.title.endsWith('a')");
    browser.until("document.documentElement.scrollWidth <= innerWidth");

    // The page reports lost contact, and recovers when the node responds again.
    system.block_on(server.stop(false));
    browser.until(&shows("verdict", "This page has lost contact with a"));
    browser.until("document.querySelector('main.old') !== null");
    let _ = serve(&a, &addr.to_string());
    browser.until(&shows("verdict", "1 of 2 members is dead"));
    drop(browser);
    system.block_on(async { tokio::join!(a.shutdown(), b.shutdown()) });
}
