//! Reads the definition of a polled table from the catalog, and derives which delivery guarantees
//! the source can give for it. The daemon and `tidegate check` run the same query and report the
//! same findings.

use super::columns::excluded_key;
use super::key::CursorKey;
use super::progress::TableIdentity;
use super::sql::table_name;
use super::tracking::TrackingRule;
use super::{risks, settings};
use crate::config::{ColumnFilter, EnvelopePlan, PollPlan, Risk, TableName};
use crate::ingest::postgres::columns::named;
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::query::{Rows, quote_identifier, quote_literal};
use crate::status::advice::sql_name;

/// Columns of a primary key. The checkpoint holds their names.
const MAX_KEY_COLUMNS: usize = 8;
const CLOCKS: &[&str] = &[
    "now()",
    "CURRENT_TIMESTAMP",
    "clock_timestamp()",
    "statement_timestamp()",
    "transaction_timestamp()",
];
/// Calls in a default that gives random values.
const RANDOM: &[&str] = &["gen_random_uuid()", "uuid_generate_v4()", "uuidv4()"];
pub(super) const INCREASING: &str =
    "set tracking_column to an identity column or a timestamptz DEFAULT now()";
pub(super) const NO_CURSOR: &str =
    "use delete_after_read, processed_column or kind = \"postgres_cdc\"";
/// What the column `a` of `pg_attribute` is. A probe checks it for the columns of the key.
pub(super) const DEFINITION: &str =
    "concat_ws(' ', a.attnum, a.attname, a.atttypid, a.atttypmod, a.attcollation)";
/// Whether the role can follow the server's log. Aurora has none, and a provider may revoke these.
const MAY_READ_WAL: &str = "to_regproc('aurora_version') IS NULL AND NOT EXISTS (SELECT FROM \
     pg_proc WHERE proname IN ('pg_control_checkpoint', 'pg_control_recovery', 'pg_walfile_name', \
     'pg_current_wal_flush_lsn', 'pg_last_wal_replay_lsn', 'pg_last_wal_receive_lsn') \
     AND NOT has_function_privilege(oid, 'EXECUTE'))";

/// One row for each column of the table.
pub(crate) fn query(plan: &PollPlan, table: &TableName) -> String {
    let (search, oid) = match plan.searched_tables.contains(table) {
        true => (settings::search(&quote_identifier(&table.name)), settings::FOUND.to_owned()),
        false => (String::new(), format!("to_regclass({})", quote_literal(&table_name(table)))),
    };
    format!(
        "{search}SELECT (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace) AS schema, \
         c.oid, c.relkind IN ('r', 'p') AS is_table, pg_is_in_recovery() AS is_standby, \
         (SELECT system_identifier FROM pg_control_system()) AS system_id, \
         (SELECT oid FROM pg_database WHERE datname = current_database()) AS database, \
         c.relkind = 'r' AND c.relhassubclass AS has_children, \
         c.relam NOT IN (0, 2) AS has_other_storage, (SELECT reset_val NOT IN ('UTC', 'Etc/UTC') \
          FROM pg_settings WHERE name = 'TimeZone') AS has_own_zone, \
         c.relkind IN ('v', 'm', 'f') OR EXISTS (SELECT FROM pg_subscription_rel \
          WHERE srrelid = c.oid) AS is_written_elsewhere, \
         row_security_active(c.oid) AS has_row_security, \
         has_column_privilege(c.oid, a.attnum, 'SELECT') AS may_select, \
         has_column_privilege(c.oid, -2::int2, 'SELECT') IS FALSE AS hides_xmin, \
         has_table_privilege(c.oid, 'DELETE') AS may_delete, \
         has_column_privilege(c.oid, a.attnum, 'UPDATE') AS may_update, \
         has_function_privilege('pg_is_wal_replay_paused()', 'EXECUTE') AS may_see_pause, \
         {MAY_READ_WAL} AS may_read_wal, {DEFINITION} AS definition, \
         a.attnum, a.attname, a.atttypid, a.attcollation, a.attnotnull, \
         greatest(a.atttypmod, t.typtypmod) AS atttypmod, \
         format_type(a.atttypid, a.atttypmod) AS sql_type, a.attgenerated <> '' AS is_generated, \
         nullif(n.nspname, 'pg_catalog') AS type_schema, b.typname, b.typcategory, \
         (SELECT array_position(i.indkey[0:i.indnkeyatts - 1], a.attnum) FROM pg_index i \
          WHERE i.indrelid = c.oid AND i.indisprimary) AS key_position, \
         (SELECT bool_or(i.indisunique AND i.indnkeyatts = 1 AND i.indpred IS NULL) \
          FROM pg_index i WHERE i.indrelid = c.oid AND i.indkey[0] = a.attnum AND i.indisvalid) \
          AS is_unique, \
         pg_get_expr(d.adbin, d.adrelid) AS default_value, s.seqrelid, \
         s.seqrelid::regclass AS sequence, \
         s.seqincrement > 0 AS is_increasing, CASE WHEN \
          has_sequence_privilege(s.seqrelid, 'SELECT') THEN s.seqrelid::regclass END \
          AS readable_sequence, \
         s.seqcache = 1 AND s.seqincrement = 1 AND NOT s.seqcycle AS is_ascending \
         FROM pg_class c \
         JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         JOIN pg_type t ON t.oid = a.atttypid \
         JOIN pg_type b ON b.oid = coalesce(nullif(t.typbasetype, 0), t.oid) \
         JOIN pg_namespace n ON n.oid = b.typnamespace \
         LEFT JOIN pg_attrdef d ON d.adrelid = c.oid AND d.adnum = a.attnum \
         LEFT JOIN LATERAL (SELECT * FROM pg_sequence WHERE seqrelid IN ( \
          SELECT refobjid FROM pg_depend WHERE classid = 'pg_attrdef'::regclass AND objid = d.oid \
          AND pg_get_expr(d.adbin, d.adrelid) LIKE 'nextval(%::regclass)' \
          UNION ALL SELECT objid FROM pg_depend WHERE refclassid = 'pg_class'::regclass \
          AND refobjid = c.oid AND refobjsubid = a.attnum AND deptype = 'i') LIMIT 1) s ON true \
         WHERE c.oid = {oid} ORDER BY a.attnum"
    )
}

