//! What `doctor`, `status` and the alerts report in known situations: one agent on each host of a
//! network that is cut, slowed and mended. These tests run only with `NETNS=1`, as root; see
//! `tests/netns`.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use memberlist_full_tests::programs;
use memberlist_slow_tests::netns::{Network, allowed};
use serde_json::Value;

/// The time limit until a situation is reported, or no longer reported.
const PATIENCE: Duration = Duration::from_secs(150);

/// The time between two requests, since `doctor` asks all members.
const PAUSE: Duration = Duration::from_secs(2);

/// The token of all agents.
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// Hosts `n1` to `n7`, each with an agent. Its socket is a file, which can be used from outside its
/// network.
struct Site {
    agents: Vec<Child>,
    /// Prometheus, on a host of its own.
    prometheus: Option<Child>,
    /// Commands that follow the events.
    followers: Vec<Child>,
    network: Network,
    folder: PathBuf,
}

impl Site {
    fn build(name: &str, hosts: usize) -> Self {
        Self::build_with(name, hosts, hosts)
    }

    fn build_with(name: &str, hosts: usize, places: usize) -> Self {
        let (network, folder) = (
            Network::build(name, places),
            std::env::temp_dir().join(format!("situation-{name}-{}", std::process::id())),
        );
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("token"), TOKEN).unwrap();
        let (agents, followers) = (Vec::new(), Vec::new());
        let mut site = Self { agents, prometheus: None, followers, network, folder };
        site.agents = (1..=hosts).map(|host| site.start(host)).collect();
        let all = format!("--members {hosts} --agree --timeout 60s");
        assert!(site.ask(1, &format!("wait {all}")).1, "they do not meet");
        site
    }

    fn start(&self, host: usize) -> Child {
        let log = File::create(self.folder.join(format!("n{host}.log"))).unwrap();
        let (name, addr, seed, http) =
            (format!("n{host}"), self.network.addr(host), self.network.addr(1), self.http(host));
        let mut agent = self.network.script();
        agent
            .args(["exec", &host.to_string()])
            .arg(programs::binary("memberlist"))
            .args(["agent", "--name", &name]);
        agent.args([
            "--preset",
            "lan",
            "--plaintext",
            "--bind",
            &addr,
            "--join",
            &seed,
            "--http",
            &http,
            "--token-file",
        ]);
        agent.arg(self.folder.join("token")).env("XDG_RUNTIME_DIR", &self.folder);
        agent.stdout(Stdio::null()).stderr(log).spawn().unwrap()
    }

    /// The same with Prometheus on one more host. If it is not installed, the alerts are not
    /// tested.
    fn build_watched(name: &str, hosts: usize) -> Self {
        let mut site = Self::build_with(name, hosts, hosts + 1);
        let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../../admin/deploy/rules.yaml");
        let targets: Vec<_> = (1..=hosts).map(|host| site.http(host)).collect();
        let config = format!(
            "global: {{ scrape_interval: 5s, evaluation_interval: 5s }}\nrule_files: [{rules:?}]\nscrape_configs:\n  - job_name: shop\n    \
             authorization: {{ credentials: {TOKEN} }}\n    static_configs: [{{ targets: {targets:?} }}]\n"
        );
        std::fs::write(site.folder.join("prometheus.yaml"), config).unwrap();
        let mut prometheus = site.network.script();
        prometheus.args(["exec", &(hosts + 1).to_string(), "prometheus", "--log.level=error"]);
        let option = |name: &str, file: &str| format!("--{name}={}", site.folder.join(file).display());
        prometheus
            .args([option("config.file", "prometheus.yaml"), option("storage.tsdb.path", "prometheus")]);
        match prometheus.stdout(Stdio::null()).spawn() {
            Ok(process) if is_there("prometheus") && is_there("promtool") => site.prometheus = Some(process),
            Ok(mut process) => drop((process.kill(), process.wait())),
            Err(_) => {}
        }
        if site.prometheus.is_none() {
            println!("the alerts are left out: there is no Prometheus here");
        }
        site
    }

    fn http(&self, host: usize) -> String {
        self.network.addr(host).replace(":7946", ":8946")
    }

    /// Waits until these alerts fire, and no others.
    fn until_alerts(&mut self, expected: &[&str]) {
        let (begin, mut last) = (Instant::now(), Vec::new());
        while let Some(prometheus) = &mut self.prometheus {
            assert!(prometheus.try_wait().unwrap().is_none(), "Prometheus has ended");
            let mut query = self.network.script();
            query.args([
                "exec",
                &(self.agents.len() + 1).to_string(),
                "promtool",
                "query",
                "instant",
                "http://127.0.0.1:9090",
            ]);
            let output = query.arg("ALERTS{alertstate=\"firing\"}").output().unwrap();
            let label = |line: &str, name: &str| {
                line.split_once(&format!("{name}=\""))
                    .and_then(|(_, rest)| rest.split('"').next())
                    .unwrap_or_default()
                    .to_owned()
            };
            let lines = String::from_utf8(output.stdout).unwrap();
            let lines = lines.lines().filter(|line| line.contains("alertname"));
            let mut firing: Vec<_> = lines
                .map(|line| {
                    format!("{} {}", label(line, "alertname"), label(line, "member")).trim().to_owned()
                })
                .collect();
            firing.sort_unstable();
            if firing != last {
                println!("{:6.1} s  alerts: {firing:?}", begin.elapsed().as_secs_f64());
            }
            if firing == expected && output.status.success() {
                return;
            }
            last = firing;
            assert!(begin.elapsed() < 2 * PATIENCE, "{last:?} fire, and not {expected:?}");
            sleep(PAUSE);
        }
    }

    /// A command to the agent of a host.
    fn program(&self, host: usize, words: &str) -> Command {
        let mut program = Command::new(programs::binary("memberlist"));
        program
            .env("XDG_RUNTIME_DIR", &self.folder)
            .args(["--node", &format!("n{host}")])
            .args(words.split(' '));
        program
    }

    /// The output of a command, and whether it succeeded.
    fn ask(&self, host: usize, words: &str) -> (String, bool) {
        let output = self.program(host, words).output().unwrap();
        let said = [output.stdout, output.stderr].concat();
        (String::from_utf8(said).unwrap().trim().to_owned(), output.status.success())
    }

    /// The findings of `doctor` on a host.
    fn found(&self, host: usize) -> Vec<String> {
        let (answer, _) = self.ask(host, "--json doctor");
        let answer: Value = serde_json::from_str(answer.lines().next().unwrap()).unwrap();
        let text = |finding: &Value, key: &str| finding[key].as_str().unwrap().to_owned();
        let found = answer["findings"].as_array().unwrap().iter();
        found.map(|found| ["about", "at", "text"].map(|key| text(found, key)).join(" ")).collect()
    }

    /// Waits until `doctor` on each of these hosts has exactly one finding, which begins like this.
    /// `#` stands for a number.
    fn until_told(&self, hosts: &[usize], expected: &str) {
        for host in hosts {
            let found = self.until(
                *host,
                |found| matches!(found, [found] if without_numbers(found).starts_with(expected)),
            );
            let (status, is_well) = self.ask(*host, "status");
            // The text after the kind and the place.
            let text = found[0].splitn(3, ' ').last().unwrap();
            assert!(
                !is_well && without_numbers(&status).contains(&without_numbers(text)),
                "{status}\n{text}"
            );
        }
    }

    /// Waits until `doctor` finds nothing on any host.
    fn until_well(&self) {
        for host in 1..=self.agents.len() {
            self.until(host, <[_]>::is_empty);
        }
        assert!(self.ask(1, "status").1);
    }

    /// Waits until the findings of `doctor` on a host are as wanted, and prints each change of
    /// them.
    fn until(&self, host: usize, holds: impl Fn(&[String]) -> bool) -> Vec<String> {
        let (begin, mut last) = (Instant::now(), String::new());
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
            assert!(begin.elapsed() < PATIENCE, "n{host} still finds {found:#?}");
            sleep(PAUSE);
        }
    }

    fn signal(&self, host: usize, signal: &str) {
        let agent = self.agents[host - 1].id().to_string();
        assert!(Command::new("kill").args([signal, &agent]).status().unwrap().success());
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for process in self.agents.iter_mut().chain(&mut self.prometheus).chain(&mut self.followers) {
            let _ = (process.kill(), process.wait());
        }
        let _ = std::fs::remove_dir_all(&self.folder);
    }
}

