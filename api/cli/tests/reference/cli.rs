//! The command and configuration references, generated from the command-line definition.

use clap::{Arg, ArgAction, Command};

use super::table;

pub(crate) fn commands() -> String {
    let root = built_command();
    let mut all = Vec::new();
    collect(&root, &mut all);
    let index = visible_subcommands(&root).map(|command| {
        let name = command.get_name();
        let about = command.get_about().map(ToString::to_string);
        [
            format!("[`waxseal {name}`](#waxseal-{name})"),
            about.unwrap_or_default(),
        ]
    });
    let mut page = "# Command reference\n\nThis page lists every `waxseal` command. Add `--help` \
                    to a command to see the same text in your terminal.\n"
        .to_owned();
    page += &table(["Command", "Description"], index);
    page.extend(all.into_iter().map(section));
    page
}

fn built_command() -> Command {
    let mut command = waxseal::command();
    command.build();
    command
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let is_visible = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    command.get_subcommands().filter(is_visible)
}

fn collect<'c>(command: &'c Command, all: &mut Vec<&'c Command>) {
    all.push(command);
    visible_subcommands(command).for_each(|subcommand| collect(subcommand, all));
}

fn section(command: &Command) -> String {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let depth = if name.split(' ').count() > 2 { 3 } else { 2 };
    let about = command.get_long_about().or(command.get_about());
    let about = about.map(ToString::to_string).unwrap_or_default();
    let usage = command.clone().render_usage().to_string();
    let mut text = format!(
        "\n{} {name}\n\n{}\n\n```text\n{usage}\n```\n",
        "#".repeat(depth),
        about.trim()
    );
    let aliases: Vec<_> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        text += &format!("\nAlias: `{}`\n", aliases.join("`, `"));
    }
    // Global flags are listed once, under `waxseal`.
    let args = visible_args(command).filter(|arg| name == "waxseal" || !arg.is_global_set());
    let rows = args.map(|arg| [syntax(arg), description(arg)]);
    text += &table(["Argument", "Description"], rows);
    if let Some(more) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("\n```text\n{more}\n```\n");
    }
    text
}

fn visible_args(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_visible = |arg: &&Arg| !arg.is_hide_set() && arg.get_id() != "help";
    command.get_arguments().filter(is_visible)
}

fn syntax(arg: &Arg) -> String {
    match (arg.get_short(), arg.get_long()) {
        (Some(short), Some(_)) => format!("`-{short}`, `{arg}`"),
        _ => format!("`{arg}`"),
    }
}

fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let mut text = help.map(ToString::to_string).unwrap_or_default();
    if !arg.get_action().takes_values() {
        return text;
    }
    let values = arg.get_possible_values();
    for value in values.iter().filter(|value| !value.is_hide_set()) {
        text += &format!("<br>`{}`", value.get_name());
        text.extend(value.get_help().map(|help| format!(": {help}")));
    }
    for default in arg.get_default_values() {
        text += &format!("<br>Default: `{}`", default.display());
    }
    text
}

pub(crate) fn configuration() -> String {
    let root = built_command();
    let daemon = root.find_subcommand("daemon").expect("a daemon command");
    let key_for = |arg: &Arg| {
        let flag = arg.get_long()?;
        let plural = format!("{flag}s").replace("ys", "ies");
        let mut keys = waxseal::CONFIG_KEYS.into_iter();
        keys.find(|key| *key == flag || *key == plural)
    };
    let settings: Vec<_> = visible_args(daemon)
        .filter_map(|arg| {
            let is_list = matches!(arg.get_action(), ArgAction::Append);
            let suffix = if is_list { " (list)" } else { "" };
            let key = format!("`{}`{suffix}", key_for(arg)?);
            Some([key, syntax(arg), description(arg)])
        })
        .collect();
    let template = include_str!("configuration.template");
    let keys = waxseal::CONFIG_KEYS.into_iter();
    let without_flag = keys.filter(|key| template.contains(&format!("\n| `{key}` |")));
    assert_eq!(
        settings.len() + without_flag.count(),
        waxseal::CONFIG_KEYS.len(),
        "every key has a flag or a row in the template"
    );
    let flags = visible_args(daemon).filter(|arg| key_for(arg).is_none());
    let flags = flags.map(|arg| [syntax(arg), description(arg)]);
    template
        .replace(
            "{settings}\n",
            &table(["Key", "Flag", "Description"], settings),
        )
        .replace("{flags}\n", &table(["Flag", "Description"], flags))
}
