# The commands of each stage. .ci/run describes the stages, sources this file, and sets `target`.
# shellcheck shell=bash disable=SC2154

step() { printf '\n== %s (%s s so far)\n' "$*" "$SECONDS" && "$@"; }

some_tests() { step .ci/some-tests "$@"; }

required_programs() {
    case $1 in
    lint) echo actionlint c++ cargo-deny shellcheck ;;
    tutorials | nightly-packages) echo curl ;;
    nightly-semver) echo cargo-semver-checks ;;
    nightly-fuzz) echo c++ ;;
    real-time) echo chromium haproxy kubectl nginx promtool redis-server systemd-analyze ;;
    hosts) echo go ip nft prometheus-alertmanager promtool serf ;;
    postgres) echo initdb openssl pgbouncer ;;
    kubernetes) echo etcd kube-apiserver kubectl openssl ;;
    released) echo etcd initdb kube-apiserver kubectl openssl ;;
    pairs | nightly-pairs) echo promtool ;;
    nightly-load) echo redis-server wrk ;;
    nightly-counts) echo c++ valgrind ;;
    nightly-coverage) echo cargo-llvm-cov llvm-tools "$(required_programs real-time)" ;;
    mutants) echo cargo-mutants ;;
    esac
}

# Every optimized command selects the whole workspace, so that they all use the same features and share one build.
optimized=(--profile optimized --workspace --locked)

# The unit tests of the node run in the stage `test`, and would take minutes to optimize.
all_tests=("${optimized[@]}" --exclude actix-memberlist --tests)

cargo_with_wrapper=(env OUTER_RUSTC_WRAPPER="${RUSTC_WRAPPER-}" RUSTC_WRAPPER="$PWD/.ci/rustc-wrapper" cargo)

slow_tests=(cargo test "${optimized[@]}" --test slow --)

stage_test() { some_tests cargo test --locked; }

# The short tests of processes run this example.
stage_build() { step "${cargo_with_wrapper[@]}" build "${all_tests[@]}" --example web_service; }

stage_clippy() {
    step cargo fmt --all -- --check
    # `--all-targets` would check each library and program a second time, as a benchmark.
    step cargo clippy --workspace --lib --bins --examples --tests --bench '*' --locked -- -D warnings
}

stage_baseline() { step tests/released/run manual; }

stage_virtual() {
    # With spare threads, the long tests start earlier, and the tests that wait for files or the CLI leave no core idle.
    local threads=$((2 * $(getconf _NPROCESSORS_ONLN)))
    some_tests "${cargo_with_wrapper[@]}" test "${all_tests[@]}" -- --test-threads "$threads" --skip real_time:: --skip fault_pairs::each
    # The unit tests that are too slow for the stage `test`.
    some_tests "${cargo_with_wrapper[@]}" test "${all_tests[@]}" tests:: -- --ignored
}

stage_short() {
    [[ $(uname) == Linux ]] || { echo "Skipping the short tests of processes, which require Linux." && return; }
    step cargo build "${optimized[@]}" --example web_service
    some_tests env PROGRAMS_ARE_BUILT=1 cargo test "${optimized[@]}" --test real_time reference_service::short::
}

stage_doctests() { some_tests cargo test "${optimized[@]}" --doc; }

stage_lint() {
    local scripts
    step cargo fmt --manifest-path fuzz/Cargo.toml -- --check
    step actionlint
    scripts=$(git grep -lI '^#!/usr/bin/env bash')
    # shellcheck disable=SC2086 # One argument for each script.
    step shellcheck --severity=warning --external-sources $scripts .ci/stages.sh tests/released/manual.sh
    step .ci/deny
    step .ci/optional-dependencies
    # `--tests` leaves out the test programs that cargo builds only on request.
    step cargo clippy --workspace --test load --test slow --locked -- -D warnings
    # As users build the crates: without the features that tests and examples enable.
    step cargo clippy -p actix-memberlist -p actix-memberlist-raft --no-default-features --locked -- -D warnings
    step cargo clippy --manifest-path fuzz/Cargo.toml --locked --target-dir "$target/fuzz" -- -D warnings
}

stage_prepare() {
    # The tests of their own packages have built the other programs. The benchmarks that no test runs are only linted.
    step cargo build "${optimized[@]}" --examples --bin accounts --bin helper --bin measure --test load --test slow
    step tests/released/run build
}

stage_tutorials() { step tests/repository/packages/run; }

stage_pairs() { some_tests cargo test "${optimized[@]}" --test admin fault_pairs::each; }

stage_simulate() {
    step cargo build "${optimized[@]}" --examples --bin simulate
    some_tests cargo test "${optimized[@]}" --test lab kept_schedules -- --ignored
    step "$target/optimized/simulate" campaign --seeds 0..100
}

stage_real-time() { some_tests "${cargo_with_wrapper[@]}" test "${all_tests[@]}" real_time:: -- --skip ::short:: --test-threads 6; }

