//! The options that follow from the table of settings.

use bellwether_types::vm::settings::{Effect, Group, Setting, Shape, Value, Values, table};
use clap::{Arg, ArgMatches, Args, Command, Error, FromArgMatches};

/// The heading of the options of `bell vm set` that wait for a stop.
pub const PENDING_HEADING: &str =
    "Hardware (applied after the next stop, or immediately if the VM is stopped)";

/// The settings that a command line gives, for a new VM or for an existing one.
#[derive(Debug, Default)]
pub struct SettingArgs<const IS_NEW: bool>(pub Values);

pub type NewSettings = SettingArgs<true>;
pub type ChangedSettings = SettingArgs<false>;

impl<const IS_NEW: bool> Args for SettingArgs<IS_NEW> {
    fn augment_args(command: Command) -> Command {
        command.args(with_flags(IS_NEW).map(if IS_NEW { for_new_vm } else { for_existing_vm }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const IS_NEW: bool> FromArgMatches for SettingArgs<IS_NEW> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        for setting in with_flags(IS_NEW) {
            if let Some(value) = matches.get_one::<Value>(setting.name) {
                self.0.insert(setting, value.clone());
            }
        }
        Ok(())
    }
}

fn with_flags(is_new: bool) -> impl Iterator<Item = &'static Setting> {
    let all = table::ALL.iter().copied();
    all.filter(move |it| it.flag.is_some() && (is_new || it.effect != Effect::Creation))
}

fn for_new_vm(setting: &'static Setting) -> Arg {
    if *setting == table::MEMORY {
        let note = format!(" [default with --image: {}]", setting.default);
        return option(setting, &note).required_unless_present_any(["file", "image"]);
    }
    let note = match setting.default {
        "" => String::new(),
        default => format!(" [default: {default}]"),
    };
    // Without the equals sign, a switch would take the VM's name for its value.
    option(setting, &note).require_equals(setting.kind.shape == Shape::Switch)
}

fn for_existing_vm(setting: &'static Setting) -> Arg {
    let mut arg = if setting.kind.shape == Shape::RemovableText {
        let parse = move |text: &str| setting.parse(if text == "none" { "" } else { text });
        option(setting, "; `none` removes it").value_parser(parse)
    } else {
        option(setting, "")
    };
    // Otherwise an empty shell variable would turn a switch on. `--secure-boot` was released with an optional value.
    if setting.kind.shape == Shape::Switch && *setting != table::SECURE_BOOT {
        arg = arg.num_args(1);
    }
    if setting.effect == Effect::NextStop {
        arg = arg.help_heading(PENDING_HEADING);
    }
    arg
}

/// `note` is added to the first line of the help.
fn option(setting: &'static Setting, note: &str) -> Arg {
    let summary = format!("{}{note}", setting.summary());
    let mut arg = Arg::new(setting.name)
        .long(setting.flag.unwrap_or(setting.name))
        .value_name(setting.kind.value_name)
        .value_parser(move |text: &str| setting.parse(text))
        .allow_hyphen_values(*setting == table::CMDLINE)
        .help_heading(heading(setting.group));
    if let Some((_, details)) = setting.help.split_once('\n') {
        arg = arg.long_help(format!("{summary}\n{details}"));
    }
    if setting.kind.shape == Shape::Switch {
        arg = arg.num_args(0..=1).default_missing_value("on");
    }
    arg.help(summary)
}

fn heading(group: Group) -> &'static str {
    match group {
        Group::Pc => "PC hardware",
        Group::Resources => "CPU time and memory use",
        Group::Rules => "Rules",
        Group::Guest => "Tags and guest services",
        _ => "Hardware",
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::vm::settings::{InPool, Purpose};
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, VmCommand};

