//! Runs the tests that the guide shows. Each submodule is a program of the guide, with the test that a reader appends.

mod echo;
#[expect(clippy::disallowed_methods, reason = "an application starts its own tasks")]
mod greeter;

#[test]
fn campaign_runs_the_program_of_the_hash_ring_tutorial() {
    let page = include_str!("../../docs/guide/hash-ring.md");
    let sources = [
        include_str!("../virtual_time/life/words/counter.rs"),
        include_str!("../virtual_time/life/words/lib.rs"),
    ];
    for source in sources {
        assert!(page.contains(&format!("```rust\n{source}```")), "{source}");
    }
}

#[test]
fn programs_and_their_tests_are_those_of_the_guide() {
    let testing = include_str!("../../docs/guide/testing.md");
    let programs = [
        (include_str!("guide/echo.rs"), include_str!("../../docs/guide/start-and-shutdown.md")),
        (include_str!("guide/greeter.rs"), include_str!("../../docs/guide/messages.md")),
    ];
    for (source, page) in programs {
        let (program, test) = source.split_once("\n#[cfg(test)]\n").unwrap();
        assert!(page.contains(&format!("\n{program}```")), "{program}");
        assert!(testing.contains(&format!("#[cfg(test)]\n{test}```")), "{test}");
    }
}