/// One row of the answer, read by the names in [`query`].
#[derive(Clone, Debug)]
pub(super) struct CatalogColumn(pub Vec<(String, String)>);

impl CatalogColumn {
    /// `None` for NULL.
    pub fn get(&self, fact: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == fact).map(|(_, value)| value.as_str())
    }

    pub fn text(&self, fact: &str) -> &str {
        self.get(fact).unwrap_or_default()
    }

    pub fn is(&self, fact: &str) -> bool {
        self.text(fact) == "t"
    }

    pub fn number(&self, fact: &str) -> Option<u32> {
        self.get(fact)?.parse().ok()
    }

    pub fn name(&self) -> &str {
        self.text("attname")
    }

    fn defaults_to_clock(&self) -> bool {
        let default = self.text("default_value");
        CLOCKS.contains(&default) || default.starts_with("CURRENT_TIMESTAMP(")
    }
}

/// A table that can be polled.
#[derive(Clone, Debug)]
pub(super) struct PolledLayout {
    /// Where the table is.
    pub table: TableName,
    /// Its name in the plan, which is in `public` if the `search_path` has found it.
    pub listed: TableName,
    pub identity: TableIdentity,
    pub columns: Vec<CatalogColumn>,
    /// The tracking column, followed by the other columns of the primary key.
    pub key: Vec<CatalogColumn>,
    /// The names of the primary key's columns.
    pub primary_key: Vec<String>,
    pub processed: Option<CatalogColumn>,
    pub filter: ColumnFilter,
    /// No index rules out two rows with one key. A cursor would skip the second, and a commit
    /// would delete or mark it unsent, so each page looks for them.
    pub may_repeat_keys: bool,
    pub has_custom_query: bool,
    /// The source accepts that row security hides rows. Otherwise a read under a policy fails.
    pub may_hide_rows: bool,
    pub rule: TrackingRule,
}

