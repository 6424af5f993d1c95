//! Slots and publications, and the queries about them.

use crate::ingest::pg_io::PgEvent;
use crate::ingest::postgres_cdc::setup::fixture::{
    Fake, Record, column_of, error, publication_record, published, rows, set, table_record,
};
use crate::ingest::postgres_cdc::setup::{QueryRequest, watch_sql};
use crate::pg_wire::query::Rows;
use crate::pg_wire::{Lsn, ServerError};

use super::sender::UNDONE;
use super::{Due, FULL, Fate, Postgres, Publication, TABLES, VERSION};
use crate::sim::agenda::{Agenda, Due as Agendum};

#[derive(Clone, Debug, Default)]
pub struct Slot {
    pub confirmed: u64,
    /// The confirmed position that survives a crash.
    pub saved: u64,
    /// The highest position that any client confirmed.
    pub told: u64,
    /// Session that reads it.
    reader: Option<u64>,
    /// Somebody else reads it.
    pub is_taken: bool,
    /// Its log is gone.
    pub is_lost: bool,
    /// Where it was made.
    pub made_at: u64,
}

impl Slot {
    pub fn leave(&mut self, session: u64) {
        self.reader.take_if(|reader| *reader == session);
    }

    pub fn reader(&self) -> Option<u64> {
        self.reader
    }

    pub fn forget_readers(&mut self) {
        self.reader = None;
        self.is_taken = false;
    }

    pub fn is_busy(&self) -> bool {
        self.reader.is_some() || self.is_taken
    }

    pub fn enter(&mut self, name: &str, session: u64) -> Result<(), ServerError> {
        if self.is_lost {
            let text = format!("can no longer get changes from replication slot \"{name}\"");
            return Err(error("55000", &text));
        }
        if self.is_busy() {
            let text = format!("replication slot \"{name}\" is active for PID 7");
            return Err(error("55006", &text));
        }
        self.reader = Some(session);
        Ok(())
    }

    fn record(&self, template: &Record<Option<String>>) -> Record<Option<String>> {
        let mut record = template.clone();
        let status = if self.is_lost { "lost" } else { "reserved" };
        for (name, value) in &mut record {
            match *name {
                "active" => *value = Some(if self.is_busy() { "t" } else { "f" }.into()),
                "active_pid" => *value = self.is_busy().then(|| "7".into()),
                "restart_lsn" | "confirmed_flush_lsn" => {
                    *value = Some(Lsn(self.confirmed).to_string());
                }
                "wal_status" => *value = Some(status.into()),
                _ => {}
            }
        }
        record
    }
}

/// START_REPLICATION, in values.
pub struct Start {
    pub slot: String,
    pub at: u64,
    pub streaming: bool,
}

/// The result of a query.
pub enum Asked {
    Answer(Result<Vec<Rows>, ServerError>),
    /// A slot of this name.
    Create(String),
    Start(Start),
}

/// A healthy database.
pub fn database(timeout: u64) -> Fake {
    let mut fake = Fake::set_up();
    fake.publications.clear();
    fake.published.clear();
    set(&mut fake.server, "sender_timeout", &timeout.to_string());
    fake.tables = TABLES.map(table_record).to_vec();
    set(&mut fake.tables[FULL], "identity", "f");
    let columns = |table: &str| {
        [("id", 23), ("kind", 25), ("note", 25)].map(|(name, oid)| column_of(table, name, oid))
    };
    fake.columns = TABLES.iter().flat_map(|table| columns(table)).collect();
    fake
}

/// What stands between quotes.
fn quoted(sql: &str, quote: char) -> String {
    sql.split(quote).nth(1).unwrap_or_default().to_owned()
}

