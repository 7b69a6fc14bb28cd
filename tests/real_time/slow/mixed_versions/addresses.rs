//! The addresses of actors, between the release and the current code.

use memberlist_tests::agents::{NEWS, name};
use memberlist_tests::programs::helper;

use super::released;
use super::workers::{CALLER, WORKER, start};

#[test]
#[ignore = "requires the released programs, which tests/released/run builds"]
fn each_version_resolves_the_addresses_of_the_other() {
    let mut agents = start(&helper("worker"), &released("worker"));
    for (owner, caller) in [(WORKER, CALLER), (CALLER, WORKER)] {
        let from = agents.now();
        agents.tell(owner, "expose");
        agents.wait("the address is printed", from, [owner], NEWS, |line| line["event"] == "exposed");
        let (_, line) = agents.said(from, "exposed").remove(0);

        agents.tell(caller, &format!("resolve {}", line["address"].as_str().unwrap()));
        agents.wait("the request has ended", from, [caller], NEWS, |line| line["event"] == "result");
        let (_, result) = agents.said(from, "result").remove(0);
        assert_eq!(result["member"], name(owner), "{result}");
    }
}