impl PolledLayout {
    /// Reads the answer to [`query`], or says why the table cannot be polled.
    pub fn new(
        plan: &PollPlan,
        listed: &TableName,
        answer: &[Rows],
    ) -> Result<PolledLayout, Finding> {
        let columns: Vec<CatalogColumn> = answer.iter().flat_map(columns).collect();
        let Some(oid) = columns.first().and_then(|column| column.number("oid")) else {
            let found = match plan.searched_tables.contains(listed) {
                true => format!("no schema of the role's search_path has {:?}", listed.name),
                false => format!("{listed} does not exist"),
            };
            let fix = "create it, or correct its name in tables";
            return Err(refusal("table_missing", found, "", fix));
        };
        let schema = columns[0].get("schema").unwrap_or(&listed.schema).to_owned();
        let table = &TableName { schema, name: listed.name.clone() };
        let find = |key: &str, name: &str| {
            columns.iter().find(|column| column.name() == name).cloned().ok_or_else(|| {
                let found = format!("{table} has no column {name:?}");
                let fix = Fix::setting(format!("correct {key} in [sources.<source>]"));
                refusal("column_missing", found, "", fix)
            })
        };
        let tracking = find("tracking_column", &plan.tracking_column)?;
        let primary_key = match &plan.primary_key_column {
            Some(name) => vec![find("primary_key_column", name)?],
            None => primary_key(table, &columns, &tracking)?,
        };
        if let (EnvelopePlan::Column { column, .. }, None) = (&plan.envelope, &plan.custom_query) {
            find("payload_column", column)?;
        }
        let processed = plan.processed_column.as_ref().map(|name| find("processed_column", name));
        let others = primary_key.iter().filter(|column| column.name() != tracking.name());
        let key: Vec<CatalogColumn> = [&tracking].into_iter().chain(others).cloned().collect();
        let names =
            |columns: &[CatalogColumn]| columns.iter().map(|it| it.name().to_owned()).collect();
        let is_unique = key.iter().any(|column| column.is("is_unique"));
        let mut layout = PolledLayout {
            may_repeat_keys: plan.custom_query.is_some()
                || tracking.is("has_children")
                || plan.primary_key_column.is_some() && !is_unique,
            has_custom_query: plan.custom_query.is_some(),
            may_hide_rows: plan.accepted_risks.has(Risk::RowSecurity),
            rule: TrackingRule::default(),
            table: table.clone(),
            listed: listed.clone(),
            identity: TableIdentity {
                system_id: tracking.text("system_id").parse().unwrap_or(0),
                database: tracking.number("database").unwrap_or(0),
                oid,
                key_columns: names(&key),
                delete_after_read: plan.delete_after_read,
                processed_column: plan.processed_column.clone(),
            },
            primary_key: names(&primary_key),
            processed: processed.transpose()?,
            filter: plan.columns.filter(&[listed.clone(), table.clone()]),
            key,
            columns,
        };
        layout.rule = TrackingRule::new(plan, &layout, layout.late_commit_hole(plan).is_none());
        let refused = layout.refusal(plan).or_else(|| excluded_key(&layout));
        refused.or_else(|| risks::of_definition(plan, &layout)).map_or(Ok(layout), Err)
    }

    pub fn tracking(&self) -> &CatalogColumn {
        &self.key[0]
    }

    /// The sequence that tracking values come from. Whoever took one holds a lock on it.
    pub fn sequence(&self) -> Option<u32> {
        self.tracking().number("seqrelid")
    }

    /// Reading runs SQL of the application: a custom query, a view or a policy.
    pub fn runs_users_sql(&self) -> bool {
        let facts = self.tracking();
        self.has_custom_query || !facts.is("is_table") || facts.is("has_row_security")
    }

    /// The SELECT privilege that the role lacks, with its columns unless it lacks them all.
    fn missing_select(&self, plan: &PollPlan) -> Option<String> {
        let is_read = |it: &&CatalogColumn| {
            self.key.iter().chain(&self.processed).any(|own| own.name() == it.name())
                || !self.has_custom_query && self.filter.sends(it.name())
        };
        let denied = self.columns.iter().filter(is_read).filter(|it| !it.is("may_select"));
        let mut names: Vec<String> = denied.map(|it| sql_name(it.name())).collect();
        if plan.is_destructive() && self.tracking().is("hides_xmin") {
            names.push("xmin".into());
        }
        let lacks_all =
            self.filter.is_empty() && !self.columns.iter().any(|it| it.is("may_select"));
        let list = if lacks_all { String::new() } else { format!(" ({})", names.join(", ")) };
        (!names.is_empty()).then(|| format!("SELECT{list}"))
    }

