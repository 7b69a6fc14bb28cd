//! Tests the live page in a real browser. Unless `REQUIRE_TOOLS` is set, the tests are skipped with a message
//! if Chromium is missing or cannot run.

use std::convert::Infallible;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant, SystemTime};

use actix_memberlist::{Cluster, MapOptions, Until};
use actix_memberlist_admin::{Access, Admin};
use actix_memberlist_services::session::ClusterSessionStore;
use actix_memberlist_services::{Schedule, Services};
use actix_web::dev::ServerHandle;
use actix_web::web::{self, Bytes};
use actix_web::{App, HttpResponse, HttpServer, guard};
use futures_util::{StreamExt, stream};
use memberlist_tests::loopback::{WAIT_LIMIT, patient};
use memberlist_tests::process::Process;
use memberlist_tests::tools;
use serde_json::{Value, json};

/// Timeout for content to appear on the page.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A headless Chromium, controlled through the DevTools protocol over two pipes.
struct Browser {
    process: Option<Process>,
    requests: File,
    answers: BufReader<File>,
    dir: PathBuf,
    session: Value,
    number: u64,
    _turn: MutexGuard<'static, ()>,
}

/// Returns the command line for a headless Chromium that connects only to this host.
fn chromium(profile: &Path) -> Vec<String> {
    let mut command = vec!["chromium".to_owned(), format!("--user-data-dir={}", profile.display())];
    // The sandbox does not work for root.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if is_root {
        command.push("--no-sandbox".to_owned());
    }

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

/// Loads an empty page, to distinguish a broken browser from a broken live page.
fn chromium_works(profile: &Path) -> bool {
    let words = chromium(profile);
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).args(["--dump-dom", "about:blank"]);

    let works = tools::works(&mut command);
    let _ = std::fs::remove_dir_all(profile);
    works
}

impl Browser {
    /// Opens the live page on a phone-sized screen. Returns `None` if Chromium does not work on this host.
    fn open(addr: SocketAddr) -> Option<Self> {
        // Browsers that start together can starve each other beyond the page's own request timeout.
        static TURN: Mutex<()> = Mutex::new(());
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);

        let dir =
            std::env::temp_dir().join(format!("memberlist-page-{}-{}", std::process::id(), addr.port()));
        if !chromium_works(&dir) {
            return None;
        }

        // Chromium reads requests from descriptor 3, and writes responses to descriptor 4.
        std::fs::create_dir_all(&dir).unwrap();
        let [requests, answers] = ["orders", "answers"].map(|name| dir.join(name));
        assert!(Command::new("mkfifo").args([&requests, &answers]).status().unwrap().success());
        let mut browser = Command::new("sh");
        browser
            .args(["-c", "in=$1 out=$2; shift 2; exec \"$@\" 3<\"$in\" 4>\"$out\"", "sh"])
            .args([&requests, &answers]);
        browser.args(chromium(&dir.join("profile"))).arg("--remote-debugging-pipe");
        let process = Some(Process::spawn(browser.stdout(Stdio::null()).stderr(Stdio::null())));

        // The shell opens the pipes in this order, and each open waits for the other end.
        let requests = OpenOptions::new().write(true).open(requests).unwrap();
        let answers = BufReader::new(File::open(answers).unwrap());
        let mut browser =
            Self { process, requests, answers, dir, session: Value::Null, number: 0, _turn: turn };

