//! Checks what `doctor`, `status` and the Prometheus alerts report during known faults. Each host runs one
//! agent, on a network that the tests partition, degrade and heal. These tests run only with `NETNS=1`, as
//! root; see `tests/support/scripts/netns`.

use std::fs::File;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use memberlist_slow_tests::netns::{Network, allowed};
use memberlist_tests::directory::Directory;
use memberlist_tests::process::{Process, Signal};
use memberlist_tests::programs;
use memberlist_tests::tools;
use serde_json::Value;

/// Timeout for a finding to appear or disappear.
const TIMEOUT: Duration = Duration::from_secs(150);

/// The interval between polls. The interval is long because `doctor` queries all members.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The admin token of all agents.
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Returns the sorted alerts in the output of `promtool query`, each as its name and its member, if it has one.
fn parse_alerts(output: &str) -> Vec<String> {
    let mut alerts = Vec::new();
    for line in output.lines().filter(|line| line.contains("alertname")) {
        let alert = format!("{} {}", label_value(line, "alertname"), label_value(line, "member"));
        alerts.push(alert.trim().to_owned());
    }
    alerts.sort_unstable();
    alerts
}

/// Returns the value of a series' label, or an empty string if the series lacks the label.
fn label_value<'a>(series: &'a str, name: &str) -> &'a str {
    let Some((_, rest)) = series.split_once(&format!("{name}=\"")) else { return "" };
    rest.split('"').next().unwrap_or_default()
}

/// Hosts `n1` to `n7`, each running an agent. The agents' Unix sockets are reachable from outside the network
/// namespaces.
struct Site {
    agents: Vec<Process>,
    /// The Prometheus process, which runs on a separate host.
    prometheus: Option<Process>,
    /// Running `memberlist events` commands.
    followers: Vec<Process>,
    network: Network,
    // The processes are dropped before their files.
    dir: Directory,
}

impl Site {
    fn build(name: &str, hosts: usize) -> Self {
        Self::build_with(name, hosts, hosts)
    }

    fn build_with(name: &str, hosts: usize, places: usize) -> Self {
        let network = Network::build(name, places);
        let dir = Directory::new();
        dir.write("token", TOKEN);

        let mut site = Self { agents: Vec::new(), prometheus: None, followers: Vec::new(), network, dir };
        site.agents = (1..=hosts).map(|host| site.start(host)).collect();

        // `wait` fails immediately if the agent has not opened its socket yet.
        let begin = Instant::now();
        let socket = site.dir.file("memberlist/n1.sock");
        while !socket.exists() {
            assert!(begin.elapsed() < TIMEOUT, "the first agent did not start");
            sleep(POLL_INTERVAL);
        }
        let (answer, has_formed) = site.ask(1, &format!("wait --members {hosts} --agree --timeout 60s"));
        assert!(has_formed, "the agents did not form a cluster: {answer}");
        site
    }

    fn start(&self, host: usize) -> Process {
        let log = File::create(self.dir.file(&format!("n{host}.log"))).unwrap();
        let name = format!("n{host}");
        let addr = self.network.addr(host);
        let seed = self.network.addr(1);
        let http = self.http(host);

        let mut agent = self.network.exec(host, programs::binary("memberlist"));
        agent.args(["agent", "--name", &name, "--preset", "lan", "--plaintext"]);
        agent.args(["--bind", &addr, "--join", &seed, "--http", &http]);
        agent.arg("--token-file").arg(self.dir.file("token"));
        agent.env("XDG_RUNTIME_DIR", self.dir.path());
        Process::spawn(agent.stdout(Stdio::null()).stderr(log))
    }

    /// Builds a site with Prometheus on an additional host. If Prometheus is not installed, the alerts are
    /// not tested.
    fn build_with_prometheus(name: &str, hosts: usize) -> Self {
        let mut site = Self::build_with(name, hosts, hosts + 1);
        let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../admin/deploy/rules.yaml");
        let targets: Vec<_> = (1..=hosts).map(|host| site.http(host)).collect();
        let config = format!(
            "global: {{ scrape_interval: 5s, evaluation_interval: 5s }}\nrule_files: [{rules:?}]\nscrape_configs:\n  - job_name: shop\n    \
             authorization: {{ credentials: {TOKEN} }}\n    static_configs: [{{ targets: {targets:?} }}]\n"
        );
        site.dir.write("prometheus.yaml", config);

        let mut prometheus = site.network.exec(hosts + 1, "prometheus");
        prometheus.arg("--log.level=error");
        let option = |name: &str, file: &str| format!("--{name}={}", site.dir.file(file).display());
        prometheus
            .args([option("config.file", "prometheus.yaml"), option("storage.tsdb.path", "prometheus")]);
        if tools::has("prometheus") && tools::has("promtool") {
            site.prometheus = Some(Process::spawn(prometheus.stdout(Stdio::null())));
        }
        site
    }

