//! Tests of CLI commands against a node embedded in an application.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;

use actix_memberlist::internal::schedule_metrics;
use actix_memberlist::{Cluster, MapOptions};
use actix_memberlist_admin::{Access, Admin};
use actix_memberlist_raft::RaftLeaseStore;
use actix_web::{App, HttpServer};
use memberlist_tests::directory::Directory;
use memberlist_tests::http::{Response, try_http};
use memberlist_tests::loopback::{WAIT_LIMIT, local};

use crate::TOKEN;
use crate::kept_states::{add, carts};
use crate::real_time::agents::{program, wait_until};

/// Serves the routes of a new node on a background thread.
fn serve() -> SocketAddr {
    serve_beside(async |_| ())
}

/// Like [`serve`], but first runs `start` and keeps its result alive.
pub(crate) fn serve_beside<T>(start: impl AsyncFnOnce(&Cluster) -> T + Send + 'static) -> SocketAddr {
    serve_node(async move || {
        let node = local("inside").start().await.unwrap();
        let kept = start(&node).await;
        (node, kept)
    })
}

/// Runs `start` on a background thread, serves the routes of the node that it returns, and keeps the second
/// value alive.
pub(crate) fn serve_node<T>(start: impl AsyncFnOnce() -> (Cluster, T) + Send + 'static) -> SocketAddr {
    let (sender, addr) = mpsc::channel();
    std::thread::spawn(move || {
        actix::System::new().block_on(async {
            let (node, _kept) = start().await;
            let admin = Admin::new(&node).unwrap();
            let access = Access::Token(TOKEN.parse().unwrap());
            let server = HttpServer::new(move || App::new().service(admin.scope("/cluster", access.clone())));
            let server = server.workers(1).disable_signals().bind("127.0.0.1:0").unwrap();
            sender.send(server.addrs()[0]).unwrap();
            server.run().await
        })
    });
    addr.recv().unwrap()
}

/// Runs a CLI command against `addr`, and returns the exit status and the combined output.
pub(crate) fn command(addr: SocketAddr, token: &str, args: &[&str]) -> (i32, String) {
    let url = format!("http://{addr}/cluster");
    let output = program().env("MEMBERLIST_TOKEN", token).args(["--url", &url]).args(args).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code().unwrap(), String::from_utf8(printed).unwrap())
}

#[test]
fn raft_shows_the_voters_and_replaces_one() {
    let directory = Directory::new();
    let dir = directory.path().to_owned();
    let addr = serve_beside(async move |inside| {
        let mut kept = Vec::new();
        for name in ["old", "new"] {
            let node = Cluster::builder(name).bind_addr("127.0.0.1:0").start().await.unwrap();
            node.join(&[&inside.view().local().addr.to_string()]).await.unwrap();
            let voter = RaftLeaseStore::new(&node, ["old"]).voter(dir.join(name)).start().await.unwrap();
            kept.push((node, voter));
        }
        for node in kept.iter().map(|(node, _)| node).chain([inside]) {
            assert!(node.ready(actix_memberlist::Until::Members(3), WAIT_LIMIT).await.unwrap().is_met());
        }
        RaftLeaseStore::new(inside, ["old"]).read(&String::new(), WAIT_LIMIT).await.unwrap();
        kept
    });
    let ask = |line: &str| command(addr, TOKEN, &line.split(' ').collect::<Vec<_>>());
    let (code, printed) = ask("raft");
    let without_ids =
        printed.split_whitespace().filter(|word| word.len() != 16).collect::<Vec<_>>().join(" ");
    let voters = "new spare 0 - - - old leader 1 0..1@1 1 0";
    assert_eq!(
        (code, without_ids),
        (0, format!("NAME ID ROLE TERM LOG APPLIED LAG {voters} old is the leader in term 1"))
    );
    assert_eq!(ask("raft replace typo new"), (1, "refused: typo is not a voter\n".into()));
    assert_eq!(ask("raft --group a&b"), (1, "no voter of group \"a&b\" responded\n".into()));
    assert_eq!(ask("raft replace old new"), (0, "new is a voter, old is no longer a voter\n".into()));
    assert_eq!(ask("raft add old"), (0, "old is a voter\n".into()));
}

