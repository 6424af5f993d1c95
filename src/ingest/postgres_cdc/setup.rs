//! The set-up of a capture: a state machine that issues one query at a time on two sessions, until
//! the stream can start.
//!
//! The order of steps matters. All checks run before anything is created. The publication is
//! created before the slot, because a slot decodes with the catalog as of each change. The position
//! of a new slot is saved before streaming starts. Any mismatch with the saved state or the
//! configuration is refused by name. A slot is never taken from another client, silently recreated,
//! or dropped.
//!
//! Check mode runs the same queries, changes nothing, and keeps all findings.

mod additions;
mod blockers;
mod claim;
mod column_rules;
mod detached;
mod exclusions;
pub(super) mod facts;
pub(crate) mod failover;
pub(crate) mod fixes;
#[cfg(test)]
pub mod fixture;
mod moves;
mod names;
mod ownership;
mod publication;
mod published;
mod resume;
mod sql;
mod step;
#[cfg(test)]
mod tests;
mod trouble;
mod validate;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use super::columns::guard::TableColumns;
use super::columns::history::ColumnHistory;
use super::lineage;
use super::position::{Timelines, config_hash};
use super::schemas::{SchemaInventory, SchemaSelection, matches_schemas};
use super::unwritable::{self, UnwritableTable};
use crate::config::{Decoder, TableName};
use crate::ingest::postgres::relation::Domain;
use crate::pg_wire::query::Rows;
use crate::pg_wire::replication::{
    Identity, SlotCreated, SlotOptions, create_slot_sql, enable_failover_sql, identify_system,
    read_timeline_history, start_replication_sql, timeline_history_sql,
};
use crate::pg_wire::{Lsn, PgWireError, ServerError, money};
use crate::statefile::guarded::GuardedTable;

use crate::config::ColumnRules;
use column_rules::ColumnCheck;
use facts::{ColumnFact, Publication, Published, Server, Slot, Table};
use publication::PublicationChange;
use sql::QueriedTables;

pub use crate::ingest::postgres::finding::{Finding, Level};
pub use claim::SlotOwnership;
pub(super) use facts::{read_all, result_set};
pub(crate) use moves::RowMoves;
pub(crate) use names::{MissedTable, TableNameQuery};
pub(super) use ownership::TableOwner;
pub(super) use publication::is_own_sql;
pub(super) use published::{IS_COLUMN_SENT, published_tables};
pub use resume::{Gap, Saved};
pub use sql::watch_sql;
pub(super) use sql::{LOCK_TIMEOUT, WAL_END, name_row};
pub use step::{QueryRequest, RoutedBy, Session, SetupDone, SetupSettings, Step};
pub use trouble::Poison;
pub(crate) use trouble::{of_encoding_error, of_lasting_error, of_skipped_changes};
pub(crate) use validate::UnseenColumns;
pub(super) use validate::few;
pub use watch::Watch;

/// The set-up state machine.
#[derive(Debug)]
pub struct Setup {
    options: SetupSettings,
    state: SetupState,
    server: Option<Server>,
    identity: Option<Identity>,
    timelines: Timelines,
    slot: Option<Slot>,
    publications: Vec<Publication>,
    published: Vec<Published>,
    inventory: SchemaInventory,
    change: PublicationChange,
    tables: Vec<Table>,
    unwritable: Vec<UnwritableTable>,
    columns: Vec<ColumnFact>,
    column_check: ColumnCheck,
    findings: Vec<Finding>,
    gap: Option<Gap>,
    waited: Duration,
    looks: u32,
}

type StepResult = Result<Step, Finding>;
type SetupAnswer = Result<Vec<Rows>, ServerError>;

impl Setup {
    /// Creates the state machine. Start it with [`Setup::begin`].
    pub fn new(options: SetupSettings) -> Setup {
        Setup {
            options,
            state: SetupState::Server,
            server: None,
            identity: None,
            timelines: Timelines::only(0),
            slot: None,
            publications: Vec::new(),
            published: Vec::new(),
            inventory: SchemaInventory::default(),
            change: PublicationChange::default(),
            tables: Vec::new(),
            unwritable: Vec::new(),
            columns: Vec::new(),
            column_check: ColumnCheck::default(),
            findings: Vec::new(),
            gap: None,
            waited: Duration::ZERO,
            looks: 0,
        }
    }