    const PAGE_HEAD: &str = "# VM settings

<!-- Generated from the table of settings. -->

These are the settings of a VM that have a single value. The key is that of a [specification](vm-specification.md), of a
[definition](apply.md#definitions-of-vms) and of Terraform. The option is that of `bell vm create` and `bell vm set`.
Clones, restores, replicas and test copies keep a setting, unless its row names them.

Defaults and examples are written as for an option. A specification, and a `[[vms]]` entry of `bell apply`, differ in two
ways: the keys that are marked with `hardware.` belong in the table `hardware`, and a switch is `true` or `false` instead
of `on` or `off`, as in `hardware = { tpm = true }`. Definitions and Terraform have no such table.

| key | option | meaning | default | example | takes effect | not kept by | a role on a pool | cluster version |
|---|---|---|---|---|---|---|---|---|
";

    #[test]
    fn a_switch_of_an_existing_vm_needs_its_value() {
        let parses = |flag| Cli::try_parse_from(["bell", "vm", "set", "web", flag]).is_ok();
        assert!(!parses("--tpm") && !parses("--hyperv"));
        assert!(parses("--tpm=on") && parses("--secure-boot"));
    }

    fn row(setting: &Setting) -> String {
        let code = |text: &str| if text.is_empty() { String::new() } else { format!("`{text}`") };
        let effect = match setting.effect {
            Effect::Live => "at once",
            Effect::NextStop => "after the next stop",
            _ => "in a new VM",
        };
        let mut losers = Vec::new();
        for (purpose, name) in [
            (Purpose::Clone, "clone"),
            (Purpose::Restore, "restore"),
            (Purpose::RestoreAs, "`restore --as`"),
            (Purpose::Replica, "replica"),
            (Purpose::Test, "test copy"),
        ] {
            if !setting.kept_by.contains(&purpose) {
                losers.push(name);
            }
        }
        let in_pool = match setting.in_pool {
            InPool::Any => String::new(),
            InPool::NoRaise => "cannot raise it".into(),
            InPool::NoRaiseAbove(most) => format!("cannot raise it above {most}"),
            InPool::OnlyStricter => "cannot raise or remove it".into(),
            _ => "cannot change it".into(),
        };
        let section = if setting.group == Group::Pc { "(`hardware.`) " } else { "" };
        let cells = [
            format!("{section}{}", code(setting.name)),
            setting.flag.map(|flag| format!("`--{flag}`")).unwrap_or_default(),
            setting.summary().into(),
            code(setting.default),
            code(setting.example),
            effect.into(),
            losers.join(", "),
            in_pool,
            setting.version.to_string(),
        ];
        format!("| {} |\n", cells.join(" | "))
    }

    #[test]
    fn the_reference_marks_the_keys_of_the_table_hardware() {
        assert!(row(&table::TPM).starts_with("| (`hardware.`) `tpm` |"));
        assert!(row(&table::VCPUS).starts_with("| `vcpus` |"));
    }

    #[test]
    fn the_reference_page_of_settings_matches_the_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/vm-settings.md");
        let generated =
            PAGE_HEAD.to_owned() + &String::from_iter(table::ALL.iter().copied().map(row));
        if std::env::var_os("BELLWETHER_BLESS").is_some() {
            std::fs::write(path, &generated).unwrap();
        }
        let is_current = std::fs::read_to_string(path).is_ok_and(|page| page == generated);
        assert!(is_current, "{path} is out of date; run this test with BELLWETHER_BLESS=1");
    }

    fn given(line: &str) -> Values {
        match Cli::try_parse_from(line.split(' ')).unwrap().command {
            crate::args::Command::Vm(VmCommand::Create(args)) => args.settings.0,
            crate::args::Command::Vm(VmCommand::Set(args)) => args.settings.0,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn create_and_set_take_every_setting_that_has_an_option() {
        for setting in with_flags(false) {
            let option = format!("--{}={}", setting.flag.unwrap(), setting.example);
            for command in ["bell vm create web --image debian", "bell vm set web"] {
                let values = given(&format!("{command} {option}"));
                assert_eq!(values.get(setting), setting.parse(setting.example).ok().as_ref());
            }
        }
    }

    #[test]
    fn only_set_takes_none_for_an_empty_text() {
        for (command, text) in [("create web --memory 1G", "none"), ("set web", "")] {
            let values = given(&format!("bell vm {command} --cmdline none"));
            assert_eq!(values.get(&table::CMDLINE), Some(&Value::Text(text.into())));
        }
    }
}
