//! Validates every Kubernetes manifest in the repository.

use std::fs;

use super::server::{Namespace, repository, shell};

#[test]
#[ignore = "needs tests/support/scripts/kubernetes"]
fn shipped_manifests_pass_strict_validation_and_the_restricted_pod_standard() {
    let namespace = Namespace::new("manifests");
    namespace.kubectl("label namespace manifests pod-security.kubernetes.io/warn=restricted");
    let validate = |manifest: &str| {
        shell(
            "kubectl apply -n manifests --dry-run=server --validate=strict --warnings-as-errors -f -",
            manifest,
        )
    };
    let files = shell("git grep -l '^apiVersion:' -- '*.yaml' '*.yml'", "").unwrap();
    assert!(files.lines().count() >= 3, "{files}");
    for file in files.lines() {
        let manifest = fs::read_to_string(repository().join(file)).unwrap();
        validate(&manifest).unwrap_or_else(|error| panic!("{file}: {error}"));
        let misspelt = manifest.replace("\nmetadata:\n", "\nmetadata:\n  lables: { a: b }\n");
        let error = validate(&misspelt).unwrap_err();
        assert!(error.contains(r#"unknown field "metadata.lables""#), "{file}: {error}");
    }
    for page in ["docs/services/fencing.md", "docs/operations/networks.md"] {
        let text = fs::read_to_string(repository().join(page)).unwrap();
        let blocks: Vec<_> =
            text.split("```").filter_map(|block| block.strip_prefix("yaml\napiVersion:")).collect();
        assert!(!blocks.is_empty(), "{page}");
        for block in blocks {
            validate(&format!("apiVersion:{block}")).unwrap_or_else(|error| panic!("{page}: {error}"));
        }
    }
}
