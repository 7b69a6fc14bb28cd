//! Runs voters as child processes.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use memberlist_tests::directory::Directory;

use crate::{Error, VOTERS};

/// A child process that is killed on drop.
pub(crate) struct Process {
    pub(crate) child: Child,
    /// The line that the process printed after startup.
    pub(crate) greeting: String,
}

impl Process {
    /// Starts this executable once per voter, with the flag `option`.
    pub(crate) fn start_all(option: &str, directory: &Directory) -> Result<Vec<Self>, Error> {
        let start = |name| {
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args([option, name])
                .arg(directory.file(name))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut process = Self { child: command.spawn()?, greeting: String::new() };
            let mut lines = BufReader::new(process.child.stdout.as_mut().ok_or("no pipe")?).lines();
            process.greeting = lines.next().ok_or("a voter exited during startup")??;
            Ok(process)
        };
        VOTERS.into_iter().map(start).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Prints this process's greeting, and waits until the parent process exits.
pub(crate) async fn greet_and_wait(greeting: impl std::fmt::Display) -> Result<(), Error> {
    println!("{greeting}");
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await?;
    Ok(())
}
