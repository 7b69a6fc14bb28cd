# Writes each Rust code block of Markdown files and doc comments to a file of its own in `directory`. The name of the
# file has the document and the block's first line, such as `docs_guide_messages_md_12.rs`.
#
# As in rustdoc, the lines that begin with `#` are included, and a block without `main` becomes the body of a function.
# The blocks of items with `#[doc(hidden)]` are left out.

function write_pending(    name) {
    for (name in pending) {
        if (!is_hidden) {
            printf "%s", pending[name] >(directory "/" name ".rs")
            close(directory "/" name ".rs")
        }
    }
    split("", pending)
    is_hidden = 0
}

function end_block(    name) {
    if (language !~ (is_rust ? "^(rust)?,?(no_run|should_panic|test_harness)?$" : "^rust(,no_run|,should_panic|,test_harness)?$")) return

    # Such a test belongs to the program of another page.
    if (code ~ /^#\[cfg\(test\)\]/) return

    name = tolower(FILENAME) "_" first_line
    gsub(/[^a-z0-9]/, "_", name)
    # A closure lets the block end in `Ok::<(), Error>(())`.
    if (code !~ /fn main\(/ && language !~ /test_harness/) code = "fn main() { let _ = || {\n" code "}; }\n"
    pending[name] = code
}

FNR == 1 {
    write_pending()
    is_rust = FILENAME ~ /\.rs$/
}

# A doc comment and its attributes end at the item.
is_rust && !sub(/^ *\/\/[\/!] ?/, "") {
    if (/^ *#\[doc\(hidden\)\]/) is_hidden = 1
    if (!/^ *(#\[|\/\/)/) write_pending()
    next
}

/^ *```/ {
    if (in_block) end_block()
    in_block = !in_block
    language = $0
    sub(/^ *```/, "", language)
    first_line = FNR + 1
    code = ""
    next
}

in_block {
    sub(/^ *#( |$)/, "")
    code = code $0 "\n"
    next
}

END { write_pending() }