    fn http(&self, host: usize) -> String {
        self.network.addr(host).replace(":7946", ":8946")
    }

    /// Waits until exactly the expected alerts are firing.
    fn until_alerts(&mut self, expected: &[&str]) {
        let begin = Instant::now();
        let mut last = Vec::new();
        while let Some(prometheus) = &mut self.prometheus {
            assert!(prometheus.try_wait().unwrap().is_none(), "Prometheus exited unexpectedly");

            let mut query = self.network.exec(self.agents.len() + 1, "promtool");
            query.args(["query", "instant", "http://127.0.0.1:9090"]);
            let output = query.arg("ALERTS{alertstate=\"firing\"}").output().unwrap();
            let firing = parse_alerts(&String::from_utf8(output.stdout).unwrap());

            if firing != last {
                println!("{:6.1} s  alerts: {firing:?}", begin.elapsed().as_secs_f64());
            }
            if firing == expected && output.status.success() {
                return;
            }
            last = firing;
            assert!(begin.elapsed() < 2 * TIMEOUT, "expected the alerts {expected:?}, got {last:?}");
            sleep(POLL_INTERVAL);
        }
    }

    /// Returns a CLI command that targets a host's agent.
    fn program(&self, host: usize, words: &str) -> Command {
        let mut program = Command::new(programs::binary("memberlist"));
        program
            .env("XDG_RUNTIME_DIR", self.dir.path())
            .args(["--node", &format!("n{host}")])
            .args(words.split(' '));
        program
    }

    /// Runs a CLI command, and returns its output and whether it succeeded.
    fn ask(&self, host: usize, words: &str) -> (String, bool) {
        let output = self.program(host, words).output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (String::from_utf8(printed).unwrap().trim().to_owned(), output.status.success())
    }

    /// Returns the findings of `doctor` on a host.
    fn found(&self, host: usize) -> Vec<String> {
        let (answer, _) = self.ask(host, "--json doctor");
        let answer: Value = serde_json::from_str(answer.lines().next().unwrap()).unwrap();
        let text = |finding: &Value, key: &str| finding[key].as_str().unwrap().to_owned();
        let found = answer["findings"].as_array().unwrap().iter();
        found.map(|found| ["about", "summary"].map(|key| text(found, key)).join(" ")).collect()
    }

    /// Waits until `doctor` on each host reports exactly one finding, which starts with `expected`. `#`
    /// matches a number.
    fn wait_for_finding(&self, hosts: &[usize], expected: &str) {
        for host in hosts {
            let found = self.until(
                *host,
                |found| matches!(found, [found] if without_numbers(found).starts_with(expected)),
            );
            let (status, is_healthy) = self.ask(*host, "status");
            // Skip the finding's kind.
            let text = found[0].split_once(' ').unwrap().1;
            assert!(
                !is_healthy && without_numbers(&status).contains(&without_numbers(text)),
                "{status}\n{text}"
            );
        }
    }

    /// Waits until `doctor` finds nothing on any host.
    fn wait_until_healthy(&self) {
        for host in 1..=self.agents.len() {
            self.until(host, <[_]>::is_empty);
        }
        assert!(self.ask(1, "status").1);
    }

    /// Waits until the findings of `doctor` on a host satisfy `holds`. Prints the findings whenever they
    /// change.
    fn until(&self, host: usize, holds: impl Fn(&[String]) -> bool) -> Vec<String> {
        let begin = Instant::now();
        let mut last = String::new();
        loop {
            let found = self.found(host);
            let now = without_numbers(&found.join("; "));
            if now != last {
                println!("{:6.1} s  n{host}: {found:?}", begin.elapsed().as_secs_f64());
                last = now;
            }
            if holds(&found) {
                return found;
            }
            assert!(begin.elapsed() < TIMEOUT, "n{host} still finds {found:#?}");
            sleep(POLL_INTERVAL);
        }
    }

    fn signal(&self, host: usize, signal: Signal) {
        self.agents[host - 1].signal(signal);
    }
}