    /// Whether a query can read the `xmin` of its rows. Columnar tables and compressed children
    /// refuse system columns.
    pub fn shows_xmin(&self) -> bool {
        let obstacles = ["hides_xmin", "has_children", "has_other_storage"];
        self.tracking().is("is_table") && !obstacles.iter().any(|fact| self.tracking().is(fact))
    }

    /// An index begins with the tracking column.
    pub fn is_indexed(&self) -> bool {
        self.tracking().get("is_unique").is_some()
    }

    /// Whether `column` is left out because it is generated, and so may reveal an excluded column
    /// of its table. It is sent if the configuration names it or needs it.
    pub fn leaves_out(&self, plan: &PollPlan, column: &CatalogColumn) -> bool {
        if !column.is("is_generated") || self.columns.iter().all(|it| self.filter.sends(it.name()))
        {
            return false;
        }
        let name = column.name();
        let lists = plan.columns.lists.iter().filter(|it| it.is_include && it.covers(&self.table));
        let is_needed = lists.flat_map(|list| &list.columns).any(|it| it == name)
            || self.primary_key.iter().any(|it| it == name)
            || plan.has_iggy_envelope
            || plan.custom_query.is_some()
            || plan.columns.is_label(name)
            || plan.routing_columns.iter().any(|it| it == name)
            || matches!(&plan.envelope, EnvelopePlan::Column { column, .. } if column == name);
        !is_needed
    }

    /// The leading columns of a page, which are not part of the message.
    pub fn hidden_columns(&self) -> usize {
        self.key.len() + usize::from(self.rule.has_xmin) + usize::from(self.may_repeat_keys)
    }

    /// The names of the columns of a message. Those of a custom query are taken from a `page`.
    pub fn message_columns(&self, plan: &PollPlan, page: Option<&Rows>) -> Vec<String> {
        match page.filter(|_| plan.custom_query.is_some()) {
            Some(page) => page.columns.iter().skip(self.hidden_columns()).cloned().collect(),
            None => self.columns.iter().map(|column| column.name().to_owned()).collect(),
        }
    }

    fn refusal(&self, plan: &PollPlan) -> Option<Finding> {
        let table = &self.table;
        let facts = self.tracking();
        let denied = |right: &str| {
            let found = format!("the role has no {right} privilege on {table}");
            let fix = format!("`GRANT {right} ON {} TO <role>`", quoted(table));
            Some(refusal("privilege_missing", found, "", Fix::sql(fix)))
        };
        let is_random = RANDOM.iter().any(|call| facts.text("default_value").contains(call));
        if let Some(right) = self.missing_select(plan) {
            return denied(&right);
        }
        match &self.processed {
            _ if is_random && !plan.is_destructive() => {
                let found = format!(
                    "{:?} of {table} is a random UUID, and rows below the cursor are never read",
                    facts.name()
                );
                let fix = format!("{INCREASING}, or {NO_CURSOR}");
                Some(refusal("tracking_order", found, "a column that increases", fix))
            }
            _ if plan.is_destructive() && (!facts.is("is_table") || facts.is("is_standby")) => {
                let found = format!("{table} is not a table, or its server is a standby");
                let fix = "remove delete_after_read and processed_column, or name another table";
                Some(refusal("not_writable", found, "a table on a primary", fix))
            }
            Some(column) if column.text("typname") != "bool" => {
                let found =
                    format!("{:?} of {table} is {}", column.name(), column.text("sql_type"));
                Some(refusal("processed_column", found, "boolean", "correct processed_column"))
            }
            _ if plan.delete_after_read && !facts.is("may_delete") => denied("DELETE"),
            Some(column) if !plan.delete_after_read && !column.is("may_update") => denied("UPDATE"),
            _ => None,
        }
    }

