//! The files that ship with the program: the tool for which a file is made reads it, if it is
//! installed, and the commands, options and metrics in the files exist.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_memberlist");

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(deploy(name)).unwrap()
}

fn said(args: &[&str]) -> String {
    let output = Command::new(PROGRAM).args(args).output().unwrap();
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Whether a tool is installed.
fn has(tool: &str) -> bool {
    let there =
        Command::new(tool).arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status().is_ok();
    if !there {
        eprintln!("there is no {tool}: its files are not tested");
    }
    there
}

/// Runs a tool, and returns its output.
fn run(tool: &str, args: &[&str]) -> String {
    let output = Command::new(tool).args(args).output().unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{tool} {args:?}:\n{out}{err}");
    format!("{out}{err}")
}

/// A file for one test, with this text.
fn scratch(name: &str, text: &str) -> PathBuf {
    let folder = std::env::temp_dir().join(format!("memberlist-deploy-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::write(folder.join(name), text).unwrap();
    folder.join(name)
}

/// The strings of a list in brackets, as JSON and YAML have it.
fn list(text: &str, key: &str) -> Vec<String> {
    let line = text.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap();
    serde_json::from_str(line.trim()).unwrap()
}

#[test]
fn program_takes_each_command_line_of_the_deployment_files() {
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
        // The help is only printed if all arguments before it are valid.
        let args: Vec<_> =
            ["agent"].into_iter().chain(args.iter().map(String::as_str)).chain(["--help"]).collect();
        assert!(said(&args).contains("Usage: memberlist agent"), "{args:?}");
    }
    // Unknown variables would be ignored silently.
    let known = said(&["agent", "--help"]) + "env: MEMBERLIST_KEY, env: MEMBERLIST_TOKEN";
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
    // On hosts with IPv6 only, nobody can reach this address.
    for file in ["Containerfile", "kubernetes.yaml", "compose.yaml"] {
        assert!(!read(file).contains("0.0.0.0"), "{file}");
    }
}

#[test]
fn options_in_the_manual_exist() {
    let known = said(&["completions", "bash"]);
    let known: Vec<_> = known.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').collect();
    let mut count = 0;
    for page in ["README.md", "../docs/operations.md", "../docs/troubleshooting.md"] {
        let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).unwrap();
        // Lines with commands of other programs are left out.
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
fn template_of_the_settings_is_read_without_complaint() {
    let file = scratch("memberlist.toml", &said(&["init"]));
    assert!(said(&["check", file.to_str().unwrap()]).contains("is fine"));
    // Each line that is commented out has to be valid, too.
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
    assert!(said(&["check", file.to_str().unwrap()]).contains("is fine"), "{all}");
}

#[test]
fn prometheus_takes_the_rules_and_they_fire_when_they_should() {
    if !has("promtool") {
        return;
    }
    let rules = scratch("rules.yaml", &said(&["rules"]));
    run("promtool", &["check", "rules", rules.to_str().unwrap()]);
    let test = scratch("rules_test.yaml", include_str!("rules_test.yaml"));
    run("promtool", &["test", "rules", test.to_str().unwrap()]);
}

#[test]
fn dashboard_panels_ask_for_metrics_that_exist() {
    let dashboard: Value = serde_json::from_str(&said(&["dashboard"])).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let asked: Vec<_> = targets.map(|target| target["expr"].as_str().unwrap().replace("$job", "x")).collect();
    assert!(asked.len() > 8);
    let exported: Vec<_> = actix_memberlist::metrics::TABLE.iter().map(|metric| metric.name).collect();
    for expression in asked.iter().map(String::as_str).chain(read("rules.yaml").lines()) {
        let names = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in names.filter(|name| name.starts_with("memberlist_")) {
            assert!(exported.iter().any(|known| name.starts_with(known)), "{name}");
        }
    }
    if has("promtool") {
        let rule = |(n, expression): (usize, &String)| {
            format!("      - {{ record: \"x:{n}\", expr: {} }}\n", Value::from(expression.as_str()))
        };
        let rules: String = asked.iter().enumerate().map(rule).collect();
        let file = scratch("dashboard.yaml", &format!("groups:\n  - name: x\n    rules:\n{rules}"));
        run("promtool", &["check", "rules", file.to_str().unwrap()]);
        // Counters may have either name, and a counter that appears with its first event was 0
        // before.
        let suspicions =
            asked.iter().find(|expression| expression.contains("memberlist_accusations")).unwrap();
        let test = include_str!("dashboard_test.yaml")
            .replace("$suspicions", &Value::from(&**suspicions).to_string());
        let file = scratch("dashboard_test.yaml", &test);
        run("promtool", &["test", "rules", file.to_str().unwrap()]);
    }
}

#[test]
fn kubernetes_knows_each_field_of_the_manifest() {
    /// The first key of one object that is missing in another one.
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
    if !has("kubectl") {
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
    // kubectl changes labels in any object, but images only in objects whose fields it has parsed.
    let mut given = object(&["label", "x=y"]);
    let read = object(&["set", "image", "memberlist=other"]);
    given["metadata"].as_object_mut().unwrap().remove("labels");
    assert_eq!(lost(&given, &read, ""), None);
    // The Pod Security Standard `restricted` demands these.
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
fn systemd_takes_the_unit() {
    let unit = read("memberlist.service");
    assert!(!unit.contains('%'), "systemd 247 does not know each specifier, and goes on without the setting");
    // A simple valid unit shows whether the tool can work here at all.
    let simple = scratch("simple.service", "[Service]\nExecStart=/bin/true\n");
    let verify = ["verify", "--man=no", simple.to_str().unwrap()];
    if has("systemd-analyze") && !Command::new("systemd-analyze").args(verify).status().unwrap().success() {
        eprintln!("systemd-analyze cannot verify anything here: the unit is not tested");
    } else if has("systemd-analyze") {
        // The unit as it is, and with all its optional lines.
        for unit in [unit.clone(), unit.replace("#Load", "Load")] {
            let file = scratch("memberlist.service", &unit.replace("/usr/local/bin/memberlist", PROGRAM));
            let said = run("systemd-analyze", &["verify", "--man=no", file.to_str().unwrap()]);
            // The tool only warns of settings that it does not know.
            assert!(!said.contains("memberlist.service"), "{said}");
        }
    }
}
