//! The subcommands that act on one source of a running daemon: `tidegate pause`, `resume`,
//! `restart`, `snapshot`, `abandon-batch` and `acknowledge`.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use super::Error;
use super::client::DaemonClient;
use super::model::{Report, Routed, Source, Text};
use super::tables::span;
use super::target::TargetArgs;
use crate::admin::snapshot_request::{parse_column, parse_table};
use crate::cli::confirm::confirm;
use crate::cli::{Exit, report};
use crate::config::{TableName, row_condition};
use crate::pg_wire::Lsn;
use crate::status::Status;

/// Status trails a command by up to two publications. A command waits at most this long for it.
const STATUS_DELAY: Duration = Duration::from_secs(5);
/// The same on a machine that is not overloaded.
const USUAL_STATUS_DELAY: Duration = Duration::from_millis(1500);

/// The arguments of a command for one source.
#[derive(Debug, Args)]
pub(in crate::cli) struct SourceArgs {
    /// The name of the source
    source: String,
    #[command(flatten)]
    target: TargetArgs,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// The arguments of `restart`.
#[derive(Debug, Args)]
pub(in crate::cli) struct RestartArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Resume a capture although Postgres no longer has some changes or a table was renamed, and
    /// record the missing changes as a gap
    #[arg(long)]
    pub accept_gap: bool,
}

/// The arguments of `snapshot`.
#[derive(Debug, Args)]
#[command(after_help = "\
The command returns once the daemon has saved the request. `tidegate status` shows the progress,
and with --wait-caught-up waits for the end.")]
pub(in crate::cli) struct SnapshotArgs {
    /// The name of the capture
    #[arg(long, value_name = "NAME")]
    source: String,
    /// One of the capture's tables, as schema.name
    #[arg(long, value_name = "TABLE", value_parser = parse_table)]
    table: TableName,
    /// Send only the rows that meet this SQL condition
    #[arg(long = "where", value_name = "CONDITION", value_parser = row_condition)]
    condition: Option<String>,
    /// Send the rows in ascending order of this column, with NULL last; default: in key order
    #[arg(long, value_name = "COLUMN", value_parser = parse_column, conflicts_with = "truncate")]
    order_by: Option<String>,
    /// First send a TRUNCATE to every partition, so that consumers drop the rows that they have
    #[arg(long, conflicts_with = "condition")]
    truncate: bool,
    #[command(flatten)]
    target: TargetArgs,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

/// The arguments of `abandon-batch`.
#[derive(Debug, Args)]
pub(in crate::cli) struct AbandonArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Refuse unless this LSN is still the oldest held position; default: the position that the
    /// command shows
    #[arg(long, value_name = "LSN", value_parser = lsn)]
    oldest: Option<Lsn>,
    /// An LSN in the last transaction to abandon, or "current" for all transactions read; default:
    /// only the oldest batch
    #[arg(long, value_name = "LSN", value_parser = through)]
    through: Option<Through>,
    /// Do not ask for confirmation; needs --oldest, so that a repeated command loses no further
    /// rows
    #[arg(long, requires = "oldest")]
    yes: bool,
}

/// The arguments of `acknowledge`.
#[derive(Debug, Args)]
pub(in crate::cli) struct AcknowledgeArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Acknowledge only the losses up to this number, which status prints; default: all
    #[arg(long, value_name = "NUMBER")]
    through: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Through {
    Lsn(Lsn),
    Current,
}

fn lsn(text: &str) -> Result<Lsn, String> {
    text.parse::<Lsn>().map_err(|error| error.to_string())
}

fn through(text: &str) -> Result<Through, String> {
    if text == "current" { Ok(Through::Current) } else { lsn(text).map(Through::Lsn) }
}