fn is_there(program: &str) -> bool {
    Command::new(program).arg("--version").output().is_ok()
}

/// A text with `#` for each number that is a word.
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
        site.until_told(
            &[5],
            &format!("reach n1 and n2 cannot reach each other over {over} for # s; the other # report"),
        );
        // Over TCP n1 does not get the report of n2.
        site.until_told(&[1], "reach n1");
        site.network.run("mend");
        site.until_well();
    }
}

#[test]
fn doctor_names_a_lossy_host_and_not_those_that_notice_it() {
    if !allowed() {
        return;
    }
    let site = Site::build("lossy", 7);
    site.network.run("lossy 5 25");
    site.until_told(&[1, 5], "loss n5 loses # % of pings, as reported by # of # peers");
    site.network.run("lossy 5 0");
    site.until_well();
}

#[test]
fn doctor_reports_a_frozen_host_once_and_soon_no_more() {
    if !allowed() {
        return;
    }
    let site = Site::build("frozen", 7);
    site.signal(3, "-STOP");
    sleep(Duration::from_secs(10));
    site.signal(3, "-CONT");
    site.until_told(&[1, 3], "paused n3 process was paused for # s, # s ago");
    site.until_well();
}

#[test]
fn doctor_reports_a_cut_site_once_on_each_side() {
    if !allowed() {
        return;
    }
    let mut site = Site::build_watched("cut", 7);
    site.network.run("cut 1-3 4-7");
    site.until_told(
        &[2],
        "cut n2 possible partition: # members remain, # were lost together # s ago: n4, n5, n6, n7",
    );
    site.until_told(
        &[6],
        "cut n6 possible partition: # members remain, # were lost together # s ago: n1, n2, n3",
    );
    site.until_alerts(&["MemberlistViewsDiffer"]);
    site.network.run("mend");
    site.until_well();
    site.until_alerts(&[]);
}

