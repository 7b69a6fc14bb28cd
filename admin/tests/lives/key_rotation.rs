//! A key rotation by rollouts, in which one replica has missed the first rollout.

use memberlist_tests::secs;
use tokio::time::sleep;

use super::application::AddItem;
use super::platform::Platform;
use super::pod::Pod;

const OLD: &str = "11111111111111111111111111111111";
const NEW: &str = "22222222222222222222222222222222";

struct Rotation<'p> {
    platform: &'p Platform,
    /// The ready pods, oldest first.
    pods: Vec<Pod>,
    rounds: u32,
}

impl Rotation<'_> {
    async fn start(&self, keys: &[&str]) -> Pod {
        self.platform.start(self.platform.pods().len(), &[("KEY", &keys.join(","))]).await
    }

    async fn replace(&mut self, index: usize, new: Pod) {
        new.ready_within(60).await;
        self.platform.delete(&[self.pods.remove(index)]).await;
        self.pods.push(new);
        self.serve().await;
    }

    /// Uses each cart and logs a user in. Asserts that no item and no login is missing.
    async fn serve(&mut self) {
        self.rounds += 1;
        for key in 0..20 {
            let carts = &self.pods[key % 3].app().carts;
            assert_eq!(carts.at(&key.to_string()).ask(&AddItem, secs(3)).await, Ok(self.rounds));
        }

        self.pods[0].app().logins.insert(self.rounds.into(), Vec::new()).unwrap();
        sleep(secs(5)).await;
        let logins: Vec<_> = self.pods.iter().map(|pod| pod.app().logins.len()).collect();
        assert_eq!(logins, [self.rounds as usize; 3]);
    }
}

#[test]
fn second_rollout_stops_without_harm_until_the_first_has_finished() {
    // The replica that responds to the join first differs.
    for behind in 0..3 {
        Platform::run(0, async |platform| {
            let pods = platform.start_all(0..3, &[("KEY", OLD)]).await;
            let mut rotation = Rotation { platform, pods, rounds: 0 };
            for host in (0..3).filter(|host| *host != behind) {
                let index = rotation.pods.iter().position(|pod| pod.host == host).unwrap();
                rotation.replace(index, rotation.start(&[OLD, NEW]).await).await;
            }

            let early = rotation.start(&[NEW, OLD]).await;
            let keys = early.node.keyring().unwrap().list();
            for round in 0..20 {
                rotation.serve().await;
                assert!(!early.is_ready().await);
                assert_eq!(early.node.keyring().unwrap().list(), keys);

                for pod in rotation.pods.iter().chain([&early]).filter(|_| round > 5) {
                    let findings = pod.doctor().await.findings;
                    let advice =
                        format!("Finish rollout 1 first: restart web-{behind} with the keys `OLD,NEW`.");
                    assert!(
                        matches!(&findings[..], [only] if only.advice == advice),
                        "web-{}: {findings:#?}",
                        pod.host
                    );
                }
            }

            rotation.replace(0, rotation.start(&[OLD, NEW]).await).await;
            rotation.replace(0, early).await;
            for keys in [&[NEW, OLD][..], &[NEW, OLD], &[NEW], &[NEW], &[NEW]] {
                rotation.replace(0, rotation.start(keys).await).await;
            }
            assert_eq!(rotation.pods[0].node.keyring().unwrap().list(), keys[..1]);
        });
    }
}

#[test]
fn replica_of_the_second_rollout_does_not_fall_back_to_the_old_key() {
    Platform::run(0, async |platform| {
        let pods = platform.start_all(0..3, &[("KEY", OLD)]).await;
        let mut rotation = Rotation { platform, pods, rounds: 0 };
        let early = rotation.start(&[NEW, OLD]).await;
        sleep(secs(60)).await;

        rotation.serve().await;
        assert!(!early.is_ready().await);
        assert_eq!(early.node.keyring().unwrap().list(), [NEW, OLD].map(|key| key.parse().unwrap()));
    });
}

#[test]
fn replica_keeps_its_configured_keys_when_it_falls_back_to_a_key_that_was_installed_later() {
    const CURRENT: &str = "33333333333333333333333333333333";
    Platform::run(0, async |platform| {
        let _pods = platform.start_all(0..2, &[("KEY", CURRENT)]).await;
        let late = platform.start(2, &[("KEY", &[NEW, OLD].join(","))]).await;
        let keyring = late.node.keyring().unwrap();

        keyring.install(CURRENT.parse().unwrap()).unwrap();
        late.ready_within(60).await;
        assert_eq!(keyring.list(), [CURRENT, NEW, OLD].map(|key| key.parse().unwrap()));
    });
}
