# The part `manual` of `run`, which sources this file. It adds the programs of the baseline to a linked workspace, in
# which they depend on the current crates.
# shellcheck shell=bash disable=SC2154

# For each program that is a target of its own, the options with which cargo selects it.
declare -A targets=()

# Each code block becomes a file, which is an example, and can also be a module of the example `all_blocks`.
add_code_blocks() {
    local documents file name
    mkdir -p new/manual/examples
    cp "$here/tests/released/manual.toml" new/manual/Cargo.toml
    mapfile -t documents < <(cd baseline && {
        find docs -name '*.md' && find . -name README.md ! -path './tests/*' -printf '%P\n'
        find src {actors,admin,derive,raft,services}/src -name '*.rs'
    } | sort -u | grep -vxFf tutorials)
    (cd baseline && awk -v directory=../new/manual/examples -f "$here/tests/released/code-blocks.awk" "${documents[@]}")
    # These files join the tests of the guide to their programs.
    for file in baseline/tests/repository/guide/*.rs; do cp "$file" "new/manual/examples/guide_${file##*/}"; done

    for file in new/manual/examples/*.rs; do
        name=$(basename "$file" .rs)
        # Two blocks may derive the same KIND, which is an error within one crate.
        if grep -q 'derive(.*PeerMessage' "$file"; then targets[$name]="--example $name"; else blocks+=("$name"); fi
    done
}

# Creates the files of each tutorial, without the commands that build or run them.
add_tutorials() {
    local page crate
    while read -r page; do
        crate=$(sed -n 's/^cargo new //p' "baseline/$page")
        sed -E -e '/(^| )cargo (run|test)$|^curl /d' -e '/^```text$/,/^```$/d' "baseline/$page" >"baseline/$crate.md"
        (cd new && "$here/tests/repository/packages/tutorial" "../baseline/$crate.md" workspace 2>"../$crate.log") ||
            fail "$(cat "$crate.log")"

        # The tutorials have the same name for their tests, and a second package with their own name.
        mv "new/$crate/tests/cluster.rs" "new/$crate/tests/$crate.rs"
        sed -i "s|^exclude = \[|&\"new/$crate/previous\", |" Cargo.toml
        targets[tutorial_$crate]="--bin $crate --test $crate"
    done <baseline/tutorials
}

# The package and its examples get names that are unique in the workspace.
add_examples() {
    local example
    mv baseline/examples new
    sed -i -e 's|{ path = "\.\.|{ path = "../..|' -e '/^name = "common"/!s/^name = "/&example_/' new/examples/Cargo.toml
    for example in $(sed -n '/^\[\[example/{n;s/^name = "\(.*\)"$/\1/p}' new/examples/Cargo.toml); do
        targets[$example]="--example $example"
    done
}

# features_in DIRECTORY: prints lines such as `services/postgres`. The feature `testing` of Raft is not promised.
features_in() {
    local crate
    for crate in actors admin raft services; do
        sed -n "/^\[features\]/,/^\[/s|^\([a-z0-9_-]*\) = \[.*|$crate/\1|p" "$1/$crate/Cargo.toml"
    done | grep -vx raft/testing
}

# check OPTION..: with the whole workspace, the dependencies are those that the stage `clippy` has checked. The profile
# `test` includes the tests of each program.
check() {
    CARGO_TARGET_DIR=$target cargo check --quiet --profile test --workspace --features example_memberlist-examples/web-tests \
        --keep-going "$@"
}

# Fails unless a listed program exists in the baseline, and no longer compiles.
check_break() {
    if [[ $1 == */* ]]; then
        features_in baseline | grep -xF "$1" >/dev/null || fail "breaks.md lists $1, which is no feature of the baseline."
        ! features_in . | grep -xF "$1" >/dev/null || fail "The feature $1 exists, so remove it from breaks.md."
        return
    fi
    [[ -v targets[$1] || -e new/manual/examples/$1.rs ]] || fail "breaks.md lists $1, which is no program of the baseline."
    # shellcheck disable=SC2086 # One argument for each word.
    ! check ${targets[$1]:---example $1} 2>/dev/null || fail "The program $1 compiles, so remove it from breaks.md."
}

manual() {
    local blocks=() breaks program missing options=(--example all_blocks)
    local advice='Restore what is missing. If users gain from the break, list it in tests/released/breaks.md.'
    # Only a line with a link to an upgrade step counts.
    breaks=$(sed -n 's|^- `\([^`]*\)`.*](\.\./\.\./docs/operations/upgrading\.md#[^)]*).*|\1|p' tests/released/breaks.md)

    link_workspace "$work/manual"
    extract "$work/manual/baseline"
    cd "$work/manual" || exit
    sed -i 's|^members = \[|&"new/*",|' Cargo.toml
    printf '\n[patch.crates-io]\nactix-memberlist.path = "actors"\nactix-memberlist-services.path = "services"\n' >>Cargo.toml
    (cd baseline && grep -rlF 'Replace `Cargo.toml`:' docs >tutorials)
    add_code_blocks
    add_examples
    add_tutorials

    for program in "${blocks[@]}"; do
        grep -qxF "$program" <<<"$breaks" || echo "mod $program;"
    done >new/manual/examples/all_blocks.rs
    for program in "${!targets[@]}"; do
        # shellcheck disable=SC2206 # One argument for each word.
        grep -qxF "$program" <<<"$breaks" || options+=(${targets[$program]})
    done
    check "${options[@]}" || fail "Programs of the baseline no longer compile. $advice"

    missing=$(features_in baseline | grep -vxFf <(features_in . && echo "$breaks")) || true
    [[ -z $missing ]] || fail "These features of the baseline no longer exist: ${missing//$'\n'/, }. $advice"

    for program in $breaks; do check_break "$program"; done
    echo "The baseline's $((${#blocks[@]} + ${#targets[@]})) code blocks and programs compile. Listed breaks: $(wc -w <<<"$breaks")."
}
