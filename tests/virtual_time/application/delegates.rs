//! Admission and state-sharing callbacks. A late, wrong or missing reply affects only the joining node or the
//! shared state that the callback concerns.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use actix::{Actor, ActorContext, Context, Handler, ResponseFuture};
use actix_memberlist::delegate_hooks::Admit;
use actix_memberlist::discover::{JoinError, Refusal};
use actix_memberlist::{Cluster, Config, Export, MemberState, Merge, SharedState, Until};
use bytes::Bytes;
use futures_util::future::join_all;
use memberlist_tests::log::Log;
use memberlist_tests::{World, ms, paused, secs};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = secs(10);

/// How an application actor responds to a callback.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Behaviour {
    Prompt,
    Late,
    Never,
    Refusing,
    Panicking,
    Dead,
}

impl Behaviour {
    /// The behaviours that produce no timely reply.
    const BAD: [Self; 4] = [Self::Late, Self::Never, Self::Panicking, Self::Dead];

    /// Replies with `good`, immediately, late or never, depending on the behaviour.
    fn answer<T: 'static>(self, good: T) -> ResponseFuture<T> {
        assert_ne!(self, Self::Panicking, "injected panic in an application actor");
        Box::pin(async move {
            match self {
                Self::Late => sleep(secs(3)).await,
                Self::Never => std::future::pending().await,
                _ => {}
            }
            good
        })
    }

    /// Stops the actor at startup if the behaviour is `Dead`.
    fn start<A: Actor<Context = Context<A>>>(self, ctx: &mut Context<A>) {
        if self == Self::Dead {
            ctx.stop();
        }
    }

    /// Returns whether the node counts a callback to such an actor as late rather than failed.
    fn is_late(self) -> bool {
        matches!(self, Self::Late | Self::Never)
    }
}

/// A shared state: a grow-only set of words.
pub(super) struct Words<const KEY: u8> {
    seen: Shared,
    behaviour: Behaviour,
}

type Red = Words<1>;
type Blue = Words<2>;

impl<const KEY: u8> Actor for Words<KEY> {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        self.behaviour.start(ctx);
    }
}

impl<const KEY: u8> Handler<Export> for Words<KEY> {
    type Result = ResponseFuture<Bytes>;
    fn handle(&mut self, _: Export, _: &mut Context<Self>) -> Self::Result {
        let words: Vec<_> = self.seen.words.borrow().iter().cloned().collect();
        self.behaviour.answer(Bytes::from(words.join(" ")))
    }
}

impl<const KEY: u8> Handler<Merge> for Words<KEY> {
    type Result = ();
    fn handle(&mut self, m: Merge, _: &mut Context<Self>) {
        let text = String::from_utf8(m.state.to_vec()).expect("words");
        self.seen.words.borrow_mut().extend(text.split(' ').map(str::to_owned));
        self.seen.merges.borrow_mut().push(m);
    }
}

impl SharedState for Red {
    const KEY: &'static str = "red/1";
}

impl SharedState for Blue {
    const KEY: &'static str = "blue/1";
}

/// An actor's words, and the states that it has merged.
#[derive(Clone, Default)]
pub(super) struct Shared {
    pub(super) words: Rc<RefCell<BTreeSet<String>>>,
    merges: Rc<RefCell<Vec<Merge>>>,
}

/// Shares a set that contains `word`, or an empty set if `word` is empty.
pub(super) fn share<const KEY: u8>(node: &Cluster, word: &str, behaviour: Behaviour) -> Shared
where
    Words<KEY>: SharedState,
{
    let seen = Shared::default();
    seen.words.borrow_mut().extend(Some(word.to_owned()).filter(|word| !word.is_empty()));
    node.share(Words { seen: seen.clone(), behaviour }.start()).expect("the node has stopped").detach();
    seen
}

fn frequent_push_pull() -> Config {
    Config { push_pull_interval: secs(2), ..Config::lan() }
}