#[test]
fn actors_deletes_a_state_only_with_the_option_and_a_key() {
    let addr = serve_beside(async |node| {
        let carts = carts(node.clone()).await;
        assert_eq!(add(&carts, "ann").await, Some(1));
        assert_eq!(add(&carts, "-a/b?é").await, Some(1));
        carts
    });
    let ask = |line: &str| command(addr, TOKEN, &line.split(' ').collect::<Vec<_>>());

    assert_eq!(ask("actors cart ann"), (0, "inside\n".into()));
    assert_eq!(ask("actors cart --delete").0, 2);
    assert_eq!(ask("actors a/b ann --delete"), (1, "no replica hosts keyed actors named \"a/b\"\n".into()));

    assert_eq!(ask("actors cart ann --delete"), (0, "deleted the state of \"ann\"\n".into()));
    assert_eq!(ask("actors cart ann --delete"), (0, "nothing changed: \"ann\" has no state\n".into()));
    assert_eq!(ask("actors cart --delete -- -a/b?é"), (0, "deleted the state of \"-a/b?é\"\n".into()));
}

#[test]
fn commands_reach_a_node_inside_an_application_with_its_token() {
    let addr = serve();
    let ask = |token: &str, args: &[&str]| command(addr, token, args);
    let (code, printed) = ask(TOKEN, &["members"]);
    assert!(code == 0 && printed.contains("inside"), "{printed}");
    assert_eq!(ask(TOKEN, &["tags", "set", "role=web"]).1, "role=web\n");
    assert!(ask(TOKEN, &["metrics"]).1.contains("memberlist_node_instances"));
    assert_eq!(ask(TOKEN, &["doctor"]), (0, "nothing is wrong\n".into()));
    assert_eq!(ask("0123456789abcdef0124", &["members"]), (1, "wrong token\n".into()));
    assert_eq!(
        ask(TOKEN, &["monitor"]),
        (1, "the application does not expose its log; see Admin::with_logs\n".into())
    );
    assert_eq!(ask(TOKEN, &["leave"]).0, 0);
}

#[test]
fn doctor_names_the_command_that_adds_a_missing_voter_until_it_has_run() {
    let directory = Directory::new();
    let dir = directory.path().to_owned();
    let addr = serve_beside(async move |inside| {
        let start = async |node, voters: &[&str], file| {
            RaftLeaseStore::new(node, voters.iter().copied()).voter(dir.join(file)).start().await.unwrap()
        };
        let alone = start(inside, &["inside"], "inside").await;
        RaftLeaseStore::new(inside, ["inside"]).read(&String::new(), WAIT_LIMIT).await.unwrap();
        alone.stop().await;
        let new = Cluster::builder("new").bind_addr("127.0.0.1:0").start().await.unwrap();
        new.join(&[&inside.view().local().addr.to_string()]).await.unwrap();
        let both = ["inside", "new"];
        let voters = (start(inside, &both, "inside").await, start(&new, &both, "new").await);
        (voters, new)
    });
    let doctor = || command(addr, TOKEN, &["doctor"]).1;
    wait_until(|| Some(doctor()).filter(|printed| !printed.starts_with("raft_voters  new is in the")));
    assert!(doctor().contains("Run `memberlist raft add new`."), "{}", doctor());
    assert_eq!(command(addr, TOKEN, &["raft", "add", "new"]).0, 0);
    wait_until(|| Some(doctor()).filter(|printed| printed != "nothing is wrong\n"));
}

#[test]
fn doctor_and_metrics_show_a_full_map_until_it_is_closed() {
    let addr = serve_beside(async |node| {
        let mut maps = Vec::new();
        for name in ["closed", "sessions"] {
            let map = node.shared_map_with(name, MapOptions::new().max_bytes(100_000)).await.unwrap();
            assert!((0..100_000_u32).any(|key| map.insert(key, key).is_err()));
            maps.push(map);
        }
        maps[0].close(WAIT_LIMIT).await;
        maps
    });
    let (_, findings) = command(addr, TOKEN, &["doctor"]);
    let is_finding = |line: &&str| line.starts_with("map_full");
    let full: Vec<_> = findings.lines().filter(is_finding).collect();
    assert!(full.len() == 1 && full[0].contains("\"sessions\" is"), "{findings}");
    assert!(findings.contains("Raise max_bytes"), "{findings}");
    let (_, metrics) = command(addr, TOKEN, &["metrics"]);
    assert!(metrics.contains("memberlist_map_budget_bytes{name=\"sessions\"} 100000\n"), "{metrics}");
    assert!(!metrics.contains("name=\"closed\""), "{metrics}");
}

