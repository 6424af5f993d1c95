//! Finds the configuration that a command reads: the file of `--config`, the files of Iggy's
//! connectors runtime with `--iggy-connectors`, or else a default file. It also implements
//! `tidegate config convert`, which prints the runtime's files in our format.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, value_parser};

use super::{Exit, report};
use crate::config::Risk;
use crate::config::iggy_connectors::{self, Validated};

const FLAG: &str = "iggy-connectors";
const RISK_FLAG: &str = "accept-risk";
const RISK_HELP: &str = "Accept this risk in the files of Iggy's connectors runtime; repeatable";

#[derive(Debug, Args)]
pub(super) struct ConvertArgs {
    /// The file of Iggy's connectors runtime; the default is $IGGY_CONNECTORS_CONFIG_PATH
    #[arg(long = FLAG, value_name = "FILE", num_args = 0..=1)]
    runtime: Option<PathBuf>,
    #[arg(long = RISK_FLAG, value_name = "CODE", help = RISK_HELP, value_parser = risk_parser(),
          hide_possible_values = true)]
    risks: Vec<Risk>,
}

fn risk_parser() -> impl TypedValueParser<Value = Risk> {
    let codes = PossibleValuesParser::new(Risk::all().map(Risk::code));
    codes.map(|code: String| Risk::of_code(&code).expect("the parser takes only codes"))
}

fn risk_flag() -> Arg {
    let flag = Arg::new(RISK_FLAG).long(RISK_FLAG).value_name("CODE").help(RISK_HELP);
    flag.value_parser(risk_parser()).hide_possible_values(true).action(ArgAction::Append)
}

/// Adds the flag and `--accept-risk` to every command that has `--config`.
pub(super) fn add_flag(program: Command) -> Command {
    change_configured(program, &|command| {
        let help = "In place of --config: the file of Iggy's connectors runtime; without FILE, \
                    $IGGY_CONNECTORS_CONFIG_PATH";
        let has_admin = command.get_arguments().any(|it| it.get_id() == "admin");
        let flag = Arg::new(FLAG).long(FLAG).value_name("FILE").help(help).num_args(0..=1);
        let others = ["config"].into_iter().chain(has_admin.then_some("admin"));
        command
            .mut_arg("config", |config| {
                let help = config.get_help().map(ToString::to_string).unwrap_or_default();
                config.required(false).help(format!("{help}; {DEFAULT_CONFIG_HELP}"))
            })
            .arg(flag.value_parser(value_parser!(PathBuf)).conflicts_with_all(others.clone()))
            // clap waives a requirement that conflicts with another argument.
            .arg(risk_flag().requires(FLAG).conflicts_with_all(others))
    })
}

/// Parses a command line. The flag sets `config` to a path that `Config::load` translates. Without
/// it and `--admin`, `config` has a default.
pub(super) fn parse(program: Command, arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let matches = program.clone().try_get_matches_from(arguments)?;
    let last = super::command::innermost(&matches);
    let has = |name: &str| last.ids().any(|id| id == name);
    let path: &'static Path = if has(FLAG) {
        let file = last.get_one::<PathBuf>(FLAG).cloned().unwrap_or_default();
        let risks = Vec::from_iter(last.get_many::<Risk>(RISK_FLAG).into_iter().flatten().copied());
        // clap takes only a static default.
        Box::leak(iggy_connectors::marked(&file, &risks).into_boxed_path())
    } else if has("config") || has("admin") || !takes_config(&program, &matches) {
        return Ok(matches);
    } else {
        let missing = |text: String| clap::Error::raw(ErrorKind::MissingRequiredArgument, text);
        default_config().map_err(missing)?
    };
    let default = |it: Command| it.mut_arg("config", |it| it.default_value(path.as_os_str()));
    change_configured(program, &default).try_get_matches_from(arguments)
}

fn takes_config(command: &Command, matches: &ArgMatches) -> bool {
    match matches.subcommand().and_then(|(name, next)| Some((command.find_subcommand(name)?, next)))
    {
        Some((command, next)) => takes_config(command, next),
        None => command.get_arguments().any(|it| it.get_id() == "config"),
    }
}

fn change_configured(command: Command, change: &dyn Fn(Command) -> Command) -> Command {
    let command = command.mut_subcommands(|it| change_configured(it, change));
    let is_configured = command.get_arguments().any(|it| it.get_id() == "config");
    if is_configured { change(command) } else { command }
}

/// Prints the translation. It lacks the refused sources, which decide the exit code.
pub(super) fn convert(args: &ConvertArgs) -> Exit {
    let file = args.runtime.clone().unwrap_or_default();
    let Validated { config, text, variables } =
        match iggy_connectors::load(&file, &args.risks, true) {
            Ok(validated) => validated,
            Err(errors) => return report::fail_config(false, &errors),
        };
    report::out("# Translated from the files of Iggy's connectors runtime. state_dir must exist.");
    for name in variables {
        report::out(&format!("# Needs the variable {name:?}."));
    }
    for source in &config.refused {
        report::out(&format!("# The source {} is refused and left out.", source.key));
    }
    report::out(&format!("\n{}", text.expose()));
    config.warnings.iter().for_each(|warning| report::complain(&format!("warning: {warning}")));
    config.refusals().map_or(Exit::Ok, |errors| report::fail_config(false, &errors))
}

/// In the order of the search. The second is the file of the Debian package.
pub(super) const DEFAULT_CONFIGS: [&str; 2] = ["tidegate.toml", "/etc/tidegate/tidegate.toml"];
const DEFAULT_CONFIG_HELP: &str = "default: ./tidegate.toml, or else /etc/tidegate/tidegate.toml";

/// A file that exists and cannot be read is chosen too, so that no other daemon is addressed.
#[allow(clippy::disallowed_methods, reason = "looks for a file before any shard runs")]
pub(super) fn default_config() -> Result<&'static Path, String> {
    let is_absent = |path: &Path| {
        path.symlink_metadata().is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound)
    };
    DEFAULT_CONFIGS.into_iter().map(Path::new).find(|path| !is_absent(path)).ok_or_else(|| {
        format!(
            "there is neither ./{} nor {}; name the file with --config FILE, or write one with \
             `tidegate config init --kind KIND`\n",
            DEFAULT_CONFIGS[0], DEFAULT_CONFIGS[1]
        )
    })
}
