//! Each test of a file format follows the same steps:
//!
//! 1. The current code writes files with a fixed content. With `RECORD_FIXTURES`, they become the fixtures.
//! 2. The current code opens those files and the files of each release, and must find the whole content.
//! 3. The current files must have the form of each release's files, so that a rollback can read them.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use std::{fmt, fs};

use actix_memberlist::network::Network;
use actix_memberlist::{ClusterBuilder, Config};
use memberlist_catalog::directories::{recording, releases_with};
use memberlist_tests::World;
use memberlist_tests::directory::Directory;
use memberlist_tests::wall_clock::WallClock;

mod addresses;
mod jobs;
mod keyrings;
mod leases;
mod maps;
mod raft_files;
mod raft_messages;
mod rejoin_files;
mod rows;
mod sessions;
#[cfg(unix)]
mod tags;

/// Timeout for each wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The files that one release has written, or the current code.
struct Files {
    writer: String,
    directory: PathBuf,
}

impl Files {
    /// Returns the current files, and those of each release that has the first of the `names`.
    fn of_all(current: &Directory, names: &[&str]) -> Vec<Self> {
        if let Some(release) = recording() {
            fs::create_dir_all(release.join("files")).unwrap();
            for name in names {
                fs::write(release.join("files").join(name), fs::read(current.file(name)).unwrap()).unwrap();
            }
        }

        let mut all =
            vec![Self { writer: "the current code".to_owned(), directory: current.path().to_owned() }];
        for release in releases_with(&format!("files/{}", names[0])) {
            let writer = release.file_name().unwrap().display().to_string();
            all.push(Self { writer, directory: release.join("files") });
        }
        all
    }

    fn bytes(&self, name: &str) -> Vec<u8> {
        // A failing test shows this line, which identifies the fixture.
        println!("reading {name} of {self}");
        fs::read(self.directory.join(name)).unwrap()
    }

    fn text(&self, name: &str) -> String {
        String::from_utf8(self.bytes(name)).unwrap()
    }

    /// Copies files to a temporary directory, because opening a file changes it.
    fn copy(&self, names: &[&str]) -> Directory {
        let copy = Directory::new();
        for name in names {
            copy.write(name, self.bytes(name));
        }
        copy
    }
}

impl fmt::Display for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.writer)
    }
}

/// Runs a test that uses the disk. Virtual time would expire its timeouts while another thread writes a file.
fn in_real_time<T>(test: impl Future<Output = T>) -> T {
    actix::System::new().block_on(test)
}

/// Returns a builder for the node `a`, which is alone on an in-memory network.
fn lone_node() -> ClusterBuilder {
    World::new(1, Config::lan()).renamed(0, "a").label("shop")
}

/// Like [`lone_node`], with a wall clock that starts at a Unix time. Entries would otherwise expire as the
/// fixtures age.
fn lone_node_at(time: Duration) -> ClusterBuilder {
    let world = World::new(2, Config::lan());
    let clock = WallClock::new(&world.network);
    clock.step_forwards(time);
    clock.step_backwards(world.network.time_of_day().duration_since(SystemTime::UNIX_EPOCH).unwrap());
    world.renamed(0, "a").label("shop").network(clock)
}

async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting until {what}"));
}
