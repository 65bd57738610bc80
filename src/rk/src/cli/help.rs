//! The groups in which `rk --help` lists the commands. clap has headings only for flags.

use clap::Command;

/// Every visible command is in exactly one group.
const GROUPS: &[(&str, &[&str])] = &[
    ("Run a cluster", &["server", "agent", "check", "kill-all"]),
    ("Use the cluster", &["kubectl", "dashboard", "images", "volume", "gpu"]),
    ("Monitor and troubleshoot", &["status", "top", "net", "crictl", "support-bundle"]),
    ("Back up and maintain", &["backup", "snapshot", "upgrade", "member", "migrate"]),
    ("Secure the cluster", &["user", "token", "node", "certificate", "secrets-encrypt"]),
    ("Other commands", &["completion", "version"]),
];

/// Replaces the list of commands in the help of `rk` with the groups.
pub(super) fn with_groups(rk: Command) -> Command {
    let header = *rk.get_styles().get_header();
    let literal = *rk.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| names.iter()).map(|name| name.len()).max().unwrap_or_default();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        template.push_str(&format!("\n{header}{title}:{header:#}\n"));

        for name in *names {
            let about = rk.find_subcommand(name).and_then(Command::get_about).cloned().unwrap_or_default();
            template.push_str(&format!("  {literal}{name:width$}{literal:#}  {about}\n"));
        }
    }

    template.push_str(&format!("\n{header}Options:{header:#}\n"));
    template.push_str("{options}\n\nRun `rk help COMMAND` to see the subcommands and flags of a command.");
    rk.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let rk = Cli::command();
        let visible = rk.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        visible.sort_unstable();

        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        grouped.sort_unstable();

        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_groups_and_options() {
        let help = with_groups(Cli::command()).render_help().to_string();

        assert!(help.contains("\n\nRun a cluster:\n  server           Run a server"), "{help}");
        assert!(help.contains("\n\nOptions:\n  -h, --help"), "{help}");
    }
}