    /// The OID and name of the type of each column that was queried.
    pub(crate) fn types(&self) -> impl Iterator<Item = (u32, &str)> {
        self.columns.iter().map(|column| (column.type_oid, column.type_name.as_str()))
    }

    /// The domains of the columns that were queried.
    pub(crate) fn domains(&self) -> Vec<Domain> {
        self.columns.iter().filter_map(ColumnFact::domain).collect()
    }

    /// Also checks the names in these rules, and that the `saved` excluded columns still are.
    pub(crate) fn with_columns(self, rules: Arc<ColumnRules>, saved: Vec<GuardedTable>) -> Setup {
        let history = ColumnHistory::new(saved);
        Setup { column_check: ColumnCheck { rules, history, ..ColumnCheck::default() }, ..self }
    }

    /// The captured tables with their lists of columns, if there are rules for columns.
    pub(crate) fn take_table_columns(&mut self) -> Vec<TableColumns> {
        std::mem::take(&mut self.column_check.tables)
    }

    /// The server's system identifier and timeline, if the latest query creates the slot.
    pub(crate) fn server_of_new_slot(&self) -> Option<(u64, u32)> {
        let identity = self.identity.as_ref().filter(|_| self.state == SetupState::CreateSlot)?;
        Some((identity.system_id, identity.timeline))
    }

    /// The first query.
    pub fn begin(&mut self) -> Step {
        self.ask(SetupState::Server)
    }

    /// Handles a query's result from the session `from`.
    pub fn answer(&mut self, from: Session, answer: SetupAnswer) -> Step {
        let result = match (self.state, from) {
            (SetupState::Blockers, Session::Query) => return self.blockers(answer),
            (SetupState::Abort, Session::Query) => {
                return self.refuse(blockers::given_up(&self.options.slot));
            }
            // The slot's creation ended while its blockers were being queried.
            (SetupState::Blockers, Session::Replication) => {
                self.state = SetupState::CreateSlot;
                self.take(answer)
            }
            (SetupState::Abort, Session::Replication) => return self.pending(),
            _ => self.take(answer),
        };
        result.unwrap_or_else(|finding| self.refuse(finding))
    }

    /// The wait is over.
    pub fn waited(&mut self) -> Step {
        self.ask(SetupState::Slot)
    }

    /// Handles the timeout of a query.
    pub fn overdue(&mut self) -> Step {
        if self.state == SetupState::CreatePublication {
            let why = "the publication is not created yet: it waits for a lock on one of its \
                       tables, as during a migration; pg_locks shows the session that holds it";
            return Step::Pending { why: why.to_owned() };
        }
        if self.state != SetupState::CreateSlot {
            return self.pending();
        }
        self.looks += 1;
        self.ask(SetupState::Blockers)
    }

    fn take(&mut self, answer: SetupAnswer) -> StepResult {
        let rows = match answer {
            Ok(rows) => rows,
            Err(error) if self.state == SetupState::History => return self.no_history(&error),
            Err(it) if self.state == SetupState::Settings && money::is_unusable_locale(&it) => {
                vec![]
            }
            Err(error) if self.state == SetupState::AlterPublication => {
                return self.on_altered(Some(error));
            }
            Err(error) => return Err(Finding::of_error(self.state.doing(), &error)),
        };
        match self.state {
            SetupState::Server => self.on_server(&rows),
            SetupState::Settings => Ok(self.ask(SetupState::Identify)),
            SetupState::Identify => self.on_identity(&rows),
            SetupState::History => self.on_history(&rows),
            SetupState::Slot => self.on_slot(&rows),
            SetupState::Publications => self.on_publications(&rows),
            SetupState::Published => self.on_published(&rows),
            SetupState::Schemas => self.on_schemas(&rows),
            SetupState::Tables => self.on_tables(&rows),
            SetupState::Columns => self.on_columns(&rows),
            SetupState::CreatePublication => self.slot_step(),
            SetupState::AlterPublication => self.on_altered(None),
            SetupState::CreateSlot => self.on_slot_created(&rows),
            SetupState::EnableFailover => self.finish(),
            SetupState::Blockers | SetupState::Abort | SetupState::Done => Ok(self.pending()),
        }
    }

