//! The usual forms of a command work, or its error shows a form that does.

use actix_memberlist::MapOptions;

use crate::TOKEN;
use crate::real_time::application::{command, serve_beside};

/// Starts a node with these maps, and returns a function that runs a command line against that node.
fn cli(maps: [&'static str; 2]) -> impl Fn(&str) -> (i32, String) {
    let addr = serve_beside(async move |node| {
        let open = async |name| node.shared_map_with::<u8, u8>(name, MapOptions::new()).await.unwrap();
        [open(maps[0]).await, open(maps[1]).await]
    });
    move |line| command(addr, TOKEN, &line.split_whitespace().collect::<Vec<_>>())
}

#[test]
fn list_is_accepted_after_each_listing_unless_it_is_a_name() {
    let ask = cli(["flags", "plans"]);
    for listing in ["maps", "jobs", "actors", "sessions", "rate-limits", "topics", "raft"] {
        assert_eq!(ask(&format!("{listing} list")), ask(listing));
    }
    assert_eq!(ask("members list").0, 0);
    assert_eq!(ask("maps lsit").0, 1);

    let (_, printed) = cli(["flags", "list"])("maps list");
    assert!(printed.contains("list") && !printed.contains("flags"), "{printed}");
}

#[test]
fn usage_error_shows_a_form_that_is_accepted() {
    let ask = cli(["flags", "plans"]);
    for wrong in [
        "maps set k v",
        "maps set flags k v",
        "maps flags set k",
        "maps get flags k",
        "maps delete flags k",
        "maps export flags",
        "maps import flags file",
        "jobs report run",
        "jobs report pause",
        "raft add",
    ] {
        let (code, printed) = ask(wrong);
        assert_eq!(code, 2, "{wrong}: {printed}");

        let shown = printed.split_once("memberlist ").unwrap().1.split(['\n', '`']).next().unwrap();
        let verbs: Vec<_> = shown.split(' ').filter(|word| !word.starts_with(['<', '['])).collect();
        assert!(verbs.len() == 2 && wrong.contains(verbs[1]), "{wrong}: {shown}");

        // The node itself refuses the placeholders, with status 1.
        let (code, printed) = ask(&shown.replace("[OPTIONS]", "").replace("<FILE>", "-"));
        assert_eq!(code, 1, "{shown}: {printed}");
    }
}