/// Sends a command without a body.
pub(super) fn run(args: &SourceArgs, command: &str) -> Result<Exit, Error> {
    let client = DaemonClient::new(&args.target)?;
    let (status, _) = client.status(None)?;
    let before = status.source(&args.source)?;
    let restarts = ["restart", "accept-gap"].contains(&command);
    if restarts {
        super::reload::warn_of_repeats(before);
    }
    let exit =
        send(&client, (args.source.as_str(), args.json), command, "", |now| match command {
            "pause" => now.is_paused(),
            "resume" => !now.is_paused(),
            _ => !now.condition.is(Status::Error) || now.condition.since != before.condition.since,
        })?;
    if restarts && before.is_paused() {
        report::complain(&format!("{} stays paused until `tidegate resume`", args.source));
    }
    Ok(exit)
}

pub(super) fn snapshot(args: &SnapshotArgs) -> Result<Exit, Error> {
    let client = DaemonClient::new(&args.target)?;
    client.status(None)?.0.source(&args.source)?;
    let mut body = json!({"table": args.table.to_string(), "where": args.condition});
    // An older daemon refuses a field that it does not know.
    if args.truncate {
        body["truncate"] = true.into();
    }
    if let Some(column) = &args.order_by {
        body["order_by"] = column.as_str().into();
    }
    let table = Text::from(args.table.to_string());
    let begun = Instant::now();
    send(&client, (args.source.as_str(), args.json), "snapshot", &body.to_string(), |now| {
        // A small table is done again before status can show anything else.
        now.capture.iter().any(|it| it.snapshots.has_unfinished(&table))
            || begun.elapsed() > USUAL_STATUS_DELAY
    })
}

pub(super) fn abandon(args: &AbandonArgs) -> Result<Exit, Error> {
    let client = DaemonClient::new(&args.source.target)?;
    let key = &args.source.source;
    let (status, _) = client.status(None)?;
    let loss = Loss::of(&status, status.source(key)?, args.oldest, args.through)?;
    if !args.yes {
        let lines: Vec<&str> = loss.lines.iter().map(String::as_str).collect();
        let question = format!("Lose these rows of {key:?} for good?");
        let stdin = io::stdin();
        confirm(&question, &lines, stdin.is_terminal(), &mut stdin.lock())?;
    }
    // The daemon refuses if `oldest` has moved while the operator was reading.
    let body = json!({"oldest": loss.oldest.to_string(), "through": loss.through, "confirm": key});
    send(&client, (key.as_str(), args.source.json), "cdc/abandon-batch", &body.to_string(), |now| {
        oldest_held(now) != Some(loss.oldest)
    })
}

pub(super) fn acknowledge(args: &AcknowledgeArgs) -> Result<Exit, Error> {
    let SourceArgs { source, target, json: is_json } = &args.source;
    let client = DaemonClient::new(target)?;
    client.status(None)?.0.source(source)?;
    let body = json!({"through": args.through}).to_string();
    // The daemon publishes its status before it answers.
    send(&client, (source.as_str(), *is_json), "acknowledge", &body, |_| true)
}

fn oldest_held(source: &Source) -> Option<Lsn> {
    let Routed { pending, position, .. } = source.routed()?;
    let of_plugin = (source.capture.is_none() && pending.batches > 0).then_some(position);
    lsn(pending.oldest.as_ref().or(of_plugin)?).ok()
}

/// Sends a command and waits until status shows its effect, so that a `tidegate status` that
/// follows does not report the earlier state.
fn send(
    client: &DaemonClient,
    (source, is_json): (&str, bool),
    command: &str,
    body: &str,
    shows_effect: impl Fn(&Source) -> bool,
) -> Result<Exit, Error> {
    let done = client.command(source, command, body)?;
    let sent_at = Instant::now();
    while sent_at.elapsed() < STATUS_DELAY
        && let Ok((status, _)) = client.status(Some(STATUS_DELAY))
        && status.source(source).is_ok_and(|it| !shows_effect(it))
    {
        std::thread::sleep(Duration::from_millis(100));
    }
    report::out(&match is_json {
        true => json!({"source": source, "done": &*done}).to_string(),
        false => format!("{source}: {done}"),
    });
    Ok(Exit::Ok)
}

