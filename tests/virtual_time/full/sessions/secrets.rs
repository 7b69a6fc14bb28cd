//! Session keys and states stay out of `Debug`, errors and logs, and keys stay off the network.

use memberlist_tests::campaign::seeds;
use memberlist_tests::log::Log;
use memberlist_tests::secs;

use super::calls::*;
use super::*;

const SECRET: &str = "hunter2-hunter2";

pub fn contains_part_of(key: &str, bytes: &[u8]) -> bool {
    let (parts, _) = key.as_bytes().as_chunks::<11>();
    parts.iter().any(|part| bytes.windows(part.len()).any(|window| window == part))
}

#[test]
fn debug_errors_and_logs_contain_no_key_and_no_state() {
    for seed in seeds(0..3) {
        Log::during(|log| {
            TestCluster::run(seed, async |cluster| {
                let options =
                    SessionOptions::new().max_session_bytes(10_000).max_bytes(16 << 10).timeout(secs(3));
                let [a, b] = start_with(&cluster, options).await;
                let key = login(&a, SECRET).await;
                let ended = login(&a, SECRET).await;
                b.delete(&ended).await.unwrap();
                update(&a, &ended, SECRET).await;

                let oversized = a.update(&key, state(&SECRET.repeat(1000)), &TTL).await.unwrap_err();
                let full = a.save(state(&SECRET.repeat(500)), &TTL).await.unwrap_err();
                cluster.node(0).faults().to(&cluster.node(1)).unwrap().stall();
                let unconfirmed = a.delete(&key).await.unwrap_err();
                cluster.run_for(SETTLE).await;

                assert!(!log.with("discarding a write").is_empty(), "the log is not captured");
                let text = format!("{a:#?} {oversized:?} {full:?} {unconfirmed:?} {:?}", log.lines());
                assert!(!text.contains(SECRET), "{text}");
                assert!([key, ended].iter().all(|key| !contains_part_of(key, text.as_bytes())), "{text}");
            });
        });
    }
}

#[test]
fn replicas_send_no_session_keys() {
    for seed in seeds(0..3) {
        TestCluster::run(seed, async |cluster| {
            let tap = Tap::default();
            cluster.network().tap(tap.clone());
            let [a, b] = start(&cluster).await;
            let key = login(&a, SECRET).await;
            b.update_ttl(&key, &TTL).await.unwrap();
            cluster.start(1, app).await;
            b.delete(&key).await.unwrap();
            cluster.run_for(secs(1)).await;

            let traffic = traffic(&tap);
            let has_state = traffic.windows(SECRET.len()).any(|window| window == SECRET.as_bytes());
            assert!(has_state, "the recording is not readable");
            assert!(!contains_part_of(&key, &traffic));
        });
    }
}
