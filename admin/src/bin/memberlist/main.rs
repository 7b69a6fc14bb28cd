//! The `memberlist` CLI, which runs a node and queries and changes running nodes.

#![cfg_attr(not(test), warn(clippy::min_ident_chars))]

use std::process::ExitCode;

use clap::{Arg, CommandFactory, FromArgMatches, Parser, Subcommand};

mod agent;
mod certificates;
mod check;
mod client;
mod commands;
mod file;
mod help;
mod output;
mod problems;
mod reload;
mod seeds;
mod settings;
mod startup;
mod tags;
mod variables;

use client::Target;
use output::Failure;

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
    let parser = Cli::command()
        .mut_args(variables::ignore_if_empty)
        .mut_subcommands(|command| command.mut_args(variables::ignore_if_empty));
    let target_options: Vec<_> = parser
        .get_arguments()
        .filter(|arg| TARGET_OPTIONS.contains(&arg.get_id().as_str()))
        .cloned()
        .collect();

    help::group_commands(parser).mut_subcommands(|command| {
        let name = command.get_name().to_owned();
        let contacts_node = commands::NodeCommand::has_subcommand(&name);
        if contacts_node {
            return command;
        }
        // A subcommand's own copy of an option takes precedence over the global option.
        let overrides = target_options.iter().map(|option| adapt_help(&name, option.clone()));
        command.args(overrides)
    })
}

/// Hides one of the [`TARGET_OPTIONS`] from a command that does not contact a node. The agent has its own meaning
/// for two of them, so these get another description instead.
fn adapt_help(command: &str, option: Arg) -> Arg {
    match (command, option.get_id().as_str()) {
        ("agent", "socket") => option
            .help("Path of the Unix socket on which the agent accepts commands [env: MEMBERLIST_SOCKET]"),
        ("agent", "token_file") => option.help(
            "File that contains the token required for HTTP requests. Alternatively, put the token \
                in MEMBERLIST_TOKEN",
        ),
        _ => option.hide(true),
    }
}

fn main() -> ExitCode {
    let parsed = command_line().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches));
    let Cli { target, json: is_json, command } = parsed.unwrap_or_else(|error| exit_without_secrets(&error));

    match run(command, target, is_json) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(is_json),
    }
}

fn run(command: Command, target: Target, is_json: bool) -> Result<(), Failure> {
    if !matches!(command, Command::Node(_)) {
        let allows_socket = matches!(command, Command::Agent(_));
        target.check_unused(allows_socket)?;
    }
    let target = target.with_environment();

    match command {
        Command::Agent(options) => actix::System::new().block_on(agent::run(*options, target, is_json)),
        Command::Check { file } => check::check(&file, is_json),
        Command::Init => output::print(include_str!("../../../deploy/memberlist.toml")),
        Command::Rules => output::print(include_str!("../../../deploy/rules.yaml")),
        Command::Dashboard => output::print(include_str!("../../../deploy/dashboard.json")),
        Command::Keygen { file } => commands::keygen(file.as_deref(), is_json),
        Command::Completions { shell } => print_completions(shell),
        Command::Node(command) => actix::System::new().block_on(commands::run(command, &target, is_json)),
    }
}

fn print_completions(shell: clap_complete::Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command_line(), "memberlist", &mut script);
    output::print(&String::from_utf8_lossy(&script))
}

/// Prints clap's error or help, and exits. clap quotes an invalid value, which may be a key that was put into the
/// wrong option or variable, so such a value is redacted.
fn exit_without_secrets(error: &clap::Error) -> ! {
    let text = error.to_string();
    let redacted = actix_memberlist::internal::without_secrets(&text);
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
        let mut parser = command_line();
        parser.build();
        let help = parser.find_subcommand_mut(command).unwrap().render_help().to_string();

        let mut options = Vec::new();
        for line in help.lines() {
            // An option's line starts with `--long` or with `-s, --long`.
            let after_dashes = line.trim_start().strip_prefix("--").or(line.split(", --").nth(1));
            if let Some(rest) = after_dashes {
                options.push(rest.split(' ').next().unwrap().to_owned());
            }
        }
        options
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
