//! Builds the *probe*, the request that begins each pass over a polled table, and parses its
//! result. The probe finds the greatest key that may be read, the open transactions, and the state
//! of the server.

use super::catalog::PolledLayout;
use super::history::Sequence;
use super::key::CursorKey;
use super::origin::ProbedWal;
use super::scan::Transaction;
use super::sql::{Statement, column, order, table_name, unprocessed, unread};
use super::tracking::{HorizonLimits, Scale};
use crate::config::PollPlan;
use crate::pg_wire::query::{Rows, quote_literal};
use crate::time::Millis;

const THIS_DATABASE: &str = "(SELECT oid FROM pg_database WHERE datname = current_database())";
/// The fields of a [`ProbedWal`]. Its start is in microseconds, because two servers can start
/// within one second.
const WAL: &str = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8, \
     CASE WHEN pg_is_in_recovery() THEN greatest((pg_control_checkpoint()).timeline_id, \
      (pg_control_recovery()).min_recovery_end_timeline) \
      ELSE ('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int END, \
     CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
      ELSE pg_current_wal_flush_lsn() END - '0/0', \
     pg_last_wal_replay_lsn() - '0/0', pg_last_wal_receive_lsn() IS NOT NULL";
/// The clocks of a standby: the commit that it has replayed last, and the time up to which it has
/// replayed everything, as far as it knows.
const REPLAY: &str = "(extract(epoch FROM coalesce(pg_last_xact_replay_timestamp(), now())) \
      * 1000)::int8, \
     CASE WHEN pg_last_wal_receive_lsn() <= pg_last_wal_replay_lsn() \
      AND EXISTS (SELECT FROM pg_stat_wal_receiver) \
      THEN (extract(epoch FROM now()) * 1000)::int8 END";
/// Whether the role's time zone repeats an hour about now.
const REPEATS_HOUR: &str = "(SELECT timezone(name, now() + interval '65 minutes') \
     - timezone(name, now() - interval '65 minutes') < interval '130 minutes' \
     FROM set_config('TimeZone', NULL, true) name)";

/// Why a standby gets no new rows from its primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StandbyHalt {
    Paused,
    Disconnected,
    /// Disconnected, but an archive may still feed it.
    Restoring,
}

/// The answer to [`statements`].
#[derive(Debug, Default)]
pub(super) struct TableProbe {
    /// `None` if the table has to be described again.
    pub oid: Option<u32>,
    pub has_null_keys: bool,
    pub sequence: Option<Sequence>,
    /// The greatest key that only the `open` transactions can still write a row below.
    pub horizon: Option<CursorKey>,
    pub open: Vec<Transaction>,
    /// The greatest key that may be sent.
    pub top: Option<CursorKey>,
    /// The greatest key that even the open transactions cannot write a row below.
    pub old: Option<CursorKey>,
    /// The oldest transaction id that is running, and the first after those that have ended.
    pub xids: Option<(u64, u64)>,
    /// The newest value that does not lie ahead.
    pub newest: Option<CursorKey>,
    pub repeats_hour: bool,
    /// See [`REPLAY`].
    pub replayed: Option<Millis>,
    pub replayed_all: Option<Millis>,
    pub halt: Option<StandbyHalt>,
    pub wal: Option<ProbedWal>,
}

impl TableProbe {
    pub fn parse(layout: &PolledLayout, answer: &[Rows]) -> TableProbe {
        let rows = |statement: usize| answer.get(statement).map_or(&[][..], |it| &it.rows[..]);
        let text = |statement, index: usize| rows(statement).first()?.get(index)?.as_deref();
        let key = |statement| {
            rows(statement)
                .first()
                .map(|row| CursorKey::of(row.iter().flatten().map(String::as_str)))
        };
        let transaction = |row: &Vec<Option<String>>| {
            Some(Transaction { virtual_id: row.first()?.clone()?, pid: row.get(1)?.clone() })
        };
        let count = |index| text(4, index)?.parse::<u64>().ok();
        let number = |index| text(4, index)?.parse::<i64>().ok();
        let is_standby = layout.tracking().is("is_standby");
        let wal = || {
            let started = number(7)?;
            let timeline = number(8)?;
            let end = number(9)?;
            let has_streamed = text(4, 11) == Some("t");
            Some(ProbedWal {
                started,
                timeline,
                end,
                is_standby,
                recovered: number(10),
                has_streamed,
            })
        };
        TableProbe {
            oid: text(0, 0).and_then(|oid| oid.parse().ok()),
            has_null_keys: has_null_keys(answer),
            sequence: rows(0).first().and_then(|facts| Sequence::parse(facts.get(2..)?)),
            horizon: key(1),
            // The transactions of a standby itself cannot write.
            open: rows(2).iter().filter(|_| !is_standby).filter_map(transaction).collect(),
            top: key(3),
            // A table with ids has another statement in this place.
            old: key(5).filter(|_| layout.rule.is_time()),
            xids: count(0).zip(count(1)),
            newest: text(4, 2).map(|value| CursorKey::of([value])),
            repeats_hour: text(4, 3) == Some("t"),
            replayed: count(4).map(Millis),
            replayed_all: count(5).map(Millis),
            halt: match text(4, 6) {
                Some("paused") => Some(StandbyHalt::Paused),
                Some("disconnected") => Some(StandbyHalt::Disconnected),
                Some("restoring") => Some(StandbyHalt::Restoring),
                _ => None,
            },
            wal: wal(),
        }
    }
}

