//! `tidegate migrate`: the arguments. [`crate::ops::migrate`] does the work, and [`display`] shows
//! it.

mod display;
mod text;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser};
use clap::{Args, ValueEnum};

use self::display::TerminalDisplay;
use super::remote::{DaemonFlags, SourceHandle};
use super::{Exit, report};
use crate::clear_text;
use crate::config::{Secrets, SystemSecrets, value};
use crate::ops::exit::CommandError;
use crate::ops::migrate::directory::{MigrationDir, MigrationSettings, SOURCE};
use crate::ops::migrate::{MigrationGoal, MigrationRequest, migrate};
use crate::secret::Secret;
use crate::status::readiness::ConcernKind;

/// Arguments of `tidegate migrate`.
#[derive(Debug, Args)]
pub(super) struct MigrateArgs {
    /// The old cluster, as iggy://user:password@host:port; default: $TIDEGATE_FROM, or else the
    /// cluster used last time
    #[arg(long, value_name = "CONNECTION")]
    from: Option<String>,
    /// The new cluster; default: $TIDEGATE_TO, or else the cluster used last time
    #[arg(long, value_name = "CONNECTION")]
    to: Option<String>,
    /// The directory for the migration's configuration and state
    #[arg(long, value_name = "DIR", default_value = "tidegate-migration")]
    dir: PathBuf,
    /// Copy only these topics; * matches any text, and STREAM alone means STREAM/*; repeatable
    #[arg(long, value_name = "STREAM/TOPIC")]
    include: Vec<String>,
    /// Leave these topics out; an empty pattern forgets those of earlier runs; repeatable
    #[arg(long, value_name = "STREAM/TOPIC")]
    exclude: Vec<String>,
    /// Also move the offsets of this standalone consumer, given by name or numeric id; repeatable
    #[arg(long, value_name = "NAME")]
    consumer: Vec<String>,
    /// Create the users that the new cluster lacks; each line of the file is user:password
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Show what would move and what would differ; change nothing
    #[arg(long)]
    dry_run: bool,
    /// Keep copying and comparing until Ctrl-C
    #[arg(long, conflicts_with_all = ["finish", "accept_loss"])]
    follow: bool,
    /// After the clients have stopped: copy the rest, move the consumer offsets, and cut over
    #[arg(long)]
    finish: bool,
    /// Accept the loss of messages that the old cluster removed before they were copied
    #[arg(long)]
    accept_loss: bool,
    /// Accept this risk or kind of difference, by the code that the command prints; repeatable
    #[arg(long, value_name = "CODE", value_parser = risk_codes(), value_delimiter = ',')]
    #[arg(hide_possible_values = true)]
    accept_risk: Vec<String>,
    /// Fail if a step makes no progress for this long
    #[arg(long, value_name = "DURATION", value_parser = value::duration, default_value = "2m")]
    timeout: Duration,
    /// How long the old cluster must receive no messages before --finish cuts over
    #[arg(long, value_name = "DURATION", value_parser = value::duration, default_value = "5s")]
    quiet_period: Duration,
    /// Print the result of each pass as one JSON object
    #[arg(long)]
    json: bool,
    /// The parser would quote a stray argument in its error, and that may contain a password.
    #[arg(hide = true)]
    stray: Vec<String>,
}

pub(super) fn run(args: &MigrateArgs) -> Exit {
    report::exit_or_fail(args.json, perform(args))
}

fn perform(args: &MigrateArgs) -> Result<Exit, CommandError> {
    if !args.stray.is_empty() {
        let why = "an argument belongs to no option; name the clusters with --from and --to, and \
                   quote each pattern, so that the shell does not expand it";
        return Err(CommandError::Other(Exit::Usage, why.to_owned()));
    }
    let dir = MigrationDir::new(&args.dir)?;
    let config_file = dir.config_file();
    let is_json = args.json;
    let request = MigrationRequest {
        dir: &dir,
        settings: MigrationSettings {
            from: connection_string(args.from.as_deref(), "TIDEGATE_FROM"),
            to: connection_string(args.to.as_deref(), "TIDEGATE_TO"),
            include: args.include.iter().map(|it| split_pattern(it)).collect(),
            exclude: args.exclude.iter().map(|it| split_pattern(it)).collect(),
            consumers: args.consumer.clone(),
            users: args.users.clone(),
            accepted_risk: args.accept_risk.iter().find(|it| *it == clear_text::CODE).cloned(),
        },
        goal: match (args.finish, args.follow) {
            (true, _) => MigrationGoal::Finish,
            (false, true) => MigrationGoal::Follow,
            (false, false) => MigrationGoal::OnePass,
        },
        is_dry_run: args.dry_run,
        accepts_losses: args.accept_loss,
        accepted: args.accept_risk.iter().flat_map(|it| ConcernKind::from_str(it, false)).collect(),
        timeout: args.timeout,
        quiet_period: args.quiet_period,
        connect: &|| SourceHandle::connect(SOURCE, &config_file, &DaemonFlags::default()),
        on_stall: Arc::new(move || end_stalled(is_json)),
    };
    migrate(&request, &mut TerminalDisplay::new(is_json, request.goal, &dir))
}

fn risk_codes() -> PossibleValuesParser {
    let kinds = ConcernKind::value_variants().iter().filter_map(ValueEnum::to_possible_value);
    PossibleValuesParser::new(kinds.chain([PossibleValue::new(clear_text::CODE)]))
}

fn end_stalled(is_json: bool) {
    let why = "a step has stood still for longer than --timeout, because a cluster answers too \
               slowly; check both clusters and the network, or raise --timeout, and repeat this \
               command";
    std::process::exit(report::fail(is_json, Exit::Peer, why).code().into());
}

fn connection_string(flag: Option<&str>, variable: &str) -> Option<Secret> {
    flag.map(Secret::from).or_else(|| SystemSecrets.env(variable).ok().map(Secret::from))
}

/// Splits at the first slash, so only a topic's name can contain one. A `*` matches it in either.
fn split_pattern(text: &str) -> (String, String) {
    let (stream, topic) = text.split_once('/').unwrap_or((text, "*"));
    (stream.to_owned(), topic.to_owned())
}