    fn on_server(&mut self, rows: &[Rows]) -> StepResult {
        let server = Server::read(rows)?;
        let found = validate::server(&server, &self.options);
        let is_set = self.options.check || sql::settings(&server, self.options.lease).is_empty();
        self.server = Some(server);
        self.note(found)?;
        Ok(self.ask(if is_set { SetupState::Identify } else { SetupState::Settings }))
    }

    fn on_identity(&mut self, rows: &[Rows]) -> StepResult {
        let identity = Identity::read(rows).map_err(unexpected_answer)?;
        self.timelines = Timelines::only(identity.timeline);
        self.identity = Some(identity);
        match self.timelines.current() {
            1 => self.compare(),
            _ => Ok(self.ask(SetupState::History)),
        }
    }

    fn on_history(&mut self, rows: &[Rows]) -> StepResult {
        let forks = read_timeline_history(rows).map_err(unexpected_answer)?;
        let current = self.timelines.current();
        self.timelines = Timelines::new(current, &forks).map_err(|error| {
            let fix = "see the server's log";
            Finding::refusal("timeline_history", error.to_string(), "", fix)
        })?;
        self.compare()
    }

    /// Without the history file, only a position on the current timeline can be verified.
    fn no_history(&mut self, error: &ServerError) -> StepResult {
        let current = self.timelines.current();
        let found = format!("the history of timeline {current} cannot be read: {error}");
        let saved = self.options.saved.as_ref().map(|saved| saved.timeline);
        let level = match saved {
            Some(timeline) if timeline != current => Level::Refusal,
            _ => Level::Info,
        };
        let fix = "put its .history file back into pg_wal";
        let wanted = "a history that shows where earlier timelines ended";
        let finding = Finding::new(level, "timeline_history", found, wanted, fix);
        self.note([finding])?;
        self.compare()
    }

    /// Compares the saved state with the server.
    fn compare(&mut self) -> StepResult {
        if let (Some(saved), Some(identity)) = (&self.options.saved, &self.identity) {
            let verdict = resume::server(saved, identity, &self.timelines, self.options.accept_gap);
            let (finding, gap) = verdict.unzip();
            self.gap = gap.flatten();
            self.note(finding)?;
        }
        Ok(self.ask(SetupState::Slot))
    }

    fn on_slot(&mut self, rows: &[Rows]) -> StepResult {
        self.slot = Slot::read(rows)?;
        let Some(server) = &self.server else { return Ok(self.ask(SetupState::Server)) };
        let mut found = match &self.slot {
            Some(slot) => validate::slot(slot, server, &self.options),
            None => validate::new_slot(server, &self.options).into_iter().collect(),
        };
        let wal_end = self.identity.as_ref().map_or(Lsn::INVALID, |identity| identity.wal_end);
        let known = self.gap.as_ref();
        let (finding, gap) =
            resume::slot(&self.options, self.slot.as_ref(), wal_end, known).unzip();
        self.gap = gap.flatten().or(self.gap.take());
        // The advice to adopt a slot is of no use if the capture cannot read that slot.
        let is_usable = self.slot.is_some() && found.iter().all(|it| it.level < Level::Refusal);
        let identity = self.identity.as_ref().filter(|_| is_usable);
        let foreign = identity.and_then(|it| claim::foreign_slot(&self.options, it.system_id));
        found.extend(foreign.or(finding));
        if self.options.is_imported && self.slot.is_none() && self.options.saved.is_none() {
            found.push(resume::imported_slot_missing(&self.options));
        }
        let active = self.slot.as_ref().and_then(|slot| validate::active(slot, &self.options));
        let limit = server.sender_timeout.unwrap_or(Duration::from_secs(60));
        let limit = limit.saturating_add(self.options.active_slack);
        self.note(found)?;
        match active {
            Some(finding) if self.options.check => {
                self.findings.push(Finding { level: Level::Info, ..finding })
            }
            Some(finding) if self.waited >= limit => return Err(finding),
            Some(finding) => return Ok(self.wait(finding.to_string())),
            None => {}
        }
        match self.options.decoder {
            Decoder::PgOutput => Ok(self.ask(SetupState::Publications)),
            Decoder::TestDecoding => Ok(self.ask(SetupState::Tables)),
        }
    }

