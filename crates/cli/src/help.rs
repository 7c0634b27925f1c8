//! The groups in which `dunlin --help` lists the commands, and the examples of each command.
//!
//! Scripts find commands and options below `Commands:` and `Options:`. So the groups are indented subheadings of those.

use clap::Command;

/// The heading of the options that every command takes.
pub const GLOBAL_OPTIONS: &str = " Global options";

/// Each heading with its commands, in the order of the help.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Run programs",
        &[
            "run",
            "shell",
            "logs",
            "attach",
            "wait",
            "stop",
            "restart",
            "kill",
            "rm",
            "hibernate",
            "wake",
            "checkpoint",
            "restore",
            "checkpoints",
        ],
    ),
    (
        "Move programs",
        &["move", "can-move", "drain", "reboot", "balance", "why"],
    ),
    (
        "Watch the cluster",
        &["status", "ps", "inspect", "nodes", "events", "top", "web"],
    ),
    ("Volumes and containers", &["compose", "volumes", "images", "exec"]),
    (
        "Set up a cluster",
        &[
            "lab", "doctor", "cluster", "join", "witness", "gateway", "leave", "node",
        ],
    ),
    ("Other commands", &["completions", "version"]),
];

/// The help of a command shows the lines that begin with that command.
const EXAMPLES: &str = "\
dunlin run -- make -j8
dunlin run -d --name db --restart always --volume /srv/db -- redis-server --dir /srv/db
dunlin run -d --name web --image oci-archive:nginx.tar
dunlin run -d --replace --name pg --restart always --env-file pg.env -v /srv/pg:/data --image oci-archive:pg.tar
dunlin shell --name work
dunlin logs --follow --tail 20 db
dunlin logs --timestamps --since 10m db
dunlin attach work
dunlin wait job
dunlin stop --timeout 60 db
dunlin restart db
dunlin hibernate db
dunlin hibernate --all
dunlin hibernate --cluster
dunlin wake db
dunlin checkpoint sim
dunlin restore sim --on n2
dunlin checkpoints
dunlin checkpoints verify
dunlin checkpoints rm db
dunlin checkpoints export sim --passphrase-file secret
dunlin checkpoints import --passphrase-file secret
dunlin rm job
dunlin rm --force --volumes web
dunlin kill -s HUP web
dunlin move job n2
dunlin move --tree --max-pause 200 db n2
dunlin can-move --tree db n2
dunlin drain n1 --dry-run
dunlin drain n1
dunlin drain n1 --undo
dunlin reboot --all --before /usr/local/sbin/update
dunlin reboot n2 n3 --if-needed
dunlin reboot --cancel
dunlin balance advise
dunlin balance on
dunlin why job
dunlin why n1
dunlin status
dunlin ps --all
dunlin inspect db
dunlin nodes --json
dunlin events --follow
dunlin top
dunlin web --port 8080
dunlin volumes
dunlin volumes add db /srv/db
dunlin volumes mirror /srv/db --size 20G
dunlin volumes grow /srv/db 40G
dunlin volumes scrub /srv/db
dunlin volumes force /srv/db n2 --lose-writes
dunlin volumes prune /srv/db
dunlin volumes release /srv/db
dunlin compose up -d
dunlin compose -f stack.yaml up -d --copies 2
dunlin compose ps
dunlin compose -p wiki ps
dunlin compose logs --follow web
dunlin compose exec db psql
dunlin compose pull
dunlin compose down --volumes
dunlin images
dunlin images pull registry.example/nginx:stable
dunlin images rm registry.example/nginx:stable
dunlin images prune
dunlin images prune --volumes
dunlin exec -it web sh
dunlin exec --user root -e DEBUG=1 web env
dunlin lab up --nodes 3 --own-files
dunlin lab status
dunlin lab exec client -- ip address
dunlin lab off n2
dunlin lab on n2
dunlin lab cut n2
dunlin lab join n2
dunlin lab down
dunlin doctor
dunlin cluster init shop
dunlin cluster token
dunlin cluster remove n3
dunlin cluster renew
dunlin join 192.0.2.1:7117 TOKEN
dunlin witness 192.0.2.1:7117 TOKEN
dunlin gateway --watch
dunlin gateway set 192.0.2.10 --nodes n1,n2
dunlin gateway unset
dunlin leave
dunlin node --config /etc/dunlin/node.toml
dunlin completions bash
dunlin version";

/// Adds the groups and the examples to the description of the whole command line.
pub fn complete(root: Command) -> Command {
    let template = template(&root);
    root.help_template(template)
        .mut_subcommands(|command| with_examples(command, "dunlin"))
}

/// clap lists all commands under one heading, so the groups are literal text of the template.
fn template(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root
        .get_subcommands()
        .map(|command| command.get_name().len())
        .max()
        .unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    text += &format!("\n{header}Commands:{header:#}");
    for (heading, names) in GROUPS {
        text += &format!("\n {header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().cloned().unwrap_or_default();
            text += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
    }
    text += "\n`dunlin help COMMAND` shows the options and examples of a command.\n";
    format!("{text}\n{header}Options:\n{GLOBAL_OPTIONS}:{header:#}\n{{options}}{{after-help}}")
}

/// Ends the help of a command, and of those below it, with examples. `parent` has the words before its name.
fn with_examples(command: Command, parent: &str) -> Command {
    if command.is_hide_set() {
        return command;
    }
    let path = format!("{parent} {}", command.get_name());
    let header = command.get_styles().get_header();
    let notes = command
        .get_after_help()
        .map(|notes| format!("{notes}\n\n"))
        .unwrap_or_default();
    let text = format!("{notes}{header}Examples:{header:#}\n  {}", examples(&path).join("\n  "));
    command
        .after_help(text)
        .mut_subcommands(|below| with_examples(below, &path))
}

fn examples(path: &str) -> Vec<&'static str> {
    let ends_word = |rest: &str| rest.is_empty() || rest.starts_with(' ');
    EXAMPLES
        .lines()
        .filter(|line| line.strip_prefix(path).is_some_and(ends_word))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cli;
    use clap::error::{ContextKind, ContextValue};

    fn visible(parent: &Command) -> impl Iterator<Item = &Command> {
        parent.get_subcommands().filter(|command| !command.is_hide_set())
    }

    #[test]
    fn each_command_is_in_one_group() {
        let root = Cli::described();
        let mut all: Vec<&str> = visible(&root).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn each_help_has_an_example_and_the_global_options_apart() {
        fn check(parent: &Command, path: &str) {
            for command in visible(parent) {
                let path = format!("{path} {}", command.get_name());
                let asked = Cli::described().try_get_matches_from(path.split(' ').chain(["--help"]));
                let help = asked.unwrap_err().to_string();
                assert!(help.contains(&format!("Examples:\n  {path}")), "{help}");
                let options = help.split_once("\nOptions:\n").unwrap().1;
                assert!(options.contains("\n Global options:\n      --lab"), "{help}");
                check(command, &path);
            }
        }
        check(&Cli::described(), "dunlin");
    }

    #[test]
    fn each_example_is_understood() {
        let placeholder = ContextValue::String("TOKEN".into());
        for line in EXAMPLES.lines() {
            if let Err(error) = Cli::described().try_get_matches_from(line.split(' ')) {
                assert_eq!(
                    error.get(ContextKind::InvalidValue),
                    Some(&placeholder),
                    "{line}: {error}"
                );
            }
        }
    }
}
