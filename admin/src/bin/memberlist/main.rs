//! The `memberlist` CLI, which runs a node and queries and changes running nodes.

use std::process::ExitCode;

use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};

mod agent;
mod certificates;
mod check;
mod client;
mod commands;
mod file;
mod output;
mod problems;
mod reload;
mod seeds;
mod settings;
mod startup;
mod tags;
mod variables;

use client::Target;

/// Run a cluster node, or inspect and manage running nodes
#[derive(Parser)]
#[command(
    name = "memberlist",
    version,
    after_help = "Exit status: 0 success, 1 refused or not found, 2 usage error, 3 node unreachable"
)]
struct Cli {
    #[command(flatten)]
    target: Target,
    /// Print JSON, one object per line
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a node until it is stopped or asked to leave
    Agent(Box<settings::Options>),
    /// Validate a settings file, and describe what an agent would do with it
    Check {
        /// Path of the settings file
        file: std::path::PathBuf,
    },
    /// Generate an encryption key or a token
    Keygen {
        /// Write the key to this new file, readable only by the current user
        file: Option<std::path::PathBuf>,
    },
    /// Print a template for an agent's settings file
    Init,
    /// Print the alerting rules for Prometheus
    Rules,
    /// Print the dashboard for Grafana
    Dashboard,
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    #[command(flatten)]
    Node(commands::NodeCommand),
}

/// The options that select which running node to contact. They are hidden from the help of commands that do
/// not contact a node.
const TARGET_OPTIONS: [&str; 4] = ["node", "socket", "url", "token_file"];

/// Builds the command-line parser. The help of each command lists only the options that apply to it.
fn command_line() -> clap::Command {
    let line = Cli::command()
        .mut_args(variables::ignore_if_empty)
        .mut_subcommands(|command| command.mut_args(variables::ignore_if_empty));
    let shared: Vec<_> =
        line.get_arguments().filter(|arg| TARGET_OPTIONS.contains(&arg.get_id().as_str())).cloned().collect();
    let own = |command: &str, arg: Arg| match (command, arg.get_id().as_str()) {
        ("agent", "socket") => {
            arg.help("Path of the Unix socket on which the agent accepts commands [env: MEMBERLIST_SOCKET]")
        }
        ("agent", "token_file") => arg.help(
            "File that contains the token required for HTTP requests. Alternatively, put the token \
                in MEMBERLIST_TOKEN",
        ),
        _ => arg.hide(true),
    };
    let asking = commands::NodeCommand::augment_subcommands(clap::Command::new("ask"));
    line.mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        if asking.find_subcommand(&name).is_some() {
            return command;
        }
        command.args(shared.iter().map(|arg| own(&name, arg.clone())))
    })
}

fn main() -> ExitCode {
    let read = command_line().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches));
    let Cli { target, json, command } = read.unwrap_or_else(|error| exit_without_secrets(&error));
    let misplaced = match &command {
        Command::Node(_) => Ok(()),
        command => target.check_unused(matches!(command, Command::Agent(_))),
    };
    if let Err(failure) = misplaced {
        return failure.report(json);
    }
    let target = target.with_environment();
    let done = match command {
        Command::Agent(options) => actix::System::new().block_on(agent::run(*options, target, json)),
        Command::Check { file } => check::check(&file, json),
        Command::Init => output::print(include_str!("../../../deploy/memberlist.toml")),
        Command::Rules => output::print(include_str!("../../../deploy/rules.yaml")),
        Command::Dashboard => output::print(include_str!("../../../deploy/dashboard.json")),
        Command::Keygen { file } => commands::keygen(file.as_deref(), json),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command_line(), "memberlist", &mut script);
            output::print(&String::from_utf8_lossy(&script))
        }
        Command::Node(ask) => actix::System::new().block_on(commands::run(ask, &target, json)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(json),
    }
}

/// clap quotes an invalid value, which may be a key that was put into the wrong option or variable.
fn exit_without_secrets(error: &clap::Error) -> ! {
    let text = error.to_string();
    let redacted = actix_memberlist::without_secrets(&text);
    if !error.use_stderr() || redacted == text {
        error.exit();
    }

    clap::Error::raw(error.kind(), redacted.trim_start_matches("error: ")).exit()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the long options in a command's help.
    fn listed(command: &str) -> Vec<String> {
        let mut line = command_line();
        line.build();
        let help = line.find_subcommand_mut(command).unwrap().render_help().to_string();
        let words = help
            .lines()
            .filter_map(|line| line.trim_start().strip_prefix("--").or(line.split(", --").nth(1)));
        words.map(|line| line.split([' ', '\n']).next().unwrap().to_owned()).collect()
    }

    #[test]
    fn help_lists_only_applicable_options() {
        let agent = listed("agent");
        for (option, is_listed) in
            [("node", false), ("url", false), ("socket", true), ("token-file", true), ("json", true)]
        {
            assert_eq!(agent.iter().any(|listed| listed == option), is_listed, "{option}: {agent:?}");
        }
        assert_eq!(listed("check"), ["json", "help"]);
        assert!(listed("members").iter().any(|listed| listed == "node"));
    }

    #[test]
    fn options_of_a_running_node_are_read_before_and_after_a_command() {
        for line in [
            ["--socket", "x", "agent"],
            ["agent", "--socket", "x"],
            ["--socket", "x", "info"],
            ["info", "--socket", "x"],
        ] {
            let read = command_line().get_matches_from([&["memberlist"][..], &line].concat());
            let target = Cli::from_arg_matches(&read).unwrap().target;
            assert_eq!(target.socket.as_deref(), Some("x".as_ref()), "{line:?}");
        }
    }
}
