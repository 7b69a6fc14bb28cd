//! Counts the instructions, allocations and system calls of the most common operations, with Callgrind.
//!
//! ```text
//! cargo run --release -p memberlist-count -- --help
//! ```
//!
//! lab/RESULTS.md describes the method. This program starts itself under Callgrind, once for each process of an
//! operation.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lexopt::prelude::*;

use crate::budgets::{Budgets, TOLERANCE};
use crate::callgrind::Callgrind;
use crate::figures::Rounded;
use crate::operation::{CALLER, Operation};

mod budgets;
mod callgrind;
mod figures;
mod operation;
mod preload;
mod profile;
mod workload;

type Error = Box<dyn std::error::Error>;

const USAGE: &str = "\
Counts the costs of one call in each process. Requires Linux, Valgrind and a C compiler.

Usage: count [OPTIONS] [OPERATION]...

Options:
  --check FILE    Fail if a figure exceeds its budget in FILE by more than the tolerance
  --record FILE   Write the figures to FILE, and keep its other operations
  --profiles DIR  Keep the profiles for callgrind_annotate, as DIR/OPERATION.PROCESS
  --help          Print this text

Operations (default: all):";

#[derive(Default)]
struct Options {
    operations: Vec<Operation>,
    check: Option<PathBuf>,
    record: Option<PathBuf>,
    profiles: Option<PathBuf>,
    /// The role of a child process, and the nodes that it joins.
    process: Option<String>,
    seeds: Vec<SocketAddr>,
}

impl Options {
    fn parse() -> Result<Self, Error> {
        let mut options = Self::default();
        let mut parser = lexopt::Parser::from_env();
        while let Some(argument) = parser.next()? {
            match argument {
                Value(name) => options.operations.push(Operation::parse(&name.string()?)?),
                Long("check") => options.check = Some(parser.value()?.into()),
                Long("record") => options.record = Some(parser.value()?.into()),
                Long("profiles") => options.profiles = Some(parser.value()?.into()),
                Long("process") => options.process = Some(parser.value()?.string()?),
                Long("seed") => options.seeds.push(parser.value()?.parse()?),
                Short('h') | Long("help") => {
                    println!("{USAGE}");
                    for names in Operation::ALL.map(Operation::name).chunks(7) {
                        println!("  {}", names.join(", "));
                    }
                    std::process::exit(0);
                }
                _ => return Err(argument.unexpected().into()),
            }
        }

        if options.operations.is_empty() {
            options.operations = Operation::ALL.into();
        }
        Ok(options)
    }
}

fn main() -> ExitCode {
    let result = Options::parse().and_then(|options| match &options.process {
        Some(role) => run_process(options.operations[0], role, options.seeds.clone()),
        None => run(&options),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<(), Error> {
    if cfg!(debug_assertions) {
        return Err("this is not a release build; use `cargo run --release -p memberlist-count`".into());
    }

    // An invalid file should fail before the measurement.
    let budgets = options.check.as_deref().map(Budgets::read).transpose()?;
    let existing = options.record.as_deref().filter(|path| path.exists());
    let mut recorded = existing.map(Budgets::read).transpose()?.unwrap_or_default();

    let measured = measure(&options.operations, options.profiles.as_deref())?;
    if let Some(budgets) = budgets {
        check(&budgets, &measured)?;
    }
    if let Some(path) = &options.record {
        recorded.update(measured);
        write(path, &recorded.to_string())?;
    }
    Ok(())
}

/// Measures the operations, and prints a table.
fn measure(operations: &[Operation], profiles: Option<&Path>) -> Result<Budgets, Error> {
    let callgrind = Callgrind::new()?;
    let header = figures::Figures::default().named().map(|(name, _)| format!("{name:>14}"));
    println!("{:<16}{:<8}{}", "operation", "process", header.concat());

    let mut measured = Budgets::default();
    for operation in operations {
        let name = operation.name();
        for (role, profile) in callgrind.run(*operation).map_err(|error| format!("{name}: {error}"))? {
            if let Some(dir) = profiles {
                write(&dir.join(format!("{name}.{role}")), &profile)?;
            }

            let figures = profile::parse(&profile, operation.size().counted_calls())?;
            let cells = figures.named().map(|(_, figure)| format!("{:>14}", Rounded(figure)));
            println!("{name:<16}{role:<8}{}", cells.concat());
            measured.set(name, role, figures);
        }
    }
    Ok(measured)
}

fn check(budgets: &Budgets, measured: &Budgets) -> Result<(), Error> {
    let differences = budgets.compare(measured);
    let percent = TOLERANCE * 100.0;
    if !differences.below.is_empty() {
        let list = differences.below.join("\n  ");
        println!(
            "\nThese figures are more than {percent} % below their budgets; keep the gain with --record:\n  {list}"
        );
    }
    if !differences.above.is_empty() {
        let list = differences.above.join("\n  ");
        return Err(format!("these figures exceed their budgets by more than {percent} %:\n  {list}").into());
    }
    println!("\nNo figure exceeds its budget by more than {percent} %.");
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<(), Error> {
    let written =
        path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, text));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()).into())
}

fn run_process(operation: Operation, role: &str, seeds: Vec<SocketAddr>) -> Result<(), Error> {
    // Standard input closes when the parent ends, even if the parent is killed.
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });

    // The process exits without dropping its runtime, which could wait for a thread that never gets a turn.
    actix::System::new().block_on(async {
        let result = match role {
            CALLER => workload::caller::run(operation, seeds).await,
            _ => workload::server::run(operation, role, seeds).await,
        };
        match &result {
            Ok(()) => println!("done"),
            Err(error) => eprintln!("error: {error}"),
        }
        std::process::exit(i32::from(result.is_err()))
    })
}