    /// Waits twice as long each time, up to ten seconds. A takeover in a group cannot spare those.
    fn wait(&mut self, why: String) -> Step {
        let is_takeover = self.options.lease.is_some_and(|lease| self.waited < lease);
        let least = Duration::from_millis(250);
        let most = if is_takeover { least } else { Duration::from_secs(10) };
        let after = self.waited.clamp(least, most);
        self.waited += after;
        Step::Wait { after, why }
    }

    fn on_publications(&mut self, rows: &[Rows]) -> StepResult {
        self.publications = Publication::read(rows)?;
        Ok(self.ask(if self.publications.is_empty() {
            SetupState::Tables
        } else {
            SetupState::Published
        }))
    }

    fn identities(&self) -> validate::Identities<'_> {
        validate::Identities {
            tables: &self.tables,
            columns: &self.columns,
            publications: &self.publications,
            published: &self.published,
            inventory: &self.inventory,
            unwritable: &self.unwritable,
            options: &self.options,
            rules: self.options.moves.as_ref().map(RowMoves::rules),
        }
    }

    fn on_published(&mut self, rows: &[Rows]) -> StepResult {
        self.published = Published::read(rows)?;
        Ok(self.ask(SetupState::Tables))
    }

    fn on_tables(&mut self, rows: &[Rows]) -> StepResult {
        self.tables = Table::read(&rows[..rows.len().min(1)])?;
        self.unwritable = unwritable::read(rows)?;
        self.note(exclusions::unmatched(rows, &self.exclusions(), &self.options)?)?;
        self.note(exclusions::captured_partitions(rows, &self.published, &self.options)?)?;
        self.tables.retain(|it| !self.options.tables.excludes(&it.root.schema, &it.root.name));
        if self.has_schemas() { Ok(self.ask(SetupState::Schemas)) } else { self.validate_tables() }
    }

    /// The entries that keep tables out, each with the key of its list.
    fn exclusions(&self) -> Vec<(&'static str, TableName)> {
        let snapshots =
            self.options.snapshot_exclude.iter().map(|it| ("snapshot_exclude", it.clone()));
        self.options
            .tables
            .exclusions()
            .map(|it| ("exclude_tables", it.clone()))
            .chain(snapshots)
            .collect()
    }

    /// The query about the tables, followed by those about the tables that are not captured.
    fn tables_sql(&self, which: QueriedTables<'_>) -> String {
        let SetupSettings { tables, decoder, publication, operations, .. } = &self.options;
        let publication = (*decoder == Decoder::PgOutput).then_some(publication.as_str());
        // An operator is advised to publish all tables for `tables = "*"`, and on Postgres 14 for a
        // schema.
        let is_old =
            self.server.as_ref().is_some_and(|it| it.version < validate::SCHEMA_PUBLICATIONS);
        let needs_all = tables.entries().is_none() || is_old && self.has_schemas();
        let candidates = match needs_all && self.identities().lacks_publication() {
            true => QueriedTables::Every.condition(),
            false => {
                format!("({} OR {})", which.condition(), matches_schemas("n", tables.schemas()))
            }
        };
        let unwritable =
            unwritable::sql(publication, &candidates, operations.update || operations.delete);
        let names = (!self.exclusions().is_empty()).then(exclusions::sql);
        let statements = [sql::tables(which), unwritable].into_iter().chain(names);
        statements.collect::<Vec<_>>().join("; ")
    }

    fn has_schemas(&self) -> bool {
        self.options.tables.schemas().next().is_some()
    }

    fn selection(&self) -> SchemaSelection<'_> {
        let SetupSettings { tables, decoder, publication, slot, .. } = &self.options;
        SchemaSelection { tables, decoder: *decoder, publication, slot }
    }

    fn on_schemas(&mut self, rows: &[Rows]) -> StepResult {
        self.inventory = self.selection().read(rows)?.unwrap_or_default();
        self.validate_tables()
    }

    fn validate_tables(&mut self) -> StepResult {
        self.record_awaited();
        if let Some(step) = self.alter_publication() {
            return Ok(step);
        }
        let Some(server) = &self.server else { return Ok(self.ask(SetupState::Server)) };
        let mut found = validate::catalog(self.identities(), server, self.slot.as_ref());
        found.iter_mut().for_each(|it| unwritable::withhold(it, &self.unwritable, &self.inventory));
        if self.options.row_keys || self.options.moves.as_ref().is_some_and(|it| it.has_row_headers)
        {
            found.extend(self.tables.iter().filter_map(validate::row_key));
        }
        self.note(found)?;
        if self.needs_columns() { Ok(self.ask(SetupState::Columns)) } else { self.make() }
    }

    /// Whether a check depends on the columns. A database may have very many, so they are queried
    /// only then.
    fn needs_columns(&self) -> bool {
        let options = &self.options;
        let reads_by_them =
            options.decoder == Decoder::TestDecoding || options.binary || options.row_keys;
        let names_some =
            !self.identities().routing_columns().is_empty() || options.payload_column.is_some();
        let names_some = names_some || !self.column_check.rules.is_empty();
        let names_some =
            names_some || self.options.moves.as_ref().is_some_and(RowMoves::names_columns);
        let generates = self.tables.iter().any(|table| table.has_generated_column);
        let is_narrowed = self.published.iter().any(|it| it.has_list || it.has_filter);
        reads_by_them
            || is_narrowed
            || names_some
            || generates
            || options.check
            || self.options.needs_types
    }

    fn on_columns(&mut self, rows: &[Rows]) -> StepResult {
        self.columns.extend(self.column_check.read_page(rows)?);
        if self.column_check.next_page.is_some() {
            return Ok(self.ask(SetupState::Columns));
        }
        let mut check = std::mem::take(&mut self.column_check);
        let system_id = self.identity.as_ref().map(|identity| identity.system_id);
        if self.options.forgotten_system_id.is_some_and(|id| Some(id) != system_id) {
            check.history = ColumnHistory::default();
        }
        let found = check.validate(rows, self.identities());
        self.column_check = check;
        self.note(found?)?;
        if let Some(server) = &self.server {
            let mut found = validate::columns(self.identities(), server);
            if !self.awaits_tables() {
                found.extend(validate::absent_column(self.identities()));
            }
            found.extend(validate::tables_without_routing_column(self.identities()));
            found.extend(validate::unsent_columns(self.identities()));
            found.extend(self.identities().conflicts());
            let deletes_old = self.options.moves.as_ref().is_some_and(RowMoves::deletes_old);
            found.extend(self.identities().repeated_events(deletes_old));
            found.extend(validate::payload(&self.columns, &self.options));
            found.extend(
                self.options.moves.iter().flat_map(|moves| moves.validate(self.identities())),
            );
            self.note(found)?;
        }
        if let Some(finding) = validate::text_only(&self.columns).filter(|_| self.options.binary) {
            self.options.binary = false;
            self.findings.push(finding);
        }
        self.make()
    }

    /// Whether a check has found that a start would wait for a table, whose columns are unknown.
    fn awaits_tables(&self) -> bool {
        let mut waits = self.findings.iter().filter(|it| it.level >= Level::Wait);
        waits.any(|it| matches!(it.code, "table_missing" | "schema_missing"))
    }

    /// The names of the columns that the tables have, and of the routing columns that they had.
    pub(crate) fn column_names(&self) -> impl Iterator<Item = &str> {
        let former = self.options.former_routing_columns.iter();
        self.columns.iter().map(|it| &it.name).chain(former).map(String::as_str)
    }

    /// Creates the missing objects, after all checks have passed.
    fn make(&mut self) -> StepResult {
        match self.identities().lacks_publication() && !self.options.check {
            true => Ok(self.ask(SetupState::CreatePublication)),
            false => self.slot_step(),
        }
    }

    fn slot_step(&mut self) -> StepResult {
        match &self.slot {
            _ if self.options.check => self.finish(),
            None => Ok(self.ask(SetupState::CreateSlot)),
            Some(slot) if failover::must_enable(slot, &self.options) => {
                Ok(self.ask(SetupState::EnableFailover))
            }
            Some(_) => self.finish(),
        }
    }

    fn on_slot_created(&mut self, rows: &[Rows]) -> StepResult {
        let created = SlotCreated::read(rows).map_err(unexpected_answer)?;
        self.state = SetupState::Done;
        self.done(created.consistent_point, Some(created.consistent_point))
    }

    fn finish(&mut self) -> StepResult {
        self.state = SetupState::Done;
        if self.options.check {
            return Ok(Step::Checked(std::mem::take(&mut self.findings)));
        }
        let confirmed = self.slot.as_ref().and_then(|slot| slot.confirmed);
        let confirmed = confirmed.unwrap_or(Lsn::INVALID);
        let saved = self.options.saved.as_ref().map(|saved| saved.end_lsn);
        let start_at = match (&self.gap, saved) {
            (Some(gap), _) => gap.resume.max(confirmed),
            (None, Some(saved)) => saved,
            (None, None) => confirmed,
        };
        self.done(start_at, None)
    }

    fn done(&mut self, start_at: Lsn, consistent_point: Option<Lsn>) -> StepResult {
        let (Some(server), Some(identity)) = (&self.server, &self.identity) else {
            return Ok(self.ask(SetupState::Server));
        };
        let mut gap = self.gap.take();
        if let (Some(gap), Some(point)) = (&mut gap, consistent_point) {
            gap.last = gap.last.max(point);
            gap.resume = point;
        }
        let start_options = step::start_options(&self.options, server.version);
        let pairs: Vec<(&str, &str)> =
            start_options.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let publications = match self.options.decoder {
            Decoder::PgOutput => vec![self.options.publication.clone()],
            Decoder::TestDecoding => Vec::new(),
        };
        let decoder = self.options.decoder.as_str();
        // Neither the form of values nor logical messages change how rows are counted.
        let mut counted = start_options.clone();
        counted.retain(|(name, _)| name != "binary" && name != "messages");
        // A table becomes known only when it is published, because it needs a snapshot then.
        let mut facts = facts::table_facts(&self.tables, &self.columns, identity.wal_end);
        facts.retain(|it| {
            !self.is_unlisted(&TableName { schema: it.schema.clone(), name: it.name.clone() })
        });
        Ok(Step::Ready(Box::new(SetupDone {
            system_id: identity.system_id,
            timeline: identity.timeline,
            timelines: self.timelines.clone(),
            wal_end: identity.wal_end,
            database: server.database.clone(),
            version: server.version,
            wal_sender_timeout: server.sender_timeout,
            start_at,
            slot_created: consistent_point.is_some(),
            consistent_point,
            gap,
            start_sql: start_replication_sql(&self.options.slot, start_at, &pairs),
            config_hash: config_hash(&self.options.slot, &publications, decoder, &counted),
            binary: self.options.binary,
            facts,
            notes: std::mem::take(&mut self.findings),
        })))
    }

    /// Handles the list of transactions that block the new slot.
    fn blockers(&mut self, answer: SetupAnswer) -> Step {
        if self.looks >= self.options.create_looks {
            return self.ask(SetupState::Abort);
        }
        self.state = SetupState::CreateSlot;
        Step::Pending { why: blockers::finding(&self.options.slot, &answer).to_string() }
    }

    fn ask(&mut self, state: SetupState) -> Step {
        self.state = state;
        let on = match state {
            SetupState::Settings | SetupState::Identify | SetupState::History => {
                Session::Replication
            }
            SetupState::EnableFailover | SetupState::CreateSlot => Session::Replication,
            _ => Session::Query,
        };
        let may_wait = matches!(state, SetupState::CreatePublication | SetupState::CreateSlot);
        let within = may_wait.then_some(self.options.create_patience);
        Step::Ask(QueryRequest { on, sql: self.sql(state), within })
    }

    fn sql(&self, state: SetupState) -> String {
        let version = self.server.as_ref().map_or(0, |server| server.version);
        let options = &self.options;
        let publications = [options.publication.clone()];
        let which = match (options.tables.entries(), options.decoder) {
            (Some(_), by) if self.has_schemas() => QueriedTables::Schemas(&options.tables, by),
            (Some(tables), _) => QueriedTables::Named(tables),
            (None, Decoder::PgOutput) => QueriedTables::Published(&options.publication),
            (None, Decoder::TestDecoding) => QueriedTables::Every,
        };
        match state {
            SetupState::Server | SetupState::Done => sql::server(),
            SetupState::Settings => {
                self.server.iter().map(|it| sql::settings(it, self.options.lease)).collect()
            }
            SetupState::Identify => identify_system().to_owned(),
            SetupState::History => timeline_history_sql(self.timelines.current()),
            SetupState::Slot => sql::slot(&options.slot, version),
            SetupState::Publications => sql::publications(&publications, &options.slot),
            SetupState::Published => published::sql(&options.publication, version),
            SetupState::Schemas => {
                let known = lineage::by_schema(&options.known, &options.tables);
                self.selection().sql(known).unwrap_or_default()
            }
            SetupState::Tables => self.tables_sql(which),
            SetupState::Columns => self.column_check.sql(which),
            SetupState::CreatePublication => self.create_publication_sql(),
            SetupState::AlterPublication => self.alter_publication_sql(),
            SetupState::CreateSlot => {
                let slot = SlotOptions { failover: options.failover, ..SlotOptions::default() };
                create_slot_sql(&options.slot, options.decoder.as_str(), slot, version)
            }
            SetupState::EnableFailover => enable_failover_sql(&options.slot),
            SetupState::Blockers => sql::BLOCKERS.to_owned(),
            SetupState::Abort => sql::abort_creation(&options.slot),
        }
    }

    /// Records findings. Except in check mode, the first one that prevents a start is the error.
    fn note(&mut self, findings: impl IntoIterator<Item = Finding>) -> Result<(), Finding> {
        let known = self.findings.len();
        for finding in findings {
            let finding = self.adapt_to_service(finding);
            if finding.level >= Level::Wait && !self.options.check {
                return Err(finding);
            }
            if !self.findings[..known].contains(&finding) {
                self.findings.push(finding);
            }
        }
        Ok(())
    }

    fn adapt_to_service(&self, finding: Finding) -> Finding {
        match self.server.as_ref().and_then(|server| server.service) {
            Some(service) => service.adapt(finding),
            None => finding,
        }
    }

    fn refuse(&mut self, finding: Finding) -> Step {
        let mut finding = self.adapt_to_service(finding);
        self.state = SetupState::Done;
        if self.server.as_ref().is_some_and(|server| server.standby) {
            finding = finding.of_standby();
        }
        if self.options.check {
            self.findings.push(finding);
            return Step::Checked(std::mem::take(&mut self.findings));
        }
        Step::Refused(Box::new(finding))
    }

    fn pending(&self) -> Step {
        Step::Pending { why: self.state.doing().to_owned() }
    }
}

