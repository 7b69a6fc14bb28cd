//! The subcommands, options, value choices and environment variables, as the help lists them.

use std::collections::BTreeMap;

use crate::cli::Cli;
use crate::fixtures::{self, Facts};

/// An entry of the help is indented by at most this many spaces. A deeper line continues the entry.
const MAX_ENTRY_INDENT: usize = 6;

/// Returns the help of each command, by command line. The first is `memberlist` itself, with an empty line.
pub(crate) fn all_commands(cli: &Cli) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    let mut pending = vec![String::new()];
    while let Some(command) = pending.pop() {
        let help = cli.print(&format!("{command} -h"));
        for entry in command_entries(&help) {
            let name = entry.split(' ').next().unwrap();
            let names = [name].into_iter().chain(aliases(&entry)).filter(|name| *name != "help");
            pending.extend(names.map(|name| format!("{command} {name}")));
        }
        found.insert(command, help);
    }
    found
}

/// Returns the entries of the subcommands, which may be divided into groups with headings of their own.
fn command_entries(help: &str) -> Vec<String> {
    let headings = help.lines().filter(|line| line.ends_with(':') && !line.starts_with(' '));
    let groups = headings.take_while(|heading| !["Arguments:", "Options:"].contains(heading));
    groups.flat_map(|heading| entries(help, heading)).collect()
}

/// Returns the entries under a heading, each on one line.
fn entries(help: &str, heading: &str) -> Vec<String> {
    let lines = help.lines().skip_while(|line| *line != heading).skip(1);
    let mut entries: Vec<String> = Vec::new();
    for line in lines.filter(|line| !line.is_empty()).take_while(|line| line.starts_with(' ')) {
        let text = line.trim_start();
        match entries.last_mut() {
            Some(entry) if line.len() - text.len() > MAX_ENTRY_INDENT => *entry += &format!("  {text}"),
            _ => entries.push(text.to_owned()),
        }
    }
    entries
}

/// Returns the items of a note such as `[possible values: a, b]`.
fn note<'a>(entry: &'a str, title: &str) -> Vec<&'a str> {
    let Some((_, rest)) = entry.split_once(&format!("[{title}:")) else { return Vec::new() };
    rest.split(']').next().unwrap().split(',').map(str::trim).collect()
}

fn aliases(entry: &str) -> Vec<&str> {
    [note(entry, "alias"), note(entry, "aliases")].concat()
}

/// Describes each spelling of an option, in lines such as `--state VALUE` and `--state is dead`.
fn option_facts(entry: &str) -> Vec<String> {
    let usage = entry.split("  ").next().unwrap();
    let value = match (usage.contains('['), usage.contains('<')) {
        (true, _) => " [VALUE]",
        (false, true) => " VALUE",
        (false, false) => "",
    };
    let words = entry.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    let variables: Vec<_> = words.filter(|word| word.starts_with("MEMBERLIST_")).collect();

    let mut facts = Vec::new();
    let names = usage.split([' ', ',']).filter(|word| word.starts_with('-'));
    for name in names.chain(aliases(entry)) {
        facts.push(format!("{name}{value}"));
        facts.extend(note(entry, "possible values").iter().map(|choice| format!("{name} accepts {choice}")));
        facts.extend(variables.iter().map(|variable| format!("{name} or ${variable}")));
    }
    facts
}

#[test]
fn commands_keep_their_options() {
    let commands = all_commands(&Cli::new());
    let options = |help: &str| -> Facts {
        entries(help, "Options:").iter().flat_map(|entry| option_facts(entry)).collect()
    };
    let global = options(&commands[""]);

    let mut facts = Facts::new();
    for (command, help) in &commands {
        facts.insert(format!("memberlist{command}"));

        // The scenarios pass the global options after each subcommand, so these are listed only once.
        for option in options(help).iter().filter(|option| command.is_empty() || !global.contains(*option)) {
            facts.insert(format!("memberlist{command} {option}"));
        }
        for argument in entries(help, "Arguments:") {
            let choices = note(&argument, "possible values");
            facts.extend(choices.iter().map(|choice| format!("memberlist{command} accepts {choice}")));
        }
    }
    fixtures::check(&[("options.txt", &facts)]);
}
