//! Checks the Postgres server of a capture or of a polling source. It runs the same set-up code as
//! a start, in a mode that creates and changes nothing and collects every finding.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use crate::config::postgres::TargetSession;
use crate::config::{
    CaptureSettings, Decoder, Dialect, PollPlan, PostgresPlan, RoutedPlan, TableSelection,
};
use crate::ingest::pg_io::{PgCommand, PgConnError};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres_cdc::membership::PublicationMembers;
use crate::ingest::postgres_cdc::setup::failover::{self, Host, SlotSyncServer, of_connection};
use crate::ingest::postgres_cdc::setup::{
    QueryRequest, RowMoves, Saved, Session, Setup, SetupSettings, SlotOwnership, Step,
};
use crate::ingest::postgres_poll::check::TableCheck;
use crate::ingest::postgres_poll::settings::{SessionSettings, results};
use crate::ingest::postgres_poll::{catalog, columns};
use crate::net::pg::link::{PgLink, PgLinkError};
use crate::net::resolve::Resolver;
use crate::pg_wire::query::{Rows, quote_literal};
use crate::pg_wire::{Lsn, ServerError};
use crate::statefile::CaptureState;
use crate::statefile::guarded::GuardedTable;

/// The timeout of a query. All queries read only the catalog.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);

/// The server's result or error response.
pub(super) type Answer = Result<Vec<Rows>, ServerError>;

/// The result of querying a database.
#[derive(Debug)]
pub(super) enum Database {
    /// All queries were answered.
    Judged(Vec<Finding>),
    /// No session could be opened.
    Unusable(PgConnError),
    /// The session ended before the last query.
    BrokenOff(String),
}

/// Both sessions of a capture. If the server refuses the second, its error names the missing
/// privilege.
struct DatabaseSessions {
    query: PgLink,
    replication: Result<PgLink, ServerError>,
}

/// Queries the database. `saved` holds the position to resume from, if any, and the publication's
/// members.
pub(super) async fn ask(
    (source, plan): (RoutedPlan, Arc<CaptureSettings>),
    (saved, members): (Option<CaptureState>, PublicationMembers),
    guarded: Vec<GuardedTable>,
    (is_imported, ownership): (bool, SlotOwnership),
    resolver: Rc<Resolver>,
) -> Database {
    let moves = Some(RowMoves::of(&source));
    let columns = source.delivery.columns.clone();
    let mut sessions = match DatabaseSessions::open(&plan, resolver.clone()).await {
        Ok(sessions) => sessions,
        Err(cause) => {
            let standby = of_connection(&plan.postgres, &cause).filter(|_| plan.failover);
            return standby.map_or(Database::Unusable(cause), |it| Database::Judged(vec![it]));
        }
    };
    let options = SetupSettings { moves, is_imported, ownership, ..options(&plan, saved) };
    let setup = Setup::new(options).with_columns(columns, guarded);
    let mut database = sessions.all_questions(setup).await;
    if let Database::Judged(findings) = &mut database
        && plan.decoder == Decoder::PgOutput
        && findings.iter().all(|it| it.level < Level::Wait)
    {
        findings.extend(missing_members(&plan, members, &mut sessions.query).await);
    }
    if let Database::Judged(findings) = &mut database
        && source.delivery.dialect == Dialect::Iggy
    {
        findings.extend(namesakes(&plan.tables, &mut sessions.query).await);
    }
    sessions.close().await;
    if let Database::Judged(findings) = &mut database
        && plan.failover
        && findings.iter().all(|it| it.code != "failover_version")
    {
        findings.extend(ask_standbys(&plan, &resolver).await);
    }
    database
}

/// Iggy's source reads a name without a schema in every schema, and a capture only in `public`.
async fn namesakes(tables: &TableSelection, link: &mut PgLink) -> Option<Finding> {
    let listed = tables.entries()?;
    let names = listed.iter().filter(|table| table.schema == "public");
    let names: Vec<String> = names.map(|table| quote_literal(&table.name)).collect();
    let sql = format!(
        "SELECT schemaname, tablename FROM pg_catalog.pg_tables \
         WHERE tablename = ANY (ARRAY[{}]::pg_catalog.name[]) ORDER BY 1, 2",
        names.join(", ")
    );
    let results = match rows_or_finding(link, sql, "querying other schemas").await {
        Ok(results) => results,
        Err(finding) => return Some(*finding),
    };
    let unlisted = |row: &Vec<Option<String>>| match row.as_slice() {
        [Some(schema), Some(name)] if !tables.includes(schema, name) => {
            Some(format!("{schema}.{name}"))
        }
        _ => None,
    };
    let found: Vec<String> = results.iter().flat_map(|it| &it.rows).filter_map(unlisted).collect();
    let seen = format!(
        "not captured: {}; Iggy's source sends these if `tables` has the name without a schema",
        found.join(", ")
    );
    let advice = "add them to `tables` before the first start, if consumers need their rows";
    (!found.is_empty()).then(|| Finding::new(Level::Warning, "other_schema", seen, "", advice))
}