/// The range to abandon, and its description for the operator.
#[derive(Debug)]
struct Loss {
    oldest: Lsn,
    through: String,
    lines: Vec<String>,
}

impl Loss {
    fn of(
        status: &Report,
        source: &Source,
        expected: Option<Lsn>,
        through: Option<Through>,
    ) -> Result<Loss, Error> {
        let Source { key, kind, condition, .. } = source;
        let refuse = |exit, why: String| Error::Other(exit, format!("{why}; nothing was changed"));
        if !source.can_abandon() {
            let able = "only postgres_cdc and plug-ins of mode Cdc abandon batches";
            let why = format!("{key} is of kind {kind}, and {able}");
            return Err(refuse(Exit::Usage, why));
        }
        let pending = source.routed().map(|routed| &routed.pending);
        let Some((pending, oldest)) = pending.zip(oldest_held(source)) else {
            return Err(refuse(Exit::Findings, format!("{key} holds no rows")));
        };
        if let Some(expected) = expected.filter(|it| *it != oldest) {
            let why = format!("the oldest held position of {key} is {oldest}, not {expected}");
            return Err(refuse(Exit::Findings, why));
        }
        let (through, range) = match through.unwrap_or(Through::Lsn(oldest)) {
            Through::Lsn(end) if end < oldest => {
                return Err(refuse(Exit::Usage, format!("--through {end} lies before {oldest}")));
            }
            Through::Lsn(end) if end == oldest => {
                (end.to_string(), "the oldest batch, which can hold many transactions".to_owned())
            }
            Through::Lsn(end) => {
                (end.to_string(), format!("up to and including the transaction at {end}"))
            }
            Through::Current => {
                ("current".to_owned(), "all that have been read when you answer".to_owned())
            }
        };
        let batches = pending.batches;
        let bytes = HumanBytes(pending.bytes);
        let mut held = format!("held:  {batches} batch(es), {bytes}");
        let age = pending.since.as_ref().and_then(|since| status.age(since));
        held.extend(age.map(|age| format!(", for {}", span(age))));
        held.extend(pending.held_by.as_ref().map(|topic| format!(", by {topic}")));
        let mut lines = vec![format!("state: {condition}")];
        lines
            .extend((!condition.detail.is_empty()).then(|| format!("seen:  {}", condition.detail)));
        lines.push(held);
        lines.push(match source.capture.is_none() {
            true => format!("lost:  the unacked messages of the poll after {oldest}"),
            false => format!("lost:  the unacked rows of the transactions from {oldest}: {range}"),
        });
        Ok(Loss { oldest, through, lines })
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{capture, mirror, report};
    use super::*;

    #[test]
    fn the_loss_is_the_one_that_the_operator_named_and_saw() {
        let mut held = capture(16, 64, Some(0));
        held["capture"]["pending"] = json!({
            "oldest": "0/20", "batches": 3, "bytes": 900, "held_by": {"stream": "a", "topic": "b"},
        });
        let status = report([held, capture(16, 16, Some(0)), mirror(&[], None)]);
        let loss = |source: usize, oldest: Option<u64>, through| {
            Loss::of(&status, &status.sources[source], oldest.map(Lsn), through)
        };
        let least = loss(0, None, None).unwrap();
        assert_eq!((least.oldest, least.through.as_str()), (Lsn(32), "0/20"));
        assert_eq!(least.lines[1], "held:  3 batch(es), 900 B, by a/b");
        assert_eq!(loss(0, Some(32), Some(Through::Current)).unwrap().through, "current");
        for (refused, words) in [
            (loss(0, Some(16), None), "is 0/20, not 0/10"),
            (loss(0, None, Some(Through::Lsn(Lsn(31)))), "lies before 0/20"),
            (loss(1, None, None), "holds no rows"),
            (loss(2, None, None), "only postgres_cdc"),
        ] {
            assert!(refused.unwrap_err().to_string().contains(words), "{words}");
        }
    }
}
