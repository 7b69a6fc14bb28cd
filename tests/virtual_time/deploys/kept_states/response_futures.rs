//! Handlers whose futures share the state with their actor, and can outlive it.

use std::cell::Cell;
use std::rc::Rc;

use actix_memberlist_services::KeyedContext;
use memberlist_tests::campaign::spawn;

use super::*;

/// Adds 1, and returns the count.
#[derive(Clone, Copy, Debug, Message, PeerMessage, Serialize, Deserialize)]
#[rtype(result = "u32")]
enum Add {
    Now,
    After(Duration),
    AndStop,
    AndSaveAndStop,
}

#[derive(Default)]
struct Tally(Rc<Cell<u32>>);

impl Actor for Tally {
    type Context = Context<Self>;
}

impl Handler<Add> for Tally {
    type Result = ResponseFuture<u32>;

    fn handle(&mut self, add: Add, ctx: &mut Context<Self>) -> Self::Result {
        let count = self.0.clone();
        let addition = async move {
            if let Add::After(delay) = add {
                sleep(delay).await;
            }
            count.set(count.get() + 1);
            count.get()
        };

        match add {
            Add::Now | Add::After(_) => {}
            Add::AndStop => ctx.stop(),
            Add::AndSaveAndStop => ctx.save_and_stop(),
        }
        Box::pin(addition)
    }
}

async fn tallies(node: Cluster) -> Keyed {
    let services = Services::start(&node).await.unwrap();
    let tallies = services.keyed("tally", async |_| Ok(Tally::default())).handles::<Add>();
    let tallies = tallies.keep_state_with(|tally| tally.0.get(), |tally, count| tally.0.set(count));
    tallies.keep_for(HOUR).with_readiness_check().start().unwrap()
}

/// Returns the result of an addition that outlasts `stop`, the next count, and the number of unsaved stops.
fn add_during(stop: Add) -> (Result<u32, KeyedError>, u32, usize) {
    TestCluster::run(1, async |cluster| {
        cluster.start(2, tallies).await;
        let tally = cluster.app::<Keyed>(0).at("votes");
        let slow = spawn(tally.ask(&Add::After(secs(2)), secs(5)));
        sleep(secs(1)).await;
        assert_eq!(tally.ask(&stop, secs(5)).await, Ok(1));

        sleep(secs(3)).await;
        let count = tally.ask(&Add::Now, secs(5)).await.unwrap();
        (slow.await.unwrap(), count, total(&cluster, |stats| stats.unsaved_stops as usize))
    })
}

#[test]
fn change_after_a_plain_stop_is_not_acknowledged() {
    let (result, count, unsaved_stops) = add_during(Add::AndStop);
    let error = result.unwrap_err();
    assert!(error.is_outcome_unknown() && error.to_string().contains("save_and_stop"), "{error}");
    assert_eq!((count, unsaved_stops), (2, 1));
}

#[test]
fn change_after_save_and_stop_is_saved() {
    assert_eq!(add_during(Add::AndSaveAndStop), (Ok(2), 3, 0));
}
