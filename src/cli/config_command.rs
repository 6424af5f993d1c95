//! `tidegate config`: writes a starter file, or prints the effective configuration or the schema.
#![allow(clippy::disallowed_methods)] // an operator command, which starts no shard

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Args, Subcommand};

use super::Exit;
use super::{iggy_connectors, report};
use crate::config::{self, Config, describe};
use crate::control::sizing::Sizing;
use crate::ops::statedir;
use crate::status::advice::shell_word;

#[derive(Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// Convert the files of Iggy's connectors runtime, and print the configuration
    Convert(iggy_connectors::ConvertArgs),
    /// Write a commented configuration with one source, and create its state directory
    Init(InitArgs),
    /// Print the effective configuration, with defaults filled in and secrets masked
    Show(ShowConfigArgs),
    /// Print the JSON Schema of the configuration, for editors
    Schema,
}

#[derive(Debug, Args)]
pub(super) struct InitArgs {
    /// The kind of the source, or outbox for a capture of an outbox table. You can also type mirror
    /// for iggy, capture for postgres_cdc, and webhook for http
    #[arg(long, value_parser = kind_parser(), ignore_case = true)]
    kind: String,
    /// The file to create, or - for standard output; an existing file is never replaced
    #[arg(long, value_name = "FILE", default_value = "tidegate.toml")]
    output: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct ShowConfigArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Print one JSON object instead of TOML
    #[arg(long)]
    json: bool,
}

fn kind_parser() -> PossibleValuesParser {
    PossibleValuesParser::new(describe::starter_names().map(|kind| {
        let synonyms = describe::KIND_SYNONYMS.iter().filter(|pair| pair.1 == kind);
        PossibleValue::new(kind).aliases(synonyms.map(|pair| pair.0))
    }))
}

impl ConfigCommand {
    pub(super) fn run(&self) -> Exit {
        let text = match self {
            Self::Convert(args) => return iggy_connectors::convert(args),
            Self::Init(args) => match init(args) {
                Ok(text) => text,
                Err(message) => return report::fail(false, Exit::Usage, &message),
            },
            Self::Show(args) => match config::read_effective(&args.config) {
                Ok((_, effective)) if args.json => effective.json(),
                Ok((plan, effective)) => sizing_comment(&plan) + &effective.toml(),
                Err(errors) => return report::fail_config(args.json, &errors),
            },
            Self::Schema => format!("{:#}", describe::schema()),
        };
        report::out(text.trim_end());
        Exit::Ok
    }
}

/// What `"auto"` amounts to here. `check` reports a plan that cannot start on this machine.
fn sizing_comment(plan: &Config) -> String {
    let files = statedir::read(&plan.daemon.state_dir).unwrap_or_default();
    Sizing::plan(plan, &files).map(|sizing| format!("# {sizing}\n")).unwrap_or_default()
}

/// Sets a random admin token, in place of the first one that is commented out. A webhook source
/// gets a token of its own, because its senders must not be able to command the daemon.
fn with_tokens(starter: &str) -> Result<String, String> {
    let admin = config::new_admin_token()?;
    let senders = config::new_admin_token()?;
    let text = starter.replacen("# token = ", &format!("token = \"{admin}\"  # or "), 1);
    Ok(text.replacen("\ntoken = \"<generated>\"", &format!("\ntoken = \"{senders}\""), 1))
}

/// Returns the text for standard output.
fn init(InitArgs { kind, output }: &InitArgs) -> Result<String, String> {
    let kind = describe::kind_called(kind).unwrap_or(kind);
    let starter = |state_dir: &str| {
        let text = describe::starter(&kind.to_ascii_lowercase(), state_dir);
        with_tokens(&text.ok_or_else(|| format!("{kind:?} is not a kind of source"))?)
    };
    if output == Path::new("-") {
        // Nothing is created, so the file names a directory that always exists.
        return starter(".");
    }
    let file = output.display();
    let failed = |why: io::Error| match why.kind() {
        io::ErrorKind::AlreadyExists => {
            format!("{file} exists and is left as it is; name another file with --output")
        }
        _ => format!("cannot write {file}: {why}; name another file with --output"),
    };
    // An absolute path finds the saved positions from any working directory.
    let state_dir = std::path::absolute(output).map_err(failed)?.with_file_name("state");
    let Some(state) = state_dir.to_str() else {
        return Err(format!("{state_dir:?} is not UTF-8; choose another directory with --output"));
    };
    let text = starter(state)?;
    // Only its owner may read the file, because passwords are written into it.
    let new = OpenOptions::new().write(true).create_new(true).mode(0o600).open(output);
    let written = new.map_err(failed)?.write_all(text.as_bytes()).map_err(failed).and_then(|()| {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(state);
        created.map_err(|why| format!("cannot create the state directory {state}: {why}"))
    });
    if written.is_err() {
        // The file would block the next attempt.
        let _ = fs::remove_file(output);
    }
    written?;
    let file = shell_word(&file.to_string());
    let is_default = output == Path::new(iggy_connectors::DEFAULT_CONFIGS[0]);
    let option = if is_default { String::new() } else { format!(" --config {file}") };
    Ok(format!(
        "wrote {file}, with an admin token and the state directory {state}\n\
         Edit its addresses and names, then:\n  \
         tidegate check{option}\n  \
         tidegate run{option}"
    ))
}