#[test]
fn shared_states_converge_and_are_transferred_on_join() {
    paused(async {
        let mut world = World::new(1, frequent_push_pull());
        world.start(4).await;
        let red = [0, 1, 2, 3].map(|i| share::<1>(&world.nodes[i], &format!("r{i}"), Behaviour::Prompt));
        let blue = [1, 2].map(|i| share::<2>(&world.nodes[i], &format!("b{i}"), Behaviour::Prompt));
        world.join([1, 2]).await;
        let all = |of: &[Shared], n: usize| of.iter().all(|shared| shared.words.borrow().len() == n);
        world
            .wait_until(TIMEOUT * 6, |_| all(&red[..3], 3) && all(&blue, 2))
            .await
            .expect("the states should converge");
        assert!(
            world.nodes[0].metrics().dropped["unshared"] > 0,
            "node 0 should drop the blue state, which it does not share"
        );

        world.join([3]).await;
        world
            .wait_until(TIMEOUT, |_| red[3].words.borrow().len() == 4)
            .await
            .expect("the join should transfer the state");
        let first = red[3].merges.borrow()[0].clone();
        assert_eq!((first.joining, first.from), (true, world.id(0)));
        let seed_has_merged =
            |_: &World| red[0].merges.borrow().iter().any(|m| m.joining && m.from.name() == "n003");
        world
            .wait_until(TIMEOUT, seed_has_merged)
            .await
            .expect("the seed should receive the joining node's state");
        assert!(red.iter().flat_map(|shared| shared.merges.borrow().clone()).any(|m| !m.joining));
    });
}

#[test]
fn shared_state_that_is_empty_is_not_sent() {
    paused(async {
        let mut world = World::new(2, frequent_push_pull());
        world.start(2).await;
        let full = share::<1>(&world.nodes[0], "word", Behaviour::Prompt);
        let empty = share::<1>(&world.nodes[1], "", Behaviour::Prompt);
        world.join([1]).await;
        world
            .wait_until(TIMEOUT, |_| empty.words.borrow().len() == 1)
            .await
            .expect("the non-empty state should arrive");
        assert_eq!(full.merges.borrow().len(), 0, "an empty state should not be sent");
    });
}

#[test]
fn oversized_shared_state_is_skipped_without_blocking_other_states() {
    paused(async {
        let mut world = World::new(3, Config { max_shared_state: 100, ..frequent_push_pull() });
        world.start(2).await;
        share::<1>(&world.nodes[0], &"x".repeat(200), Behaviour::Prompt);
        share::<2>(&world.nodes[0], "small", Behaviour::Prompt);
        let red = share::<1>(&world.nodes[1], "", Behaviour::Prompt);
        let blue = share::<2>(&world.nodes[1], "", Behaviour::Prompt);
        world.join([1]).await;
        world
            .wait_until(TIMEOUT, |_| blue.words.borrow().len() == 1)
            .await
            .expect("the small state should arrive");
        assert!(red.words.borrow().is_empty());
        assert!(world.nodes[0].metrics().dropped["unshared"] >= 1);
    });
}

#[test]
fn unanswered_export_delays_only_its_own_push_pull() {
    for behaviour in Behaviour::BAD {
        Log::of(|log| async move {
            let mut world = World::new(4, frequent_push_pull());
            world.start(3).await;
            share::<1>(&world.nodes[0], "bad", behaviour);
            share::<2>(&world.nodes[0], "good", Behaviour::Prompt);
            let red = share::<1>(&world.nodes[1], "", Behaviour::Prompt);
            let blue = share::<2>(&world.nodes[1], "", Behaviour::Prompt);
            let start = Instant::now();
            world.join([1]).await;
            assert!(start.elapsed() < ms(1500), "{behaviour:?}: {:?}", start.elapsed());
            world
                .wait_until(TIMEOUT, |_| !blue.words.borrow().is_empty())
                .await
                .expect("the other key's state should arrive");
            assert!(red.words.borrow().is_empty(), "{behaviour:?}");
            let dropped = world.nodes[0].metrics().dropped;
            let counted = if behaviour.is_late() { "question_late" } else { "question_failed" };
            assert!(dropped[counted] > 0, "{behaviour:?}: {dropped:?}");
            assert_eq!(log.with("Export of \"red/1\"").len(), 1, "{behaviour:?}: {:?}", log.lines());
            // The node keeps working: another node joins through it, and no member is suspected.
            world.join([2]).await;
            sleep(TIMEOUT).await;
            for node in &world.nodes {
                assert_eq!((node.view().alive_count(), node.metrics().messages_received["suspect"]), (3, 0));
            }
        });
    }
}