    /// The guarantee that is active, and what may cost time or stop the table.
    pub fn findings(&self, plan: &PollPlan) -> Vec<Finding> {
        let table = &self.table;
        let tracking = self.tracking();
        let guarantee = match self.late_commit_hole(plan) {
            None if plan.is_destructive() => "is delivered".to_owned(),
            None => {
                format!("is delivered, if writers take {:?} from its default", tracking.name())
            }
            Some(cause) if !risks::is_ordered(self) => format!("can be missed: {cause}"),
            Some(cause) => format!(
                "is awaited for look_back ({:?}), and then sought by a count of recent rows: \
                 {cause}",
                self.rule.look_back
            ),
        };
        let found = format!("{table}: a row that commits late {guarantee}");
        let mut findings = vec![Finding::new(Level::Info, "late_commits", found, "", "")];
        let mut warn = |code, found: String, fix: String| {
            findings.push(Finding::new(Level::Warning, code, found, "", fix));
        };
        if !self.is_indexed() && tracking.is("is_table") {
            let found = format!("no index of {table} begins with {:?}", tracking.name());
            let columns = self.identity.key_columns.join(", ");
            warn("no_index", found, format!("each poll scans the table until ({columns}) has one"));
        }
        let is_unique = self.key.iter().any(|column| column.is("is_unique"));
        if let Some(name) = plan.primary_key_column.as_ref().filter(|_| !is_unique) {
            let found = format!("{name:?} of {table} has no unique index");
            let fix = "make it unique: polling of the table stops if two rows have the same key \
                and tracking value";
            warn("key_not_unique", found, fix.into());
        }
        findings
    }

    /// Why a tracking value can fall below the floor.
    fn late_commit_hole(&self, plan: &PollPlan) -> Option<String> {
        let tracking = self.tracking();
        let name = tracking.name();
        let is_clock = tracking.defaults_to_clock();
        Some(match self.sequence() {
            _ if plan.is_destructive() => return None,
            _ if tracking.is("is_standby") => {
                "a standby does not show the open transactions".into()
            }
            _ if plan.custom_query.is_some() => {
                "custom_query may return a row only after the cursor has passed it".into()
            }
            _ if tracking.is("is_written_elsewhere") => {
                "it is a view, a foreign table or the target of a subscription".into()
            }
            Some(_) if tracking.is("is_ascending") => return None,
            Some(_) => {
                format!("the sequence of {name:?} caches or skips values, descends or cycles")
            }
            None if is_clock && tracking.text("typname") == "timestamptz" => return None,
            None if is_clock => {
                format!("{name:?} is {}, which repeats local times", tracking.text("sql_type"))
            }
            None => format!("no sequence or clock of the database is the default of {name:?}"),
        })
    }
}

/// Reports a column that the routing or a transform names, and that is not among `columns`, those
/// of all tables.
pub(crate) fn absent_column<'c>(
    plan: &PollPlan,
    columns: impl Iterator<Item = &'c String>,
) -> Option<Finding> {
    if plan.named_columns.is_empty() {
        return None;
    }
    named::absent(&plan.named_columns, &columns.map(String::as_str).collect(), "polled")
}

/// Describes rows that the source cannot tell apart.
pub(super) fn repeated_key(layout: &PolledLayout, key: &CursorKey) -> Finding {
    let table = &layout.table;
    let columns = &layout.identity.key_columns;
    let found = format!("several rows of {table} have {columns:?} = {:?}", key.texts());
    let fix = "name a unique primary_key_column, and make a custom_query return each row once";
    refusal("key_not_unique", found, "one row for each key", fix)
}

fn columns(answer: &Rows) -> impl Iterator<Item = CatalogColumn> {
    answer.rows.iter().map(|row| {
        let facts = answer.columns.iter().zip(row);
        CatalogColumn(
            facts.filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect(),
        )
    })
}

/// The columns of the primary key in its order, or else a tracking column that is unique.
fn primary_key(
    table: &TableName,
    columns: &[CatalogColumn],
    tracking: &CatalogColumn,
) -> Result<Vec<CatalogColumn>, Finding> {
    let mut key: Vec<CatalogColumn> =
        columns.iter().filter(|column| column.get("key_position").is_some()).cloned().collect();
    key.sort_by_key(|column| column.number("key_position"));
    match key.len() {
        1..=MAX_KEY_COLUMNS => Ok(key),
        _ if tracking.is("is_unique") => Ok(vec![tracking.clone()]),
        _ => {
            let found = format!("{table} has no primary key of 1 to {MAX_KEY_COLUMNS} columns");
            let fix = "add one, or name a unique column in primary_key_column";
            let wanted = "a key that orders rows with equal tracking values";
            Err(refusal("no_primary_key", found, wanted, fix))
        }
    }
}

fn refusal(code: &'static str, found: String, wanted: &str, fix: impl Into<Fix>) -> Finding {
    Finding::new(Level::Refusal, code, found, wanted, fix)
}