# Runs the slow tests that belong to no other stage, so that no new module is left out. They mostly wait, so many run
# concurrently.
stage_hosts() {
    local elsewhere=(accounts:: kubernetes:: mixed_versions:: postgres:: scheduled_jobs::) netns=1
    # Only a developer without root may skip the network namespaces.
    ((EUID != 0)) && [[ ${CI-} =~ ^(0|false)?$ ]] || netns=require
    some_tests env NETNS="${NETNS:-$netns}" INTEROP=1 "${slow_tests[@]}" --test-threads 24 "${elsewhere[@]/#/--skip=}"
}

# The tests start in alphabetical order, so the fifth thread lets the long test of scheduled jobs start early.
stage_postgres() {
    some_tests tests/support/scripts/postgres "${slow_tests[@]}" --include-ignored --test-threads 5 accounts:: scheduled_jobs::
    some_tests tests/support/scripts/postgres "${slow_tests[@]}" --include-ignored --test-threads 5 postgres::
}

# The test that restarts the API server runs alone, and occupies a thread while it waits for its turn.
stage_kubernetes() { some_tests tests/support/scripts/kubernetes "${slow_tests[@]}" --include-ignored --test-threads 6 kubernetes::; }

stage_released() { step tests/released/run clusters; }

# load_tests CARGO_TEST..: runs each module in its own process and one test at a time, because they measure the process.
load_tests() {
    local module
    for module in $(sed -n 's/^mod \(.*\);$/\1/p' tests/real_time/load/main.rs); do
        some_tests "$@" --test load "$module::" -- --test-threads 1
    done
}

stage_load() { load_tests cargo test "${optimized[@]}"; }

stage_sockets() { some_tests cargo test --locked -p memberlist-real-time-tests real_time::sockets::; }

stage_mutants() { step .ci/mutants; }

stage_fresh() {
    # In a copy, so that Cargo.lock stays as it is.
    local copy
    copy=$(mktemp -d)
    tar -c --exclude=./target --exclude=./.git . | tar -x -C "$copy"
    (
        trap 'rm -rf "$copy"' EXIT
        cd "$copy" || exit
        # Otherwise cargo would prefer the versions that the minimum Rust version can build.
        step env CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS=allow cargo update
        step cargo check --workspace --all-targets
        step cargo test
    )
}

stage_nightly-lint() {
    step cargo clippy -p actix-memberlist --features tls --locked -- -D warnings
    step cargo clippy -p actix-memberlist --features metrics-0_25 --locked -- -D warnings
    step cargo clippy -p actix-memberlist-services --features kubernetes --locked -- -D warnings
    step cargo clippy -p actix-memberlist-services --features actix-web --locked -- -D warnings
    step cargo clippy -p actix-memberlist-services --features session,tower-sessions-0_15 --locked -- -D warnings
    step cargo clippy -p memberlist-examples --example axum --features axum --locked -- -D warnings
}

stage_nightly-docs() { step env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked; }

stage_nightly-semver() { step tests/released/run semver; }

stage_nightly-packages() { step tests/repository/packages/run packages; }

stage_nightly-publishing() {
    step tests/repository/packages/run alone
    step tests/repository/packages/run git
}

# A release build has larger clusters, and checks time limits.
release_tests=(cargo test --release --locked -p memberlist-tests -p memberlist-lab --features memberlist-tests/full)

stage_nightly-campaigns() {
    # The ignored test with a hundred nodes covers the skipped test with ten.
    some_tests "${release_tests[@]}" --test virtual_time -- --skip ten_nodes_merge_within_30s
    some_tests "${release_tests[@]}" --test virtual_time partitions:: -- --ignored
    some_tests cargo test "${optimized[@]}" --test full sessions::half_year
    some_tests cargo test "${optimized[@]}" --test full changed_types:: -- --ignored
}

stage_nightly-pairs() { some_tests cargo test "${optimized[@]}" --test admin -- fault_pairs:: incidents::; }

stage_nightly-incidents() {
    some_tests "${cargo_with_wrapper[@]}" test "${all_tests[@]}" reference_service::incidents:: -- --ignored --test-threads 3
}

stage_nightly-simulate() {
    some_tests "${release_tests[@]}" --test lab -- --test-threads 1
    # The tests of the laboratory have built the simulator.
    step "$target/release/simulate" again <lab/kept.jsonl
    step "$target/release/simulate" campaign --seeds 0..2000
    step "$target/release/simulate" campaign --seeds 16..20 --nodes 200
}

stage_nightly-load() {
    load_tests "${release_tests[@]}"
    # This benchmark fails if any request fails.
    step cargo run --release --locked -p memberlist-measure -- --workload web --nodes 3 --seconds 1 --rounds 1
}

stage_nightly-counts() { step cargo run --release --locked -p memberlist-count -- --check lab/count/budgets.toml; }

stage_nightly-coverage() { step .ci/coverage; }

stage_nightly-fuzz() {
    step fuzz/run replay
    step fuzz/run "${FUZZ_SECONDS:-60}"
}
