//! Checks that the reference service, its deployment files and the advice for operators agree.

use std::fs;

use actix_memberlist::internal::is_unknown_variable;
use memberlist_tests::sources::root;

use super::text::manual;

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the text between `start` and the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).expect(start);
    rest.split_once(end).expect(end).0
}

#[test]
fn manual_prescribes_the_agents_signals_only_for_the_agent() {
    let manual: String = manual().iter().map(|page| read(page)).collect();

    let lines: Vec<_> =
        manual.lines().filter(|line| line.contains("SIGHUP") || line.contains("SIGUSR1")).collect();
    assert!(!lines.is_empty());
    for line in lines {
        let has_alternative = line.contains("application") || line.contains("| `memberlist ");
        assert!(line.contains("agent") && has_alternative, "{line}");
    }
}

#[test]
fn presence_recipe_pings_like_the_reference_service() {
    let recipe = read("docs/services/recipes.md");
    let service = read("examples/web_service/presence.rs");
    for (start, end) in [("const PING_INTERVAL", "#[derive"), ("async fn keep_alive", "\n}\n")] {
        assert_eq!(between(&recipe, start, end), between(&service, start, end));
    }
}

#[test]
fn image_has_both_programs_and_the_user_of_the_manifest() {
    let image = read("examples/web_service/Containerfile");
    let manifest = read("examples/web_service/kubernetes.yaml");
    assert_eq!(between(&image, "\nUSER ", ":"), between(&manifest, "runAsUser: ", "\n"));
    assert_eq!(between(&image, "\nENTRYPOINT ", "\n"), r#"["web_service"]"#);

    let copied = between(&image, "\nCOPY --from=build", "\n");
    for (directory, kind, name) in [("examples", "example", "web_service"), ("admin", "bin", "memberlist")] {
        let cargo = read(&format!("{directory}/Cargo.toml"));
        let package = between(&cargo, "name = \"", "\"");
        assert!(cargo.contains(&format!("[[{kind}]]\nname = \"{name}\"")), "{name}");
        assert!(image.contains(&format!("--package {package} --{kind} {name}")), "{name}");
        assert!(copied.contains(&format!("/{name} ")), "{name}");
    }
}

#[test]
fn manifest_spreads_each_release_and_sets_the_manuals_retention() {
    let manifest = read("examples/web_service/kubernetes.yaml");
    assert_eq!(between(&manifest, "matchLabelKeys: ", "\n"), "[pod-template-hash]");

    let retention = between(&manifest, "MEMBERLIST_DEAD_RETENTION, value: ", " }");
    assert!(read("docs/operations/running.md").contains(&format!("`MEMBERLIST_DEAD_RETENTION={retention}`")));
    for word in manifest.split(|c: char| !c.is_ascii_uppercase() && c != '_') {
        assert!(!is_unknown_variable(word, "".as_ref()), "{word}");
    }
}
