//! Tests of the deployment files. Each file is validated by its target tool, which may be missing only outside
//! CI. The commands, options and metrics that the files mention must exist.

use std::path::{Path, PathBuf};
use std::process::Command;

use memberlist_tests::tools::{has, works};
use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_memberlist");

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(deploy(name)).unwrap()
}

fn cli_output(args: &[&str]) -> String {
    let output = Command::new(PROGRAM).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a tool and returns its output.
fn run(tool: &str, args: &[&str]) -> String {
    let output = Command::new(tool).args(args).output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{tool} {args:?}:\n{out}{err}");
    format!("{out}{err}")
}

/// Writes a temporary file and returns its path.
fn scratch(name: &str, text: &str) -> PathBuf {
    let dir = std::env::temp_dir().join(format!("memberlist-deploy-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join(name), text).unwrap();
    dir.join(name)
}

/// Parses the bracketed list of strings that follows `key`.
fn list(text: &str, key: &str) -> Vec<String> {
    let line = text.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap();
    serde_json::from_str(line.trim()).unwrap()
}

#[test]
fn cli_accepts_the_command_lines_in_the_deployment_files() {
    let unit = read("memberlist.service");
    let unit: Vec<String> = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/memberlist agent "))
        .unwrap()
        .split(' ')
        .map(str::to_owned)
        .collect();
    let image = list(&read("Containerfile"), "ENTRYPOINT");
    assert_eq!(image[..2], ["memberlist", "agent"]);
    let behind_image = |args: Vec<String>| image[2..].iter().cloned().chain(args).collect::<Vec<_>>();
    let pods = behind_image(list(&read("kubernetes.yaml"), "args:"));
    for args in [unit, pods, behind_image(list(&read("compose.yaml"), "command:"))] {
        // The help is printed only if all preceding arguments are valid.
        let args: Vec<_> =
            ["agent"].into_iter().chain(args.iter().map(String::as_str)).chain(["--help"]).collect();
        assert!(cli_output(&args).contains("Usage: memberlist agent"), "{args:?}");
    }
    // Unknown variables would be ignored silently.
    let known = cli_output(&["agent", "--help"]) + "env: MEMBERLIST_KEY, env: MEMBERLIST_TOKEN";
    let files = ["memberlist.service", "kubernetes.yaml", "compose.yaml"].map(read).concat();
    let named = files
        .split(|c: char| !c.is_ascii_uppercase() && c != '_')
        .filter(|word| word.starts_with("MEMBERLIST_"));
    let mut count = 0;
    for name in named {
        assert!(known.contains(&format!("env: {name}")), "{name}");
        count += 1;
    }
    assert!(count >= 5, "{count}");
    // This address is unreachable on IPv6-only hosts.
    for file in ["Containerfile", "kubernetes.yaml", "compose.yaml"] {
        assert!(!read(file).contains("0.0.0.0"), "{file}");
    }
}

#[test]
fn manifests_exclude_their_cluster_port_from_sidecars() {
    for manifest in ["kubernetes.yaml", "../../examples/web_service/kubernetes.yaml"].map(read) {
        let service = manifest.lines().find_map(|line| line.split_once("name: gossip-tcp, port: "));
        let (port, _) = service.unwrap().1.split_once(',').unwrap();
        let (_, pod) = manifest.split_once("\n  template:\n").unwrap();
        let (metadata, _) = pod.split_once("\n    spec:\n").unwrap();
        for annotation in [
            "traffic.sidecar.istio.io/excludeInboundPorts",
            "traffic.sidecar.istio.io/excludeOutboundPorts",
            "config.linkerd.io/skip-inbound-ports",
            "config.linkerd.io/skip-outbound-ports",
        ] {
            assert!(metadata.contains(&format!("{annotation}: \"{port}\"")), "{annotation} in\n{metadata}");
        }
    }
}

#[test]
fn disruption_budgets_let_a_drain_evict_unready_pods() {
    for manifest in ["kubernetes.yaml", "../../examples/web_service/kubernetes.yaml"].map(read) {
        let budget = manifest.split("\n---\n").find(|object| object.contains("kind: PodDisruptionBudget"));
        assert!(budget.unwrap().contains("\n  unhealthyPodEvictionPolicy: AlwaysAllow"), "{manifest}");
    }
}

#[test]
fn options_in_the_manual_exist() {
    let known = cli_output(&["completions", "bash"]);
    let known: Vec<_> = known.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').collect();
    let mut count = 0;
    for page in [
        "README.md",
        "../docs/operations/networks.md",
        "../docs/operations/on-call.md",
        "../docs/operations/running.md",
        "../docs/operations/runbook.md",
        "../docs/operations/security.md",
    ] {
        let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
        // Skip lines that show commands of other programs.
        let others = ["cargo ", "kubectl ", "`agent`"];
        let lines = text.lines().filter(|line| !others.iter().any(|other| line.contains(other)));
        let words = lines.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '-'));
        for option in
            words.filter(|word| word.starts_with("--") && word.len() > 4 && !word.starts_with("---"))
        {
            assert!(known.contains(&option), "{page}: {option}");
            count += 1;
        }
    }
    assert!(count > 30, "{count}");
}

#[test]
fn settings_template_is_valid() {
    let file = scratch("memberlist.toml", &cli_output(&["init"]));
    assert!(cli_output(&["check", file.to_str().unwrap()]).contains("is valid"));
    // The commented-out settings must be valid too.
    let template = read("memberlist.toml");
    let all = template.lines().map(|line| {
        let setting = line
            .strip_prefix("# ")
            .filter(|rest| rest.starts_with('[') || rest.split(' ').nth(1) == Some("="));
        format!("{}\n", setting.unwrap_or(line))
    });
    let all: String = all.filter(|line| !line.contains("_file =")).collect();
    // A self-signed certificate replaces the files that the template names.
    let made = rcgen::generate_simple_self_signed(["shop.internal".to_owned()]).unwrap();
    let certificate = scratch("node.pem", &made.cert.pem());
    scratch("ca.pem", &made.cert.pem());
    scratch("node.key", &made.signing_key.serialize_pem());
    let all = all.replace("/etc/memberlist", certificate.parent().unwrap().to_str().unwrap());
    let file = scratch("all.toml", &all);
    assert!(cli_output(&["check", file.to_str().unwrap()]).contains("is valid"), "{all}");
}

#[test]
fn alert_rules_are_valid_and_fire_as_expected() {
    if !has("promtool") {
        return;
    }
    let rules = scratch("rules.yaml", &cli_output(&["rules"]));
    run("promtool", &["check", "rules", rules.to_str().unwrap()]);
    let test = scratch("rules_test.yaml", include_str!("../rules_test.yaml"));
    run("promtool", &["test", "rules", test.to_str().unwrap()]);
}

#[test]
fn dashboard_queries_existing_metrics() {
    let dashboard: Value = serde_json::from_str(&cli_output(&["dashboard"])).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let asked: Vec<_> = targets.map(|target| target["expr"].as_str().unwrap().replace("$job", "x")).collect();
    assert!(asked.len() > 8);
    let exported: Vec<_> = actix_memberlist::metrics::TABLE.iter().map(|metric| metric.name).collect();
    for expression in asked.iter().map(String::as_str).chain(read("rules.yaml").lines()) {
        let names = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in names.filter(|name| name.starts_with("memberlist_")) {
            let is_from_routes = include_str!("../../src/exporter.rs").contains(&format!("gauge!({name:?}"));
            assert!(is_from_routes || exported.iter().any(|known| name.starts_with(known)), "{name}");
        }
    }
    if has("promtool") {
        let rule = |(n, expression): (usize, &String)| {
            format!("      - {{ record: \"x:{n}\", expr: {} }}\n", Value::from(expression.as_str()))
        };
        let rules: String = asked.iter().enumerate().map(rule).collect();
        let file = scratch("dashboard.yaml", &format!("groups:\n  - name: x\n    rules:\n{rules}"));
        run("promtool", &["check", "rules", file.to_str().unwrap()]);
        // A counter may be exported with or without `_total`. A counter that first appears with an event must
        // be treated as previously 0.
        let suspicions =
            asked.iter().find(|expression| expression.contains("memberlist_accusations")).unwrap();
        let test = include_str!("../dashboard_test.yaml")
            .replace("$suspicions", &Value::from(&**suspicions).to_string());
        let file = scratch("dashboard_test.yaml", &test);
        run("promtool", &["test", "rules", file.to_str().unwrap()]);
    }
}

#[test]
fn kubernetes_knows_each_field_of_the_manifest() {
    /// Returns the path of the first key in `given` that is missing from `read`.
    fn lost(given: &Value, read: &Value, at: &str) -> Option<String> {
        match given {
            Value::Object(fields) => fields.iter().find_map(|(name, value)| {
                let at = format!("{at}/{name}");
                read.get(name).map_or(Some(at.clone()), |read| lost(value, read, &at))
            }),
            Value::Array(items) => {
                items.iter().enumerate().find_map(|(i, item)| lost(item, &read[i], &format!("{at}/{i}")))
            }
            _ => None,
        }
    }
    if !works(Command::new("kubectl").args(["version", "--client"])) {
        return;
    }
    let manifest = read("kubernetes.yaml");
    let file = scratch("pods.yaml", manifest.split("---").last().unwrap());
    let object = |args: &[&str]| -> Value {
        let args = [args, &["--local", "-o", "json", "-f", file.to_str().unwrap()]].concat();
        let output = Command::new("kubectl").args(&args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    };
    // `kubectl label` keeps unknown fields, but `kubectl set image` parses the object and drops them.
    let mut given = object(&["label", "x=y"]);
    let read = object(&["set", "image", "memberlist=other"]);
    given["metadata"].as_object_mut().unwrap().remove("labels");
    assert_eq!(lost(&given, &read, ""), None);
    // The Pod Security Standard `restricted` requires these settings.
    let pod = &read["spec"]["template"]["spec"];
    for (at, wanted) in [
        ("/securityContext/runAsNonRoot", true.into()),
        ("/securityContext/seccompProfile/type", "RuntimeDefault".into()),
        ("/containers/0/securityContext/allowPrivilegeEscalation", false.into()),
        ("/containers/0/securityContext/capabilities/drop", vec!["ALL"].into()),
    ] {
        assert_eq!(pod.pointer(at), Some(&wanted), "{at}");
    }
    given["spec"]["replica"] = 3.into();
    assert_eq!(lost(&given, &read, ""), Some("/spec/replica".to_owned()));
}

#[test]
fn systemd_accepts_the_unit() {
    let unit = read("memberlist.service");
    assert!(
        !unit.contains('%'),
        "systemd 247 silently ignores settings with specifiers that it does not know"
    );
    // Verify a trivial unit first, to find out whether the tool works in this environment.
    let simple = scratch("simple.service", "[Service]\nExecStart=/bin/true\n");
    let verify = ["verify", "--man=no", simple.to_str().unwrap()];
    if works(Command::new("systemd-analyze").args(verify)) {
        // Verify the unit as shipped, and with all optional lines enabled.
        for unit in [unit.clone(), unit.replace("#Load", "Load")] {
            let file = scratch("memberlist.service", &unit.replace("/usr/local/bin/memberlist", PROGRAM));
            let output = run("systemd-analyze", &["verify", "--man=no", file.to_str().unwrap()]);
            // Unknown settings only produce warnings.
            assert!(!output.contains("memberlist.service"), "{output}");
        }
    }
}