/// Replaces each word that is a number with `#`.
fn without_numbers(text: &str) -> String {
    let word = |word: &str| if word.parse::<f64>().is_ok() { "#".to_owned() } else { word.to_owned() };
    text.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn doctor_names_both_ends_of_a_blocked_path() {
    if !allowed() {
        return;
    }
    let site = Site::build("path", 7);
    for (protocol, over) in [("--tcp", "TCP"), ("--udp", "UDP")] {
        site.network.run(&format!("cut 1 2 {protocol}"));
        site.wait_for_finding(
            &[5],
            &format!("reach n1 and n2 cannot reach each other over {over}; the other # report"),
        );
        // While TCP is blocked, n1 cannot fetch n2's report.
        site.wait_for_finding(&[1], "reach n1");
        site.network.run("mend");
        site.wait_until_healthy();
    }
}

#[test]
fn doctor_blames_a_lossy_host_and_not_its_peers() {
    if !allowed() {
        return;
    }
    let site = Site::build("lossy", 7);
    site.network.run("lossy 5 25");
    site.wait_for_finding(&[1, 5], "loss n5 loses # % of pings, as reported by # of # peers");
    site.network.run("lossy 5 0");
    site.wait_until_healthy();
}

#[test]
fn doctor_reports_a_paused_host_once_and_then_clears_the_finding() {
    if !allowed() {
        return;
    }
    let site = Site::build("frozen", 7);
    site.signal(3, Signal::SIGSTOP);
    sleep(Duration::from_secs(10));
    site.signal(3, Signal::SIGCONT);
    site.wait_for_finding(&[1, 3], "paused n3 was paused for # s");
    site.wait_until_healthy();
}

#[test]
fn doctor_reports_a_partition_once_on_each_side() {
    if !allowed() {
        return;
    }
    let mut site = Site::build_with_prometheus("cut", 7);
    site.network.run("cut 1-3 4-7");
    site.wait_for_finding(&[2], "cut n4, n5, n6, n7 were lost together");
    site.wait_for_finding(&[6], "cut n1, n2, n3 were lost together");
    site.until_alerts(&["MemberlistViewsDiffer"]);
    site.network.run("mend");
    site.wait_until_healthy();
    site.until_alerts(&[]);
}

#[test]
fn doctor_reports_isolation_on_the_host_and_death_on_its_peers() {
    if !allowed() {
        return;
    }
    let mut site = Site::build_with_prometheus("alone", 7);
    site.network.run("unplug 7");
    site.wait_for_finding(&[7], "alone n7 is isolated");
    site.wait_for_finding(&[1], "dead n7 is dead (10.77.0.7:7946)");
    site.until_alerts(&["MemberlistMemberDead n7"]);
    site.network.run("plug 7");
    site.wait_until_healthy();
    site.until_alerts(&[]);
}

#[test]
fn doctor_reports_that_a_flapping_host_is_back_on_probation() {
    if !allowed() {
        return;
    }
    let mut site = Site::build("flapping", 7);
    let mut follower = Process::spawn(site.program(1, "events").stdout(Stdio::piped()));
    let mut events = follower.lines();
    site.followers.push(follower);
    let back = "probation n4 is back but flapping, and will count as alive in # s";
    for _ in 0..5 {
        site.network.run("unplug 4");
        site.until(1, |found| found.iter().any(|found| found.starts_with("dead n4")));
        site.network.run("plug 4");
        site.until(1, |found| found.iter().all(|found| !found.starts_with("dead n4")));
        if site.found(1).iter().any(|found| without_numbers(found).starts_with(back)) {
            site.wait_for_finding(&[1], back);
            let (members, _) = site.ask(1, "members");
            assert!(members.contains("back but flapping, and will count as alive in"), "{members}");
            assert!(
                events.any(|event| event.contains("n4 is back but flapping, and will count as alive in"))
            );
            return site.wait_until_healthy();
        }
    }
    panic!("n4 was never on probation: {:?}", site.found(1));
}

/// `MINUTES=60 NETNS=1 cargo test --profile optimized --workspace --test slow situations:: -- --ignored`
#[test]
#[ignore = "long-running; set MINUTES to choose the duration"]
fn doctor_finds_nothing_a_minute_after_an_hour_of_faults() {
    if !allowed() {
        return;
    }
    let minutes = std::env::var("MINUTES").map_or(5, |minutes| minutes.parse().unwrap());
    let (begin, site) = (Instant::now(), Site::build("hour", 7));
    let faults = [
        "cut 1-3 4-7",
        "unplug 2",
        "cut 3 1-7 --udp",
        "lossy 6 30",
        "cut 4 5 --tcp",
        "freeze 5",
        "cut 7 1-6 --one-way",
        "cut 2-3 5-6",
    ];
    for (fault, seconds) in faults.into_iter().cycle().zip([15, 40, 7].into_iter().cycle()) {
        let (command, host) = fault.split_once(' ').unwrap();
        match command {
            "freeze" => site.signal(host.parse().unwrap(), Signal::SIGSTOP),
            _ => site.network.run(fault),
        }
        sleep(Duration::from_secs(seconds));
        println!("{:6.0} s  {fault} for {seconds} s: {:?}", begin.elapsed().as_secs_f64(), site.found(1));
        match command {
            "freeze" => site.signal(host.parse().unwrap(), Signal::SIGCONT),
            "unplug" => site.network.run("plug 2"),
            "lossy" => site.network.run("lossy 6 0"),
            _ => site.network.run("mend"),
        }
        if begin.elapsed() > Duration::from_secs(60 * minutes) {
            break;
        }
        sleep(Duration::from_secs(seconds));
    }
    let (_, agree) = site.ask(1, "wait --members 7 --agree --timeout 150s");
    assert!(agree, "the views did not converge");
    sleep(Duration::from_secs(60));
    for host in 1..=7 {
        assert_eq!(site.found(host), [""; 0], "n{host}");
    }
}
