//! A table of what a node may know, with the decision that follows from it.

use super::Basis::*;
use super::Contact::*;
use super::Decision::*;
use super::*;

/// The last moment of the search period.
const ALMOST: Duration = SEARCH_PERIOD.saturating_sub(Duration::from_millis(1));

const READY: PeerStatus = PeerStatus::WasReady;
const NEW: PeerStatus = PeerStatus::Searching;

fn fixed(seeds: &[Contact]) -> Knowledge {
    Knowledge { seed_list: SeedList::Exact, seeds: seeds.to_vec(), ..Knowledge::default() }
}

fn dns(seeds: &[Contact]) -> Knowledge {
    Knowledge { seed_list: SeedList::MayLag, ..fixed(seeds) }
}

fn explicit_join(seeds: &[Contact]) -> Knowledge {
    Knowledge { seed_list: SeedList::None, ..fixed(seeds) }
}

impl Knowledge {
    fn peer(mut self, status: PeerStatus, dial: Dial) -> Self {
        self.peers.push(PeerReport { status, dial });
        self
    }

    fn file(self, members: &[Contact]) -> Self {
        Self { former_members: members.to_vec(), ..self }
    }

    fn untried(self) -> Self {
        Self { has_untried_source: true, ..self }
    }

    fn awaiting(self) -> Self {
        Self { awaits_report: true, ..self }
    }

    fn bootstrapped(self) -> Self {
        Self { is_bootstrapped: true, ..self }
    }

    fn after(&self, time: Duration) -> Self {
        Self { searched_for: time, claimed_for: time, ..self.clone() }
    }
}

struct Case {
    knowledge: Knowledge,
    /// The decision during the search period.
    during: Decision,
    /// The decision after the search period.
    afterwards: Decision,
}

/// A case in which the node makes `decision` immediately.
fn always(knowledge: Knowledge, decision: Decision) -> Case {
    Case { knowledge, during: decision, afterwards: decision }
}

/// A case in which the node makes `decision` only after the search period.
fn later(knowledge: Knowledge, decision: Decision) -> Case {
    Case { knowledge, during: Searching, afterwards: decision }
}

fn cases() -> Vec<Case> {
    let joined = || dns(&[Own, Admits, Admits]);
    vec![
        always(explicit_join(&[]), Found(NoSeeds)),
        always(explicit_join(&[Admits, Refuses]), Found(NoSeeds)),
        always(explicit_join(&[Refuses]), Refused),
        always(explicit_join(&[Own, Gone]), Searching),
        // A majority of the seeds.
        always(fixed(&[Own]), Found(MostSeeds)),
        always(fixed(&[Admits]), Found(MostSeeds)),
        always(fixed(&[Own, Admits, Silent]), Found(MostSeeds)),
        always(fixed(&[Own, Admits, HangsUp]), Found(MostSeeds)),
        always(fixed(&[Own, Admits, Silent, Silent]), Searching),
        later(fixed(&[Own, OneWay, Silent]), Found(MostSeeds)),
        later(dns(&[]), Found(MostSeeds)),
        later(dns(&[Own]), Found(MostSeeds)),
        later(joined(), Found(MostSeeds)),
        // The other seeds are gone.
        later(fixed(&[Own, Gone]), Found(OthersGone)),
        later(dns(&[Own, Admits, Gone, Gone, Gone]), Found(OthersGone)),
        always(fixed(&[Own, Gone, Silent]), Searching),
        always(dns(&[Own, Unresolved]), Searching),
        always(dns(&[Gone]), Searching),
        always(fixed(&[Own, HangsUp]), Searching),
        // A rejoin file.
        always(fixed(&[]).file(&[Admits, Silent]), Found(MostSeeds)),
        later(fixed(&[Gone]).file(&[Gone]), Found(OthersGone)),
        later(fixed(&[Own, Gone]).file(&[Silent]), Found(OthersGone)),
        later(fixed(&[Own]).file(&[Silent]), Found(RejoinFile)),
        later(dns(&[Own]).file(&[Silent, HangsUp]), Found(MostSeeds)),
        always(fixed(&[Own]).file(&[Refuses]), Refused),
        // Refusals.
        always(fixed(&[Own, Admits, Refuses]).peer(NEW, Dial::Succeeded), Refused),
        always(fixed(&[Admits]).peer(PeerStatus::Refused, Dial::Succeeded), Refused),
        always(dns(&[Admits, Refuses, Refuses]).peer(READY, Dial::Succeeded), Found(ReadyPeer)),
        always(fixed(&[Own, Refuses]).bootstrapped(), Found(Bootstrap)),
        // Dials.
        always(joined().peer(READY, Dial::Unknown), Found(ReadyPeer)),
        always(joined().peer(READY, Dial::Failed), Refused),
        always(joined().peer(NEW, Dial::Failed), Refused),
        always(joined().peer(READY, Dial::Failed).peer(READY, Dial::Succeeded), Found(ReadyPeer)),
        always(joined().peer(READY, Dial::Failed).peer(NEW, Dial::Succeeded), Refused),
        always(joined().peer(READY, Dial::Unknown).peer(NEW, Dial::Failed), Refused),
        always(joined().peer(READY, Dial::Failed).bootstrapped(), Found(Bootstrap)),
        later(joined().peer(NEW, Dial::Failed).peer(NEW, Dial::Succeeded), Found(MostSeeds)),
        // Responses that are due.
        always(fixed(&[Own]).untried(), Searching),
        always(fixed(&[]).untried().bootstrapped(), Searching),
        always(fixed(&[Admits]).peer(READY, Dial::Unknown).awaiting(), Searching),
        always(dns(&[]).untried().awaiting().peer(READY, Dial::Succeeded), Found(ReadyPeer)),
    ]
}

#[test]
fn decision_follows_the_table() {
    for Case { knowledge, during, afterwards } in cases() {
        let decisions =
            [Duration::ZERO, ALMOST, SEARCH_PERIOD].map(|time| decide(Searching, &knowledge.after(time)));
        assert_eq!(decisions, [during, during, afterwards], "{knowledge:?}");
    }
}

#[test]
fn node_that_has_found_its_cluster_never_loses_it() {
    for Case { knowledge, .. } in cases() {
        for basis in [Bootstrap, ReadyPeer, MostSeeds, OthersGone, RejoinFile] {
            assert!(decide(Found(basis), &knowledge).is_found(), "{basis:?}: {knowledge:?}");
        }
    }
}

#[test]
fn better_basis_replaces_the_rejoin_file() {
    let knowledge = fixed(&[Own, Gone]).file(&[Gone]);
    assert_eq!(decide(Found(RejoinFile), &knowledge.after(ALMOST)), Found(RejoinFile));
    assert_eq!(decide(Found(RejoinFile), &knowledge.after(SEARCH_PERIOD)), Found(OthersGone));
}

#[test]
fn decision_stays_while_a_report_is_due() {
    for previous in [Searching, Refused] {
        assert_eq!(decide(previous, &fixed(&[Own, Admits]).awaiting()), previous);
    }
}
