//! The list of commands in `--help`. clap cannot divide subcommands into groups.

use crate::output::format_table;

/// The heading and the commands of each group.
const GROUPS: [(&str, &str); 5] = [
    ("Find problems", "status doctor members why top events monitor rtt info metrics debug"),
    ("Inspect and change data", "maps sessions actors jobs topics rate-limits raft"),
    ("Change the cluster", "drain wait leave force-leave join bootstrap tags keys label"),
    ("Run an agent", "agent init check"),
    ("Set up", "keygen rules dashboard completions"),
];

/// Replaces the parser's list of commands with one list for each group.
pub(crate) fn group_commands(parser: clap::Command) -> clap::Command {
    let mut rows = Vec::new();
    for (heading, names) in GROUPS {
        rows.extend([vec![String::new()], vec![format!("{heading}:")]]);
        for command in names.split(' ').filter_map(|name| parser.find_subcommand(name)) {
            let about = command.get_about().unwrap_or_default();
            rows.push(vec![format!("  {}", command.get_name()), about.to_string()]);
        }
    }

    let commands = format_table(&rows);
    parser.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{commands}\n\nOptions:\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_each_command_once_under_a_heading() {
        let mut parser = crate::command_line();
        let mut commands: Vec<_> =
            parser.get_subcommands().map(|command| command.get_name().to_owned()).collect();
        let mut grouped: Vec<_> = GROUPS.iter().flat_map(|(_, names)| names.split(' ')).collect();
        commands.sort();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);

        let help = parser.render_help().to_string();
        assert!(help.contains("\n\nFind problems:\n  status ") && help.contains("\nOptions:\n"), "{help}");
    }
}