/// An admission actor that records its callbacks.
struct Gate {
    asked: Rc<RefCell<Vec<String>>>,
    members: Behaviour,
    merges: Behaviour,
}

impl Actor for Gate {
    type Context = Context<Self>;
    fn started(&mut self, ctx: &mut Context<Self>) {
        self.members.start(ctx);
    }
}

impl Handler<Admit> for Gate {
    type Result = ResponseFuture<Result<(), String>>;
    fn handle(&mut self, m: Admit, _: &mut Context<Self>) -> Self::Result {
        let behaviour = match &m {
            Admit::Member(member) => {
                self.asked.borrow_mut().push(member.name().to_owned());
                self.members
            }
            Admit::Merge { from, members } => {
                self.asked.borrow_mut().push(format!("merge {from} of {}", members[0].name()));
                self.merges
            }
            _ => unreachable!("unexpected `Admit` variant"),
        };
        behaviour.answer(if behaviour == Behaviour::Refusing {
            Err("no guests\u{7}".to_owned())
        } else {
            Ok(())
        })
    }
}

/// Starts `n` nodes. Node `at` uses a [`Gate`] for admission.
async fn guarded(
    world: &mut World,
    n: usize,
    at: usize,
    members: Behaviour,
    merges: Behaviour,
) -> Rc<RefCell<Vec<String>>> {
    let asked: Rc<RefCell<Vec<String>>> = Rc::default();
    for i in 0..n {
        let gate = Gate { asked: asked.clone(), members, merges }.start();
        let builder = world.builder(i);
        let builder = if i == at { builder.admit(gate.recipient()) } else { builder };
        world.nodes.push(builder.start().await.expect("the node failed to start"));
    }
    asked
}

fn vetoed() -> JoinError {
    JoinError::Refused(Refusal::Vetoed("no guests".into()))
}

#[test]
fn admission_is_checked_once_per_join_and_again_after_a_restart() {
    paused(async {
        let mut world = World::new(5, frequent_push_pull());
        let asked = guarded(&mut world, 4, 0, Behaviour::Prompt, Behaviour::Prompt).await;
        world.join(1..4).await;
        world.all_see(4, TIMEOUT).await;
        sleep(TIMEOUT).await;
        let members =
            || asked.borrow().iter().filter(|a| !a.starts_with("merge")).cloned().collect::<Vec<_>>();
        assert_eq!(members(), ["n001", "n002", "n003"]);
        assert_eq!(asked.borrow().iter().filter(|a| a.starts_with("merge")).count(), 3);

        world.kill(3).await;
        world
            .wait_until(TIMEOUT * 6, |w| w.state(0, 3) == Some(MemberState::Dead))
            .await
            .expect("node 3 should be declared dead");
        world.nodes[3] = world.builder(3).rng_seed(99).start().await.expect("restart failed");
        world.nodes[3].join(&["10.0.0.2:7946"]).await.expect("join failed");
        world
            .wait_until(TIMEOUT, |w| w.state(0, 3) == Some(MemberState::Alive))
            .await
            .expect("node 3 should be alive again");
        assert_eq!(members(), ["n001", "n002", "n003", "n003"]);
    });
}