impl Postgres {
    /// Runs a query.
    pub(super) fn ask(&mut self, ask: &QueryRequest) -> Asked {
        let sql = &ask.sql;
        if sql.starts_with("START_REPLICATION") {
            let at = sql.split(' ').nth(4).and_then(|at| at.parse().ok()).map_or(0, |Lsn(at)| at);
            let streaming = sql.contains("\"streaming\" 'on'");
            return Asked::Start(Start { slot: quoted(sql, '"'), at, streaming });
        }
        if sql.starts_with("CREATE_REPLICATION_SLOT") {
            return Asked::Create(quoted(sql, '"'));
        }
        if sql.starts_with("CREATE PUBLICATION") {
            self.publish(sql);
            return Asked::Answer(Ok(Vec::new()));
        }
        // No table changes its key, so the one that set-up found can stay.
        if sql.contains("AS is_in_primary_key") {
            return Asked::Answer(Ok(Vec::new()));
        }
        if sql.contains("pg_xact_status") {
            let undone = self.log.transactions.iter().map(|transaction| transaction.xid | UNDONE);
            let asked = undone.filter(|xid| sql.contains(&format!("({xid}, {xid})")));
            let aborted = asked.map(|xid| vec![Some(xid.to_string())]).collect();
            return Asked::Answer(Ok(rows(&["xid"], aborted)));
        }
        // It ends with the name of the slot.
        let watched = sql.rsplit('\'').nth(1).unwrap_or_default();
        if *sql == watch_sql(watched, VERSION) {
            return Asked::Answer(Ok(self.watch(watched)));
        }
        // No table leaves its publication while it is captured.
        let about_names = sql.contains("WITH known");
        if about_names || sql.contains("pg_terminate_backend") || sql.contains("pg_prepared_xacts")
        {
            return Asked::Answer(Ok(Vec::new()));
        }
        let name = quoted(sql, '\'');
        self.fake.timeline = self.log.timeline;
        self.fake.wal_end = Lsn(self.log.end());
        let forks = self.log.forks.iter().map(|(timeline, at)| format!("{timeline}\t{}", Lsn(*at)));
        self.fake.history = Ok(forks.collect::<Vec<_>>().join("\n"));
        if sql.contains("FROM pg_catalog.pg_replication_slots s") {
            let template = Fake::set_up().slot.expect("a slot");
            self.fake.slot = self.slots.get(&name).map(|slot| slot.record(&template));
        }
        if let Some((_, names)) = sql.split_once("WHERE pubname ") {
            self.show_publication(&quoted(names, '\''));
        }
        let answer = self.fake.answer(ask);
        self.fake.asked.clear();
        Asked::Answer(answer)
    }

    fn show_publication(&mut self, name: &str) {
        self.fake.publications.clear();
        self.fake.published.clear();
        let Some(publication) = self.publications.get(name) else { return };
        let mut record = publication_record(name);
        let operations = ["insert", "update", "delete", "truncate"];
        for (operation, is_sent) in operations.into_iter().zip(publication.operations) {
            set(&mut record, operation, if is_sent { "t" } else { "f" });
        }
        self.fake.publications.push(record);
        for (table, _) in TABLES.iter().zip(publication.tables).filter(|(_, is_sent)| *is_sent) {
            self.fake.published.push(published(table));
        }
    }

    fn publish(&mut self, sql: &str) {
        let tables = TABLES.map(|table| sql.contains(&format!("\"{table}\"")));
        let (_, sent) = sql.split_once("publish = ").expect("operations");
        let operations = ["insert", "update", "delete", "truncate"].map(|op| sent.contains(op));
        let publication = Publication { tables, operations };
        self.publications.insert(quoted(sql, '"'), publication);
    }

    fn watch(&self, name: &str) -> Vec<Rows> {
        let columns =
            ["wal_end", "restart_lsn", "confirmed_flush_lsn", "wal_status", "safe_wal_size"];
        let Some(slot) = self.slots.get(name) else { return rows(&columns, Vec::new()) };
        let [end, confirmed] = [self.log.end(), slot.confirmed].map(|at| Lsn(at).to_string());
        let status = if slot.is_lost { "lost" } else { "reserved" };
        let values = [end, confirmed.clone(), confirmed, status.to_owned()].map(Some);
        rows(&columns, vec![values.into_iter().chain([None]).collect()])
    }

    /// CREATE_REPLICATION_SLOT waits for every transaction that is open.
    pub(super) fn create_slot(&mut self, agenda: &mut Agenda, number: u64, name: String) {
        // A session whose client is gone goes on: the server notices when it answers.
        if !self.sessions.contains_key(&number) {
            return;
        }
        let is_open = |at: &usize| self.log.transactions[*at].fate == Fate::Open;
        if self.log.open.values().any(is_open) {
            return agenda.later(50, Agendum::Postgres(Due::Create(number, name)));
        }
        // Another session made it while this one waited.
        if self.slots.contains_key(&name) {
            let text = format!("replication slot {name:?} already exists");
            return self.say(agenda, number, PgEvent::Answer(Err(error("42710", &text))));
        }
        let at = self.log.end();
        let slot = Slot { confirmed: at, saved: at, made_at: at, ..Slot::default() };
        let columns = ["slot_name", "consistent_point", "snapshot_name", "output_plugin"];
        let values = [name.clone(), Lsn(at).to_string(), String::new(), "pgoutput".into()];
        self.slots.insert(name, slot);
        let answer = rows(&columns, vec![values.map(Some).to_vec()]);
        self.say(agenda, number, PgEvent::Answer(Ok(answer)));
    }
}