/// A start creates the publication of listed tables, and set-up has judged those.
async fn missing_members(
    plan: &CaptureSettings,
    mut members: PublicationMembers,
    link: &mut PgLink,
) -> Option<Finding> {
    if plan.tables.entries().is_some() {
        return None;
    }
    let sql = members.sql(&plan.publication);
    let rows = match rows_or_finding(link, sql, "querying the publication").await {
        Ok(rows) => rows,
        Err(finding) => return Some(*finding),
    };
    let review = members.review(&rows, &plan.publication, &plan.tables, Lsn::INVALID);
    review.map_or_else(Some, |review| review.finding)
}

/// Runs a query. A failure becomes a finding, which names the `activity`.
async fn rows_or_finding(
    link: &mut PgLink,
    sql: String,
    activity: &str,
) -> Result<Vec<Rows>, Box<Finding>> {
    Err(Box::new(match answer(link, PgCommand::Query(sql)).await {
        Ok(Ok(rows)) => return Ok(rows),
        Ok(Err(error)) => Finding::of_error(activity, &error),
        Err(why) => Finding::new(Level::Wait, "query_failed", why, "", "check again"),
    }))
}

/// Asks about each table of a polling source.
pub(super) async fn ask_polled(plan: Arc<PollPlan>, resolver: Rc<Resolver>) -> Database {
    let mut link = match PgLink::open(plan.postgres.clone(), false, resolver).await {
        Ok(link) => link,
        Err(cause) => return Database::Unusable(cause),
    };
    let findings = polled_tables(&plan, &mut link).await;
    link.close().await;
    findings.map_or_else(Database::BrokenOff, Database::Judged)
}

async fn polled_tables(plan: &PollPlan, link: &mut PgLink) -> Result<Vec<Finding>, String> {
    let query = PgCommand::Query(SessionSettings::query(link.server()));
    let settings = SessionSettings::new(answer(link, query).await?);
    let settings = settings.map_err(|error| error.to_string())?;
    let at_once = settings.requests_at_once();
    let describe = |table| PgCommand::Query(settings.simple(&catalog::query(plan, table)));
    let descriptions = answers(link, plan.tables.iter().map(describe), at_once).await?;
    let checks = plan.tables.iter().zip(descriptions);
    let checks = Vec::from_iter(checks.map(|(table, it)| TableCheck::new(plan, table, it)));
    let trials = checks.iter().flatten().map(|it| PgCommand::Write(settings.extended(&it.trial())));
    let mut trials = answers(link, trials, at_once).await?.into_iter();
    let mut findings = Vec::new();
    let mut tables = Vec::new();
    for (table, check) in plan.tables.iter().zip(checks) {
        match check {
            Ok(check) => {
                let trial = trials.next().expect("each accepted table has a trial").map(results);
                tables.extend(trial.iter().map(|rows| (table, check.columns(rows))));
                findings.extend(check.findings(trial));
            }
            Err(refusal) => findings.push(refusal),
        }
    }
    let tables: Vec<_> = tables.iter().map(|(table, names)| (*table, names.as_slice())).collect();
    // A table that cannot be read yet may have the column.
    if tables.len() == plan.tables.len() {
        let names = tables.iter().flat_map(|(_, names)| *names);
        findings.extend(catalog::absent_column(plan, names));
    }
    findings.extend(columns::findings(plan, &tables, None));
    Ok(findings)
}

/// Runs a query. Fails if the server does not respond.
pub(super) async fn answer(link: &mut PgLink, query: PgCommand) -> Result<Answer, String> {
    link.send(query);
    next_answer(link).await
}

/// Like [`answer`] for several queries, of which `at_once` share a round trip.
pub(super) async fn answers(
    link: &mut PgLink,
    mut queries: impl Iterator<Item = PgCommand>,
    at_once: usize,
) -> Result<Vec<Answer>, String> {
    let mut all = Vec::new();
    let mut sent = 0;
    loop {
        for query in queries.by_ref().take(all.len() + at_once - sent) {
            link.send(query);
            sent += 1;
        }
        if all.len() == sent {
            return Ok(all);
        }
        all.push(next_answer(link).await?);
    }
}