#[test]
fn joins_beyond_the_admission_queue_are_refused_and_can_be_repeated() {
    paused(async {
        let config = Config {
            admit_queue_depth: 2,
            question_timeout: secs(5),
            tcp_timeout: secs(20),
            ..Config::lan()
        };
        let mut world = World::new(5, config);
        guarded(&mut world, 6, 0, Behaviour::Prompt, Behaviour::Late).await;
        let join = async |node: &Cluster| node.join(&["10.0.0.1:7946"]).await.map(drop);

        let results = join_all(world.nodes[1..].iter().map(join)).await;
        let refusal = JoinError::Refused(Refusal::Vetoed("too many pending admission requests".into()));
        assert_eq!(Vec::from_iter(results.into_iter().filter_map(Result::err)), vec![refusal; 3]);
        assert_eq!(world.nodes[0].metrics().dropped["gate_crowded"], 3);

        for node in &world.nodes[1..] {
            assert_eq!(join(node).await, Ok(()));
        }
        world.all_see(6, TIMEOUT).await;
    });
}

#[test]
fn node_that_rejects_all_members_stays_isolated() {
    paused(async {
        let mut world = World::new(7, frequent_push_pull());
        let asked = guarded(&mut world, 4, 3, Behaviour::Refusing, Behaviour::Prompt).await;
        world.join([1, 2]).await;
        for node in &world.nodes[..3] {
            assert!(node.ready(Until::Members(3), TIMEOUT).await.unwrap().is_met());
        }
        // The gate rejects every node, including the seed.
        assert_eq!(world.nodes[3].join(&["10.0.0.1:7946"]).await.map(|_| ()), Err(vetoed()));
        sleep(TIMEOUT).await;
        assert_eq!(world.nodes[3].view().all().count(), 1);
        assert!(world.nodes[0].view().get("n003").is_none(), "the seed should not add the node either");
        assert!(asked.borrow().contains(&"n000".to_owned()));
        // A node that joins through the gate is refused with the reason, and neither side adds the other.
        assert_eq!(world.nodes[1].join(&["10.0.0.4:7946"]).await.map(|_| ()), Err(vetoed()));
        assert!(world.nodes[1].view().get("n003").is_none());
        assert_eq!(world.nodes[3].view().all().count(), 1);
    });
}

#[test]
fn veto_of_either_side_cancels_a_join_on_both_sides() {
    for (at, other) in [(0, "merge 10.0.0.2"), (1, "merge 10.0.0.1")] {
        paused(async {
            let mut world = World::new(8, frequent_push_pull());
            let asked = guarded(&mut world, 2, at, Behaviour::Prompt, Behaviour::Refusing).await;
            let joined = world.nodes[1].join(&["10.0.0.1:7946"]).await;
            assert_eq!(joined.map(drop), Err(vetoed()), "gate at {at}");
            sleep(TIMEOUT).await;
            for node in &world.nodes {
                assert_eq!(node.view().all().count(), 1, "gate at {at}: each node should remain alone");
            }
            assert!(asked.borrow()[0].starts_with(other), "{:?}", asked.borrow());
        });
    }
}

#[test]
fn unanswered_admission_rejects_joins_without_affecting_members() {
    for behaviour in Behaviour::BAD {
        Log::of(|log| async move {
            // The other nodes form a cluster that does not involve the gate.
            let mut world = World::new(9, frequent_push_pull());
            guarded(&mut world, 5, 4, behaviour, behaviour).await;
            world.join([1, 2]).await;
            let start = Instant::now();
            let refused = world.nodes[4].join(&["10.0.0.1:7946"]).await;
            assert!(
                matches!(&refused, Err(JoinError::Refused(Refusal::Vetoed(why))) if why.contains("did not answer")),
                "{behaviour:?}: {refused:?}"
            );
            assert!(start.elapsed() < secs(3), "{behaviour:?}: {:?}", start.elapsed());
            world.join([3]).await;
            sleep(TIMEOUT).await;
            for node in &world.nodes[..4] {
                assert_eq!((node.view().alive_count(), node.metrics().messages_received["suspect"]), (4, 0));
            }
            let metrics = world.nodes[4].metrics();
            let counted = if behaviour.is_late() { "question_late" } else { "question_failed" };
            assert!(metrics.dropped[counted] > 0, "{behaviour:?}: {:?}", metrics.dropped);
            assert_eq!(log.with("Admit::Merge for 10.0.0.1").len(), 1, "{behaviour:?}: {:?}", log.lines());
            assert_eq!((metrics.restarts.values().sum::<u64>(), metrics.stalls), (0, 0));
        });
    }
}