#[test]
fn doctor_status_and_metrics_show_an_overdue_job() {
    let addr = serve_beside(async |node| {
        let job = schedule_metrics(node, "billing");
        let mut job = job.lock().unwrap();
        job.overdue_at = Some(node.now() - Duration::from_secs(7200));
        job.failures = [("error", 1)].into();
        (job.skipped, job.is_record_ahead) = ([("downtime", 4)].into(), true);
    });
    let (_, findings) = command(addr, TOKEN, &["doctor"]);
    let has = |about, text| findings.lines().any(|line| line.starts_with(about) && line.contains(text));
    assert!(has("job_overdue", "\"billing\" is overdue by 2h"), "{findings}");
    assert!(has("job_record_ahead", "ahead of") && findings.contains("Check the clocks"), "{findings}");
    let (code, status) = command(addr, TOKEN, &["status"]);
    assert!(code != 0 && status.contains("is overdue"), "{code}: {status}");
    // The alert rules rely on these names.
    let (_, metrics) = command(addr, TOKEN, &["metrics"]);
    for series in [
        "memberlist_schedule_overdue_seconds{name=\"billing\"} 7",
        "memberlist_schedule_skipped_total{name=\"billing\",reason=\"downtime\"} 4\n",
    ] {
        assert!(metrics.contains(series), "{series} in\n{metrics}");
    }
}

#[test]
fn head_has_the_status_and_headers_of_get_and_no_body() {
    let addr = serve();
    let ask = |method: &str, path: &str| {
        let token = format!("authorization: Bearer {TOKEN}\r\n");
        let Response { head, body, .. } =
            try_http(addr, method, &format!("/cluster{path}"), &token, "").unwrap();
        // The two responses may be a second apart, and some metrics change in that time.
        let varies = |line: &&str| {
            line.starts_with("date:") || path == "/metrics" && line.starts_with("content-length:")
        };
        let mut head: Vec<_> = head.lines().filter(|line| !varies(line)).map(str::to_owned).collect();
        head[1..].sort();
        (head, body.len())
    };
    for path in ["", "/", "/livez", "/readyz", "/metrics"] {
        let (get, head) = (ask("GET", path), ask("HEAD", path));
        assert!(get.0[0] == "HTTP/1.1 200 OK" && get.1 > 0, "{path}: {get:?}");
        assert_eq!(head, (get.0, 0), "{path}");
    }
}

#[test]
fn drain_reports_whether_it_survives_a_restart() {
    let temporary = "the node is drained, but only until it restarts\n";
    assert_eq!(command(serve(), TOKEN, &["drain"]), (0, temporary.into()));

    let directory = Directory::new();
    let file = directory.file("members");
    let addr = serve_node(async move || (local("inside").rejoin_file(file).start().await.unwrap(), ()));

    // A directory in place of the temporary file makes every write fail, even for root.
    let obstacle = directory.file("members.drain.new");
    std::fs::create_dir(&obstacle).unwrap();
    let (code, printed) = command(addr, TOKEN, &["drain"]);
    assert!(code == 1 && printed.contains("would revert") && printed.contains("members.drain"), "{printed}");

    std::fs::remove_dir(&obstacle).unwrap();
    assert_eq!(command(addr, TOKEN, &["drain"]), (0, "the node is drained\n".into()));
    let saved = std::fs::read_to_string(directory.file("members.drain")).unwrap();
    assert_eq!(saved, "actix-memberlist drain 1\non inside\n");
}

#[test]
fn status_names_a_paused_job_without_failing() {
    let addr = serve_beside(async |node| schedule_metrics(node, "billing").lock().unwrap().is_paused = true);
    let expected = "1 member is alive; inside: \"billing\" is paused until it is resumed\n";
    assert_eq!(command(addr, TOKEN, &["status"]), (0, expected.into()));
}