async fn next_answer(link: &mut PgLink) -> Result<Answer, String> {
    match link.answer_within(ANSWER_LIMIT).await {
        Ok(rows) => Ok(Ok(rows)),
        Err(PgLinkError::Server(error)) => Ok(Err(error)),
        Err(error) => Err(error.to_string()),
    }
}

fn options(plan: &CaptureSettings, saved: Option<CaptureState>) -> SetupSettings {
    let position = saved.as_ref().map(|entry| Saved {
        system_id: entry.system_id,
        timeline: entry.timeline,
        end_lsn: Lsn(entry.end_lsn),
    });
    SetupSettings {
        known: saved.iter().flat_map(|entry| entry.tables.clone()).collect(),
        known_by: saved.as_ref().map(|entry| entry.publication.clone()),
        database: saved.map(|entry| entry.database),
        saved: position,
        check: true,
        lease: None,
        ..SetupSettings::of(plan)
    }
}

impl DatabaseSessions {
    async fn open(
        plan: &CaptureSettings,
        resolver: Rc<Resolver>,
    ) -> Result<DatabaseSessions, PgConnError> {
        let query = PgLink::open(plan.postgres.clone(), false, resolver.clone()).await?;
        let replication = match PgLink::open(plan.postgres.clone(), true, resolver).await {
            Ok(link) => Ok(link),
            // A connection pooler does not forward replication. The cause carries the advice for
            // that.
            Err(cause) => match cause.server() {
                Some(error) if error.code == "42501" || error.code == "53300" => Err(error.clone()),
                _ => return Err(cause),
            },
        };
        Ok(DatabaseSessions { query, replication })
    }

    async fn all_questions(&mut self, mut setup: Setup) -> Database {
        let mut step = setup.begin();
        loop {
            let question = match step {
                Step::Ask(question) => question,
                Step::Checked(findings) => return Database::Judged(findings),
                Step::Refused(finding) => return Database::Judged(vec![*finding]),
                Step::Wait { why, .. } | Step::Pending { why } => return Database::BrokenOff(why),
                Step::Ready(_) => return Database::Judged(Vec::new()),
            };
            let from = question.on;
            match self.ask(question).await {
                Ok(answer) => step = setup.answer(from, answer),
                Err(why) => return Database::BrokenOff(why),
            }
        }
    }

    async fn ask(&mut self, ask: QueryRequest) -> Result<Answer, String> {
        let link = match (ask.on, &mut self.replication) {
            (Session::Query, _) => &mut self.query,
            (Session::Replication, Ok(link)) => link,
            (Session::Replication, Err(refused)) => return Ok(Err(refused.clone())),
        };
        answer(link, PgCommand::Query(ask.sql)).await
    }

    async fn close(mut self) {
        self.query.close().await;
        if let Ok(link) = &mut self.replication {
            link.close().await;
        }
    }
}

/// Asks every host of a capture with a failover slot whether it is ready for a promotion.
async fn ask_standbys(plan: &CaptureSettings, resolver: &Rc<Resolver>) -> Vec<Finding> {
    let mut hosts = Vec::new();
    for (index, host) in plan.postgres.hosts.iter().enumerate() {
        let only = PostgresPlan {
            hosts: vec![host.clone()],
            host_passwords: vec![plan.postgres.host_passwords.get(index).cloned().flatten()],
            target: TargetSession::Any,
            ..PostgresPlan::clone(&plan.postgres)
        };
        let node = ask_host(only, &plan.slot, resolver.clone()).await;
        hosts.push(Host { address: host.to_string(), node });
    }
    failover::review(&plan.slot, &hosts)
}

async fn ask_host(
    login: PostgresPlan,
    slot: &str,
    resolver: Rc<Resolver>,
) -> Result<SlotSyncServer, String> {
    let link = PgLink::open(Arc::new(login), false, resolver).await;
    let mut link = link.map_err(|cause| cause.to_string())?;
    let result = match SlotSyncServer::sql(slot, link.server().version_num) {
        Ok(sql) => answer(&mut link, PgCommand::Query(sql)).await,
        Err(why) => Err(why),
    };
    link.close().await;
    SlotSyncServer::read(&result?.map_err(|error| error.to_string())?)
}