        let url = format!("http://{addr}/cluster");
        let page = browser.call("Target.createTarget", json!({ "url": url }))["targetId"].take();
        let attached = json!({ "targetId": page, "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attached)["sessionId"].take();
        browser.resize(390, 844);
        Some(browser)
    }

    fn resize(&mut self, width: u32, height: u32) {
        let screen = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", screen);
    }

    /// Waits until the first element that matches `selector` contains `text`.
    fn shows(&mut self, selector: &str, text: &str) {
        self.until(&format!("document.querySelector('{selector}').innerText.includes({})", json!(text)));
    }

    /// Waits until the elements that match `selector` have exactly these texts.
    fn lists(&mut self, selector: &str, texts: &[&str]) {
        let shown = format!("[...document.querySelectorAll('{selector}')].map(one => one.textContent)");
        self.until(&format!("JSON.stringify({shown}) === JSON.stringify({})", json!(texts)));
    }

    fn filter(&mut self, words: &str) {
        self.evaluate(&format!("filter.value = '{words}', filter.dispatchEvent(new Event('input'))"));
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
        // Stop the browser before its profile is removed.
        drop(self.process.take());
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

async fn node(name: &str, seed: Option<&Cluster>) -> Cluster {
    let builder = Cluster::builder(name).config(patient()).bind_addr("127.0.0.1:0").tag("role", "<b>web</b>");
    let node = builder.start().await.unwrap();
    if let Some(seed) = seed {
        node.join(&[&seed.view().local().addr.to_string()]).await.unwrap();
    }
    node
}

/// Responses that replace those of the node.
#[derive(Default)]
struct Mocks {
    findings: Option<Value>,
    /// If set, the next request for the findings never gets a response. That request clears the flag.
    hangs_once: bool,
    members: Option<Value>,
}

async fn mock_doctor(mocks: web::Data<Mutex<Mocks>>) -> HttpResponse {
    let hangs = std::mem::take(&mut mocks.lock().unwrap().hangs_once);
    if hangs {
        std::future::pending::<()>().await;
    }
    HttpResponse::Ok().json(json!({ "findings": mocks.lock().unwrap().findings }))
}

async fn mock_events(mocks: web::Data<Mutex<Mocks>>) -> HttpResponse {
    let time = humantime::format_rfc3339(SystemTime::now()).to_string();
    let view = json!({ "members": mocks.lock().unwrap().members });
    let history = json!({ "from": time, "events": [] });
    let snapshot =
        json!({ "event": "snapshot", "node": "n0", "time": time, "view": view, "history": history });
    let snapshot = Ok::<_, Infallible>(Bytes::from(format!("data: {snapshot}\n\n")));
    HttpResponse::Ok().streaming(stream::iter([snapshot]).chain(stream::pending()))
}

/// Serves the routes of a node on a background thread until the server is stopped.
fn serve(node: &Cluster, addr: &str, mocks: &Arc<Mutex<Mocks>>) -> (SocketAddr, ServerHandle) {
    let node = node.clone();
    let addr = addr.to_owned();
    let (sender, served) = mpsc::channel();
    let mocks = web::Data::from(mocks.clone());
    std::thread::spawn(move || {
        actix::System::new().block_on(async {
            let admin = Admin::new(&node).unwrap();
            let server = HttpServer::new(move || {
                let mocked = |path, is_set: fn(&Mocks) -> bool| {
                    let mocks = mocks.clone();
                    web::resource(path).guard(guard::fn_guard(move |_| is_set(&mocks.lock().unwrap())))
                };
                App::new()
                    .app_data(mocks.clone())
                    .service(mocked("/cluster/v1/doctor", |mocks| mocks.findings.is_some()).to(mock_doctor))
                    .service(mocked("/cluster/v1/events", |mocks| mocks.members.is_some()).to(mock_events))
                    .service(admin.scope("/cluster", Access::Anybody))
            });
            let server = server.workers(1).disable_signals().bind(addr).unwrap();
            let addr = server.addrs()[0];
            let server = server.run();
            sender.send((addr, server.handle())).unwrap();
            server.await
        })
    });
    served.recv().unwrap()
}

/// A member name that would run a script if the page treated it as HTML.
const FORGED: &str = "b<img src=x onerror=\"document.title='forged'\">";
const HAS_NO_MARKUP: &str = "document.querySelector('body b, body img') === null";
const FITS_THE_SCREEN: &str = "document.documentElement.scrollWidth <= innerWidth";

#[test]
fn page_shows_findings_history_and_lost_contact_in_a_browser() {
    let system = actix::System::new();
    let mocks = Arc::default();
    let a = system.block_on(node("a", None));
    let (addr, server) = serve(&a, "127.0.0.1:0", &mocks);
    let b = system.block_on(node(FORGED, Some(&a)));
    assert!(system.block_on(a.ready(Until::Members(2), WAIT_LIMIT)).unwrap());
    let Some(mut browser) = Browser::open(addr) else { return };
    browser.shows("#verdict", "All is well: 2 members alive");
    browser.lists("#boxes .alive .name", &["a", FORGED]);
    browser.shows("#boxes .facts", concat!("version ", env!("CARGO_PKG_VERSION")));
    browser.shows("#boxes .facts", "TLS off");
    system.block_on(b.leave(WAIT_LIMIT)).unwrap();
    browser.lists("#boxes .left .name", &[FORGED]);

    // A drained member is marked, but is not a problem.
    let c = system.block_on(node("c", Some(&a)));
    browser.lists("#boxes .alive .name", &["a", "c"]);
    browser.lists("#boxes .name", &["a", "c", FORGED]);
    browser.evaluate(
        "fetch('/cluster/v1/drain', { method: 'POST', headers: { 'content-type': 'application/json' }, \
         body: '{\"on\":true}' })",
    );
    browser.lists("#boxes .drained :is(.name, .status)", &["a", "drained · this node"]);
    browser.lists("#head:not(.well, .warning, .critical) h1", &["2 members alive; a: not ready (drained)"]);
    browser.shows("#place", "a drained");

    system.block_on(c.shutdown());
    browser.lists("#head.critical h1", &["c is dead"]);
    browser.lists("#boxes .dead .name", &["c"]);
    browser.shows("#wrong .detail", "Since ");
    browser.shows("#place", "1 of 2 members alive · no majority");
    browser.until("document.querySelector('#wrong .advice').innerText.length > 0");
    browser.evaluate("document.querySelector('#wrong button').click()");
    browser.shows("#facts", &c.view().local().addr.to_string());
    browser.evaluate("document.getElementById('one').close()");

    check_history_and_filter(&mut browser);
    check_chart(&mut browser);
    check_wide_layout(&mut browser);

    // The page reports lost contact, and recovers when the node responds again.
    system.block_on(server.stop(false));
    browser.shows("#verdict", "This page has lost contact with a");
    browser.until("document.querySelector('main.old') !== null");
    let _ = serve(&a, &addr.to_string(), &mocks);
    browser.lists("#head.critical h1", &["c is dead"]);
    drop(browser);
    system.block_on(async { tokio::join!(a.shutdown(), b.shutdown()) });
}

/// The node remembers events from before the page was opened.
fn check_history_and_filter(browser: &mut Browser) {
    browser.reload();
    browser.shows("#changes", "c joined");
    browser.shows("#changes", "b<img src=x");
    browser.filter("ROLE=<b>web dead");
    browser.lists("#boxes .name", &["c"]);
    browser.until(HAS_NO_MARKUP);
    browser.until(FITS_THE_SCREEN);
}

/// Measured against the chart's scale, the bars show two joins, one leave and one death.
fn check_chart(browser: &mut Browser) {
    browser.lists("#key li", &["joined", "left", "died", "not recorded"]);
    for (event, number) in [("joined", 2), ("left", 1), ("dead", 1)] {
        let bars = format!("[...document.querySelectorAll('#hour .{event}')]");
        let share = format!("{bars}.reduce((sum, bar) => sum + bar.offsetHeight, 0) / hour.clientHeight");
        browser.until(&format!("Math.round({share} * scale.firstChild.innerText) === {number}"));
    }
}

/// On a wide screen, the history is beside the members, and together they span the screen.
fn check_wide_layout(browser: &mut Browser) {
    browser.filter("");
    browser.resize(1920, 1080);
    let edge =
        |selector, side| format!("document.querySelector('{selector}').getBoundingClientRect().{side}");
    browser.until(&format!("{} > 1000", edge("#boxes button:last-child", "right")));
    browser.until(&format!("{} < {}", edge("#boxes", "right"), edge("#chart", "left")));
    browser.until(&format!("{} < 100 && {} > 1820", edge("#boxes", "left"), edge("#chart", "right")));
}

/// Returns a finding that both members have reported for two hours and five minutes.
fn finding(about: &str, severity: &str, summary: &str, culprits: &[&str]) -> Value {
    let since = humantime::format_rfc3339(SystemTime::now() - Duration::from_secs(2 * 3600 + 300));
    json!({
        "at": "a", "about": about, "text": "fragment", "summary": summary, "culprits": culprits,
        "reporters": ["a", FORGED], "reporter_count": 2, "since": since.to_string(),
        "advice": "Run `<b>this</b>`.", "severity": severity,
    })
}

fn set_findings(mocks: &Mutex<Mocks>, findings: &[Value]) {
    mocks.lock().unwrap().findings = Some(json!(findings));
}

#[test]
fn page_presents_each_finding_by_its_fields_and_recovers_after_an_outage() {
    let system = actix::System::new();
    let mocks = Arc::new(Mutex::new(Mocks::default()));
    let a = system.block_on(node("a", None));
    let b = system.block_on(node(FORGED, Some(&a)));
    let summary = format!("{FORGED} answers no UDP pings");
    set_findings(&mocks, &[finding("reach", "warning", &summary, &[FORGED])]);
    let (addr, _server) = serve(&a, "127.0.0.1:0", &mocks);
    let Some(mut browser) = Browser::open(addr) else { return };

    // The culprit is named and marked, although another member reports the problem.
    browser.lists("#head.warning h1", &[&summary]);
    browser.lists("#boxes .warning .name", &[FORGED]);
    browser.shows("#boxes .warning", "alive, warning");
    browser.lists("#wrong :is(.badge, strong, code)", &["Warning", &format!("{summary}."), "<b>this</b>"]);
    browser.shows("#wrong .detail", &format!("(2 h 5 min). Reported by a and {FORGED}."));
    browser.until("!/fragment|reach/.test(document.body.innerText)");
    browser.until(HAS_NO_MARKUP);
    browser.until(FITS_THE_SCREEN);

    check_symptoms(&mut browser, &mocks);
    check_other_culprits(&mut browser, &mocks);
    check_recovery_after_an_outage(&mut browser, &mocks);
    check_large_cluster(&mut browser, &mocks);

    drop(browser);
    system.block_on(async { tokio::join!(a.shutdown(), b.shutdown()) });
}

/// A symptom is listed below its cause, and does not colour the member that has reported it.
fn check_symptoms(browser: &mut Browser, mocks: &Mutex<Mocks>) {
    let mut cause = finding("map_file", "warning", "a cannot save", &["a"]);
    cause["symptoms"] = json!([{ "about": "map_differs", "summary": format!("{FORGED}: differs") }]);
    set_findings(mocks, &[cause]);
    browser.lists("#wrong details > *", &["1 symptom", &format!("{FORGED}: differs")]);
    browser.lists("#boxes .warning .name", &["a"]);
    browser.until(HAS_NO_MARKUP);
}

/// Checks findings that blame no member, an address outside the cluster, and the node itself.
fn check_other_culprits(browser: &mut Browser, mocks: &Mutex<Mocks>) {
    // A fault of the whole network marks its reporters. The page need not know the kind of a finding.
    set_findings(mocks, &[finding("new_kind", "critical", "The network fails", &[])]);
    browser.lists("#head.critical h1", &["The network fails"]);
    browser.lists("#boxes .critical .name", &["a", FORGED]);

    set_findings(mocks, &[finding("refused", "warning", "192.0.2.7 is refused", &["192.0.2.7"])]);
    browser.lists("#boxes .warning :is(.name, .status)", &["192.0.2.7", "not a member"]);
    browser.evaluate("boxes.firstChild.click()");
    browser.shows("#facts", "192.0.2.7 is refused.");
    browser.evaluate("one.close()");

    set_findings(mocks, &[finding("alone", "critical", "a is isolated", &["a"])]);
    browser.lists("#boxes .status", &["isolated · this node", "unknown"]);
}

/// During a simulated outage of a minute, a poll hangs. The page must not wait for that poll afterwards.
fn check_recovery_after_an_outage(browser: &mut Browser, mocks: &Mutex<Mocks>) {
    mocks.lock().unwrap().hangs_once = true;
    let start = Instant::now();
    while mocks.lock().unwrap().hangs_once {
        assert!(start.elapsed() < TIMEOUT, "the page stopped polling");
        std::thread::sleep(Duration::from_millis(50));
    }
    set_findings(mocks, &[]);
    browser.evaluate("realNow = Date.now, Date.now = () => realNow() + 60000");
    browser.lists("#head.well h1", &["All is well: 2 members alive"]);
}

/// In a large cluster, the boxes shrink to symbols, and the filter brings the details back.
fn check_large_cluster(browser: &mut Browser, mocks: &Mutex<Mocks>) {
    let member = |number: usize| {
        let state = if number < 400 { "alive" } else { "dead" };
        json!({ "name": format!("n{number}"), "state": state, "seconds_in_state": 5, "tags": {} })
    };
    mocks.lock().unwrap().members = Some((0..1000).map(member).collect());
    browser.reload();
    browser.lists("#head.critical h1", &["n400, n401, n402 and 597 more are dead"]);
    browser.lists("#tally li", &["400 healthy", "600 dead"]);
    browser
        .until("wrong.children.length === 1 && boxes.children.length === 1000 && boxes.offsetHeight < 1000");
    let symbol = |child| format!("getComputedStyle(boxes.{child}, '::before').content");
    browser.until(&format!("{} !== {}", symbol("firstChild"), symbol("lastChild")));
    browser.until(FITS_THE_SCREEN);
    browser.filter("n999");
    browser.shows("#boxes", "n999\ndead");

    // A member that looks dead because it is refused is one problem.
    mocks.lock().unwrap().members = Some([0, 400].map(member).into_iter().collect());
    set_findings(mocks, &[finding("refused", "warning", "n400 is refused", &["n400"])]);
    browser.reload();
    browser.lists("#wrong strong", &["n400 is refused."]);
}

/// Starts a node with a session store, a nearly full map, and a job that has failed and is paused.
async fn node_with_data(name: &str) -> Cluster {
    let node = node("n1", None).await;
    let services = Services::start(&node).await.unwrap();
    let map = node.shared_map_with::<u8, String>(name, MapOptions::new().max_bytes(1_000_000)).await.unwrap();
    map.insert(1, "x".repeat(850_000)).unwrap();
    let job = services.schedule("<b>billing</b>", Schedule::every(Duration::from_secs(1 << 30)));
    job.start(async |_| Err::<(), _>(format!("<img src=x>{}", "y".repeat(200)))).await.unwrap().detach();
    ClusterSessionStore::open(&node).await.unwrap();
    services.run_job("<b>billing</b>").await.unwrap();
    services.pause_job("<b>billing</b>", None).await.unwrap();
    node
}

#[test]
fn page_lists_the_data_as_text_and_fits_a_phone() {
    let system = actix::System::new();
    let name = "<script>alert(1)</script>";
    let node = system.block_on(node_with_data(name));
    let (addr, _server) = serve(&node, "127.0.0.1:0", &Arc::default());
    let Some(mut browser) = Browser::open(addr) else { return };
    browser.lists("#tables .jobs tbody th", &["<b>billing</b>"]);
    browser.shows("#tables .jobs .troubled", "paused");
    browser.shows("#tables .jobs .problem", "<img src=x>");
    browser.lists("#tables .maps .troubled th", &[name]);
    browser.until("!document.querySelector('#tables .maps').innerText.includes('session')");
    browser.until("!document.querySelector('#data :is(b, img, script)') && gaps.textContent === ''");
    browser.until(FITS_THE_SCREEN);
}