#[test]
fn slow_admission_does_not_delay_other_updates() {
    paused(async {
        // The gate takes 3 s per joining node, which is within the timeout. Push/pull is disabled, so updates
        // arrive only by gossip.
        let config = Config {
            question_timeout: secs(5),
            push_pull_interval: Duration::ZERO,
            tcp_timeout: secs(30),
            ..Config::lan()
        };
        let mut world = World::new(10, config);
        let asked = guarded(&mut world, 3, 0, Behaviour::Late, Behaviour::Prompt).await;
        world.join([1, 2]).await;
        assert!(world.nodes[0].ready(Until::Members(3), TIMEOUT).await.unwrap().is_met());

        // Twenty nodes join through node 1, and then wait at the gate of node 0.
        let before = asked.borrow().len();
        for i in 10..30 {
            let node = world.builder(i).start().await.expect("the node failed to start");
            node.join(&["10.0.0.2:7946"]).await.expect("join failed");
            world.nodes.push(node);
        }
        world
            .wait_until(TIMEOUT, |_| asked.borrow().len() > before)
            .await
            .expect("the gate should be called");

        world.nodes[1].set_meta("news".into()).await.expect("set_meta failed");
        let has_update = |w: &World| w.nodes[0].view().get("n001").is_some_and(|m| m.meta == "news");
        world
            .wait_until(secs(2), has_update)
            .await
            .expect("updates about existing members should still be applied");
        assert_eq!(world.nodes[0].view().alive_count(), 3, "no admission callback should have finished yet");

        world
            .wait_until(TIMEOUT, |w| w.nodes[0].view().alive_count() == 23)
            .await
            .expect("all nodes should be admitted");
        let newly: BTreeSet<_> = asked.borrow()[before..].iter().cloned().collect();
        assert_eq!(newly.iter().filter(|a| !a.starts_with("merge")).count(), 20);
        for node in &world.nodes[..3] {
            assert_eq!(node.metrics().messages_received["suspect"], 0);
        }
    });
}

/// Admits every member except the named one.
struct DenyOne(&'static str);

impl Actor for DenyOne {
    type Context = Context<Self>;
}

impl Handler<Admit> for DenyOne {
    type Result = Result<(), String>;
    fn handle(&mut self, m: Admit, _: &mut Context<Self>) -> Self::Result {
        match m {
            Admit::Member(member) if member.name() == self.0 => Err("not this one".into()),
            _ => Ok(()),
        }
    }
}

#[test]
fn rejected_member_is_not_added_by_gossip_or_push_pull() {
    paused(async {
        let mut world = World::new(11, frequent_push_pull());
        world.start(3).await;
        let gate = DenyOne("n002").start().recipient();
        world.nodes.push(world.builder(3).admit(gate).start().await.expect("the node failed to start"));
        world.join([1, 3]).await;
        // The other nodes learn of node 2 by gossip, and later by push/pull.
        world.join([2]).await;
        let known =
            |w: &World| w.all_hold([0, 1], 3, MemberState::Alive) && w.nodes[1].view().alive_count() == 4;
        world.wait_until(TIMEOUT, known).await.expect("the other nodes should see all members");
        sleep(secs(30)).await;
        assert_eq!((world.state(3, 2), world.nodes[3].view().alive_count()), (None, 3));
        assert!(world.nodes[3].metrics().dropped["vetoed"] > 0);
        for i in [0, 1] {
            assert_eq!(world.nodes[i].view().alive_count(), 4, "nodes that admitted node 2 should keep it");
        }
    });
}
