//! Groups the commands in `muster --help`. Clap itself can only print them as one list.

use clap::Command;

const GROUPS: &[(&str, &[&str])] = &[
    (
        "Get started and develop",
        &["demo", "dev", "init", "run", "watch", "connect"],
    ),
    ("Tasks", &["tasks", "task", "failures", "bulk", "notify"]),
    (
        "Schedules and rules",
        &["schedules", "schedule", "rules", "rule"],
    ),
    (
        "Agents and messages",
        &["agents", "agent", "discover", "messages", "message"],
    ),
    ("Hosted agents", &["instances", "instance", "class"]),
    ("Payments and usage", &["money", "agreement", "usage"]),
    (
        "Users and access",
        &["user", "token", "staff", "keys", "app", "end-user"],
    ),
    ("Run a server", &["serve", "config", "doctor", "cluster"]),
    (
        "Monitor a server",
        &["top", "ready", "connections", "connection", "bench"],
    ),
    (
        "Storage and backups",
        &["storage", "backup", "restore", "migrate", "store"],
    ),
    ("Other", &["version", "completions", "docs"]),
];

/// Replaces the list of subcommands in the program's help with the groups above.
pub(super) fn with_grouped_commands(program: Command) -> Command {
    let heading = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let mut lines = vec!["{about}\n\n{usage-heading} {usage}".to_owned()];
    for &(title, names) in GROUPS {
        lines.push(format!("\n{heading}{title}:{heading:#}"));
        for &name in names {
            let about = program.find_subcommand(name).and_then(Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            lines.push(format!("  {literal}{name:<12}{literal:#} {about}"));
        }
    }

    lines.push(format!("\n{heading}Options:{heading:#}"));
    lines
        .push("{options}\n\nRun `muster help COMMAND` to see the options of a command.".to_owned());
    program.help_template(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let program = crate::cli::Cli::command();
        let mut defined: Vec<&str> = program.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        defined.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, defined);
    }
}
