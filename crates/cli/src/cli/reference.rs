//! Writes `docs/reference/krakectl.md` from the definitions of the commands, and checks that the
//! stored page is current.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory as _};

use super::args::Cli;
use super::exit;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/reference/krakectl.md"
);
const COMMAND: &str = "KRAKE_WRITE=1 cargo test -p krake-cli --lib reference";
const WIDTH: usize = 100;

const HEAD: &str = "\
`krakectl` runs applications on the best site of a Krake federation. It works with any node.
`krakectl help COMMAND` prints the help of a command. `krakectl help` also has the topics
`exit-codes`, `constraints`, `output` and `config`.

```text
krakectl [OPTIONS] <COMMAND>
```

[Commands](#commands) · [Global options](#global-options) ·
[Environment variables](#environment-variables) · [Exit codes](#exit-codes) ·
[Further commands](#further-commands)
";

/// The variables that stand for no flag.
const VARIABLES: [(&str, &str); 4] = [
    ("BROWSER", "the browser that `login` and `dashboard` open"),
    ("KRAKE_TOKEN", "the API token itself, instead of a file"),
    (
        "NO_COLOR",
        "disables colours, unless `--color always` is given",
    ),
    (
        "XDG_CONFIG_HOME",
        "the directory that has `krake/krakectl.toml`",
    ),
];

/// Escapes what Markdown would interpret outside code spans.
fn escaped(text: &str) -> String {
    let parts = text
        .split('`')
        .enumerate()
        .map(|(index, part)| match index % 2 {
            0 => part.replace('<', "\\<").replace('*', "\\*"),
            _ => part.to_owned(),
        });
    Vec::from_iter(parts).join("`")
}

/// A paragraph whose lines after the first begin with `indent`.
fn wrapped(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

fn sentence(text: Option<&clap::builder::StyledStr>) -> String {
    let text = escaped(&text.map(ToString::to_string).unwrap_or_default());
    match text.trim_end_matches('.') {
        "" => String::new(),
        text => format!("{text}."),
    }
}

fn codes<T: AsRef<str>>(words: impl IntoIterator<Item = T>) -> String {
    let words = words.into_iter().map(|word| format!("`{}`", word.as_ref()));
    Vec::from_iter(words).join(", ")
}

fn argument(arg: &Arg) -> String {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let names = short
        .map(|short| format!("-{short}"))
        .into_iter()
        .chain([arg.to_string()]);
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    let names = codes(names.chain(aliases.iter().map(|alias| format!("--{alias}"))));
    let help = sentence(arg.get_long_help().or(arg.get_help()));
    let mut text = format!("- {names}: {help}");
    let mut values = arg.get_possible_values();
    values.retain(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
    let takes_values = arg.get_action().takes_values();
    if takes_values && !values.is_empty() {
        text += &format!(
            " Values: {}.",
            codes(values.iter().map(|value| value.get_name()))
        );
    }
    let defaults = arg.get_default_values();
    if takes_values && !defaults.is_empty() && !arg.is_hide_default_value_set() {
        text += &format!(
            " Default: {}.",
            codes(defaults.iter().map(|one| one.to_string_lossy()))
        );
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" Environment: `{}`.", variable.display());
    }
    wrapped(text.trim_end_matches([':', ' ']), "  ")
}

/// The commands below this one, depth first, each with whether the help leaves it out.
fn below(command: &Command, is_hidden: bool) -> Vec<(&Command, bool)> {
    let inner = command
        .get_subcommands()
        .filter(|one| one.get_name() != "help" || !one.has_subcommands());
    let with_inner = |one| {
        let is_hidden = is_hidden || Command::is_hide_set(one);
        [(one, is_hidden)].into_iter().chain(below(one, is_hidden))
    };
    inner.flat_map(with_inner).collect()
}

fn section(command: &Command) -> String {
    let mut text = format!("\n### {}\n", command.get_bin_name().unwrap());
    let about = sentence(command.get_long_about().or(command.get_about()));
    for paragraph in about.split("\n\n").filter(|text| !text.is_empty()) {
        text += &format!("\n{}", wrapped(paragraph, ""));
    }
    let aliases = codes(command.get_visible_aliases());
    if !aliases.is_empty() {
        text += &format!("\nAlso named {aliases}.\n");
    }
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").lines();
    let usage: String = usage.map(|line| wrapped(line, "    ")).collect();
    text += &format!("\n```text\n{usage}```\n");
    let is_own = |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
    let arguments: String = command
        .get_arguments()
        .filter(is_own)
        .map(argument)
        .collect();
    if !arguments.is_empty() {
        text += &format!("\n{arguments}");
    }
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("\n```text\n{}\n```\n", more.to_string().trim_end());
    }
    text
}

fn page() -> String {
    let mut root = Cli::command();
    root.build();
    let commands = below(&root, false);
    let sections = |hidden: bool| -> String {
        let chosen = commands
            .iter()
            .filter(|(_, is_hidden)| *is_hidden == hidden);
        chosen.map(|(command, _)| section(command)).collect()
    };
    let mut page = format!("# krakectl\n\n<!-- Generated by `{COMMAND}`. -->\n\n{HEAD}");

    page += "\n## Commands\n\n";
    for command in root.get_subcommands().filter(|one| !one.is_hide_set()) {
        let (name, about) = (command.get_name(), sentence(command.get_about()));
        page += &wrapped(&format!("- [`{name}`](#krakectl-{name}): {about}"), "  ");
    }
    page += &sections(false);

    page += "\n## Global options\n\n";
    page.extend(root.get_arguments().map(argument));

    page += "\n## Environment variables\n\n\
        Flags override the environment, and the environment overrides the context.\n\n\
        | variable | meaning |\n| --- | --- |\n";
    let all = commands
        .iter()
        .flat_map(|(command, _)| command.get_arguments());
    let of_flags = all.filter_map(|arg| {
        Some((
            arg.get_env()?.to_str()?,
            format!("as `--{}`", arg.get_long()?),
        ))
    });
    let others = VARIABLES.map(|(name, meaning)| (name, meaning.to_owned()));
    for (name, meaning) in BTreeMap::from_iter(of_flags.chain(others)) {
        page += &format!("| `{name}` | {meaning} |\n");
    }

    page += "\n## Exit codes\n\n| code | meaning |\n| --- | --- |\n";
    for (code, meaning) in exit::TEXT
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(' '))
    {
        page += &format!("| {code} | {} |\n", meaning.trim());
    }

    page += "\n## Further commands\n\n\
        `krakectl help` does not list these. They serve other tools, and scripts that were \
        written for\nthe Python Krake.\n";
    page + &sections(true)
}

#[test]
fn the_reference_has_every_command() {
    let page = page();
    if std::env::var_os("KRAKE_WRITE").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(PAGE).is_ok_and(|stored| stored == page);
    assert!(is_current, "run: {COMMAND}");
}