pub(super) fn has_null_keys(answer: &[Rows]) -> bool {
    answer.first().and_then(|facts| facts.rows.first()?.get(1)?.as_deref()) == Some("t")
}

/// The statements of a probe, in an order that matters: the transactions are listed after the
/// horizon is found. `low` is the last horizon. A `backlog` above this floor is looked for too.
pub(super) fn statements(
    (plan, layout): (&PollPlan, &PolledLayout),
    low: Option<&CursorKey>,
    limits: HorizonLimits<'_>,
    backlog: Option<Option<&CursorKey>>,
) -> Vec<Statement> {
    let rule = &layout.rule;
    let facts = Statement::plain(facts(layout));
    if plan.is_destructive() {
        return vec![facts, greatest_key(layout, low, |_| "true".into())];
    }
    let mut statements = vec![
        facts,
        greatest_key(layout, low, |query| rule.passable(query, layout, limits)),
        Statement::plain(open_transactions(layout)),
        greatest_key(layout, low, |_| rule.readable(layout)),
        Statement::plain(server_state(layout, limits)),
    ];
    if let Some(floor) = backlog.filter(|_| rule.is_time() && !layout.tracking().is("is_standby")) {
        let before = rule.before(layout, &oldest_start(layout));
        statements.push(greatest_key(layout, floor, |query| {
            format!("{} AND {before}", rule.passable(query, layout, limits))
        }));
    }
    statements
}

fn greatest_key(
    layout: &PolledLayout,
    low: Option<&CursorKey>,
    condition: impl FnOnce(&mut Statement) -> String,
) -> Statement {
    let mut query = Statement::default();
    let table = table_name(&layout.table);
    let filter = format!("{} AND {}", unread(&mut query, layout, low), condition(&mut query));
    let key = order(layout).join(", ");
    let descending = order(layout).join(" DESC, ");
    query.sql = format!("SELECT {key} FROM {table} t {filter} ORDER BY {descending} DESC LIMIT 1");
    query
}

/// The table's OID, whether a key is NULL, and the state of the sequence.
fn facts(layout: &PolledLayout) -> String {
    let table = table_name(&layout.table);
    let nullable = layout.key.iter().filter(|it| !it.is("attnotnull"));
    let pending = layout.processed.as_ref().map_or("true".into(), unprocessed);
    let exists = |it| {
        format!(" OR EXISTS (SELECT FROM {table} t WHERE {} IS NULL AND {pending})", column(it))
    };
    let has_nulls: String = nullable.map(exists).collect();
    let name = quote_literal(&table);
    let sequence = sequence_state(layout).unwrap_or_default();
    // Locks the table before its sequence, in the order of DROP TABLE and TRUNCATE.
    let lock = format!("EXISTS (SELECT FROM {table} WHERE false)");
    let oid = if_unchanged(layout, &format!("to_regclass({name})::oid"));
    format!("SELECT {oid}, {lock}{has_nulls}{sequence}")
}

/// Further columns with the state of an increasing sequence. `pg_sequence_last_value` would take
/// the lock by which a probe recognizes a writer.
fn sequence_state(layout: &PolledLayout) -> Option<String> {
    let tracking = layout.tracking();
    let oid = layout.identity.oid;
    let sequence = layout.sequence().filter(|_| tracking.is("is_increasing"))?;
    let select = |name| format!("(SELECT last_value::numeric - (NOT is_called)::int FROM {name})");
    let last = tracking.get("readable_sequence").map_or_else(|| "NULL".into(), select);
    Some(format!(
        ", {last}, pg_relation_filenode({oid}::oid), pg_relation_filenode({sequence}::oid), \
         (SELECT atttypid FROM pg_attribute WHERE attrelid = {oid}::oid AND attnum = {})",
        tracking.number("attnum")?
    ))
}