#[test]
fn doctor_of_an_isolated_host_says_so_and_the_others_report_it_dead() {
    if !allowed() {
        return;
    }
    let mut site = Site::build_watched("alone", 7);
    site.network.run("unplug 7");
    site.until_told(&[7], "alone n7 no peer has responded to this node for # s");
    site.until_told(&[1], "dead n1 n7 at 10.77.0.7:7946, dead for");
    site.until_alerts(&["MemberlistMemberDead n7"]);
    site.network.run("plug 7");
    site.until_well();
    site.until_alerts(&[]);
}

#[test]
fn doctor_reports_that_a_flapping_host_is_back_on_probation() {
    if !allowed() {
        return;
    }
    let mut site = Site::build("flapping", 7);
    let mut follower = site.program(1, "events").stdout(Stdio::piped()).spawn().unwrap();
    let mut events = BufReader::new(follower.stdout.take().unwrap()).lines().map_while(Result::ok);
    site.followers.push(follower);
    let back = "probation n1 n4 is back but flapping, and will count as alive in # s";
    for _ in 0..5 {
        site.network.run("unplug 4");
        site.until(1, |found| found.iter().any(|found| found.starts_with("dead n1 n4")));
        site.network.run("plug 4");
        site.until(1, |found| found.iter().all(|found| !found.starts_with("dead n1 n4")));
        if site.found(1).iter().any(|found| without_numbers(found).starts_with(back)) {
            site.until_told(&[1], back);
            let (members, _) = site.ask(1, "members");
            assert!(members.contains("back but flapping, and will count as alive in"), "{members}");
            assert!(
                events.any(|event| event.contains("n4 is back but flapping, and will count as alive in"))
            );
            return site.until_well();
        }
    }
    panic!("n4 was never on probation: {:?}", site.found(1));
}

/// `MINUTES=60 NETNS=1 cargo test --workspace --test slow situations:: -- --ignored`
#[test]
#[ignore = "it takes as long as one likes"]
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
            "freeze" => site.signal(host.parse().unwrap(), "-STOP"),
            _ => site.network.run(fault),
        }
        sleep(Duration::from_secs(seconds));
        println!("{:6.0} s  {fault} for {seconds} s: {:?}", begin.elapsed().as_secs_f64(), site.found(1));
        match command {
            "freeze" => site.signal(host.parse().unwrap(), "-CONT"),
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
    assert!(agree, "they do not agree");
    sleep(Duration::from_secs(60));
    for host in 1..=7 {
        assert_eq!(site.found(host), [""; 0], "n{host}");
    }
}