fn unexpected_answer(error: PgWireError) -> Finding {
    let fix = "connect directly to Postgres, not through a connection pooler";
    Finding::refusal("unexpected_answer", error.to_string(), "", fix)
}

/// The states of set-up, each named after the query that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetupState {
    Server,
    Settings,
    Identify,
    History,
    Slot,
    Publications,
    Published,
    Schemas,
    Tables,
    Columns,
    CreatePublication,
    AlterPublication,
    CreateSlot,
    EnableFailover,
    /// The slot is being created, and the other session queries the transactions that block it.
    Blockers,
    /// The creation of the slot is being aborted.
    Abort,
    Done,
}

impl SetupState {
    /// What set-up is doing, for status and errors.
    pub fn doing(self) -> &'static str {
        match self {
            SetupState::Server => "querying the server",
            SetupState::Settings => "setting the session up",
            SetupState::Identify => "IDENTIFY_SYSTEM",
            SetupState::History => "TIMELINE_HISTORY",
            SetupState::Slot => "querying the slot",
            SetupState::Publications | SetupState::Published => "querying the publication",
            SetupState::Schemas | SetupState::Tables | SetupState::Columns => "querying the tables",
            SetupState::CreatePublication => "creating the publication",
            SetupState::AlterPublication => "altering the publication",
            SetupState::CreateSlot => "creating the slot",
            SetupState::EnableFailover => "enabling failover on the slot",
            SetupState::Blockers | SetupState::Abort | SetupState::Done => "set-up",
        }
    }
}