/// The `oid`, or NULL after a change that a page does not show: of the server's role, of the key's
/// definition, or of the columns of a table whose pages name them.
fn if_unchanged(layout: &PolledLayout, oid: &str) -> String {
    let list =
        |texts: Vec<&str>| texts.into_iter().map(quote_literal).collect::<Vec<_>>().join(", ");
    let mut same = format!(
        "pg_is_in_recovery() = {} AND ARRAY(SELECT {} FROM pg_attribute a WHERE attrelid = {oid}) \
         @> ARRAY[{}]",
        layout.tracking().is("is_standby"),
        super::catalog::DEFINITION,
        list(layout.key.iter().map(|it| it.text("definition")).collect()),
    );
    let not_null = layout.key.iter().filter(|it| it.is("attnotnull"));
    same += &format!(
        " AND ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = {oid} \
         AND attnotnull) @> ARRAY[{}]::text[]",
        list(not_null.map(|it| it.name()).collect()),
    );
    if !layout.filter.is_empty() {
        same += &format!(
            " AND ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = {oid} \
             AND attnum > 0 AND NOT attisdropped ORDER BY attnum) = ARRAY[{}]",
            list(layout.columns.iter().map(|it| it.name()).collect()),
        );
    }
    format!("CASE WHEN {same} THEN {oid} END")
}

/// The transactions that may hold a tracking value. With a sequence, those are its users and the
/// table's writers. Otherwise any transaction of a user in this database may write its `now()`.
fn open_transactions(layout: &PolledLayout) -> String {
    let writes = format!("l.mode = 'RowExclusiveLock' AND l.database = {THIS_DATABASE}");
    let condition = match layout.sequence() {
        Some(sequence) => {
            format!("{writes} AND l.relation IN ({}, {sequence})", layout.identity.oid)
        }
        None => format!(
            "l.pid IS NULL AND {writes} OR l.locktype = 'virtualxid' AND l.mode = 'ExclusiveLock' \
             AND l.pid <> pg_backend_pid() AND NOT EXISTS (SELECT FROM pg_stat_get_activity(NULL) \
             a WHERE a.pid = l.pid AND (a.datid IS DISTINCT FROM {THIS_DATABASE} \
             OR a.usesysid IS NULL OR a.application_name = 'pg_dump'))"
        ),
    };
    format!("SELECT DISTINCT l.virtualtransaction, l.pid FROM pg_locks l WHERE {condition}")
}

/// A time before the start of every transaction that is open, or about to appear in `pg_locks`.
/// The start of another role's transaction is hidden, and that of a prepared one unknown.
fn oldest_start(layout: &PolledLayout) -> String {
    format!(
        "least(now() - interval '5 seconds', (SELECT min(CASE WHEN o.pid IS NULL THEN '-infinity' \
         ELSE coalesce(s.xact_start, s.backend_start, pg_postmaster_start_time()) END) \
         FROM ({}) o LEFT JOIN pg_stat_get_activity(NULL) s ON s.pid = o.pid))",
        open_transactions(layout)
    )
}

/// A [`StandbyHalt`]. Every role sees whether a WAL receiver is connected, which it stays while the
/// primary is idle. A standby that only reads an archive has no received position.
fn halt(layout: &PolledLayout) -> String {
    let facts = layout.tracking();
    if !facts.is("is_standby") || !facts.is("may_read_wal") {
        return "NULL".into();
    }
    let is_paused = if facts.is("may_see_pause") { "pg_is_wal_replay_paused()" } else { "false" };
    format!(
        "CASE WHEN NOT pg_is_in_recovery() THEN NULL WHEN {is_paused} THEN 'paused' \
         WHEN pg_last_wal_receive_lsn() IS NULL OR EXISTS (SELECT FROM pg_stat_wal_receiver) \
         THEN NULL WHEN current_setting('restore_command') = '' THEN 'disconnected' \
         ELSE 'restoring' END"
    )
}

/// The fields of a [`TableProbe`] from `xids` on.
fn server_state(layout: &PolledLayout, limits: HorizonLimits<'_>) -> String {
    let rule = &layout.rule;
    let facts = layout.tracking();
    let is_aged = !rule.look_back.is_zero() || matches!(rule.scale, Scale::Local | Scale::Date);
    let newest =
        is_aged.then(|| rule.newest(layout, HorizonLimits { recent_rows: None, ..limits }));
    let reuses_values = matches!(rule.scale, Scale::Integer | Scale::Numeric);
    format!(
        "SELECT pg_snapshot_xmin(it), pg_snapshot_xmax(it), {}, {}, {}, {}, {} \
         FROM pg_current_snapshot() it",
        newest.as_deref().unwrap_or("NULL"),
        if rule.scale == Scale::Local && limits.is_full { REPEATS_HOUR } else { "false" },
        if facts.is("is_standby") { REPLAY } else { "NULL, NULL" },
        halt(layout),
        if reuses_values && facts.is("may_read_wal") { WAL } else { "NULL" },
    )
}
