//! Detects tables that have left the publication. Postgres does not announce this, and it never
//! sends the rows that are written before the table is added again.
//!
//! Each member of a publication has a catalog row with its own OID. A member that is removed and
//! added again gets a new OID. Its absence is therefore noticed even if no query ran meanwhile, for
//! example because the daemon was stopped.

use hashbrown::{HashMap, HashSet};

use super::setup::{WAL_END, read_all, result_set};
use super::table_record::{self, TableRecord};
use crate::batch::KnownTable;
use crate::config::{TableName, TableSelection};
use crate::ingest::postgres::finding::{Finding, Level};
use crate::ingest::postgres::fix::Fix;
use crate::pg_wire::Lsn;
use crate::pg_wire::query::{Rows, quote_literal};
use crate::statefile::LsnGap;
use crate::status::advice::sql_name;

/// The members that are remembered (I5).
const MAX_MEMBERS: usize = 4096;
/// The OID of a member that a query has missed.
const ABSENT: u32 = 0;

/// A table, a schema (no `name`), or all tables (no `schema` either).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct MemberScope {
    schema: String,
    name: String,
}

impl MemberScope {
    fn pattern(&self) -> TableName {
        let or_any = |name: &str| if name.is_empty() { "*" } else { name }.to_owned();
        TableName { schema: or_any(&self.schema), name: or_any(&self.name) }
    }

    fn overlaps(&self, other: &MemberScope) -> bool {
        let meet = |a: &str, b: &str| a.is_empty() || b.is_empty() || a == b;
        meet(&self.schema, &other.schema) && meet(&self.name, &other.name)
    }

    fn text(&self) -> String {
        match (self.schema.as_str(), self.name.as_str()) {
            ("", _) => "its tables".to_owned(),
            (schema, "") => format!("schema {schema}"),
            (schema, name) => format!("{schema}.{name}"),
        }
    }

    /// As `ALTER PUBLICATION … ADD` names a table or a schema.
    fn sql(&self) -> String {
        match self.name.as_str() {
            "" => format!("TABLES IN SCHEMA {}", sql_name(&self.schema)),
            name => format!("TABLE ONLY {}.{}", sql_name(&self.schema), sql_name(name)),
        }
    }
}

#[derive(Clone, Debug)]
struct PublicationMember {
    oid: u32,
    scope: MemberScope,
    /// The member was published at least up to this LSN.
    verified: Lsn,
}

impl PublicationMember {
    /// Whether this member was the schema of `table` at the previous query.
    fn is_schema_of(&self, table: &MemberScope) -> bool {
        let is_schema = self.scope.name.is_empty() && self.scope.schema == table.schema;
        self.oid != ABSENT && is_schema && !table.name.is_empty()
    }
}

/// The answer to [`PublicationMembers::sql`].
#[derive(Default)]
struct PublicationCatalog {
    wal_end: Lsn,
    has_publication: bool,
    is_empty: bool,
    /// The members that matter to the capture, and whether each has sent all rows of its table.
    members: Vec<(u32, MemberScope, bool)>,
    /// The published tables whose names are not configured.
    unconfigured: HashMap<u32, MemberScope>,
    /// The remembered tables and schemas that exist, published or not, with their OIDs.
    existing: HashMap<MemberScope, u32>,
}

/// The result of one comparison with the catalog.
#[derive(Debug, Default)]
pub(crate) struct Review {
    /// The WAL in which a member that has returned was missing, and why.
    pub gap: Option<(Lsn, Lsn, String)>,
    /// The tables of that gap, as patterns.
    pub returned: Vec<TableName>,
    /// Members that are still missing.
    pub finding: Option<Finding>,
    pub has_changed: bool,
}

/// The members of one publication, as last seen.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublicationMembers {
    members: Vec<PublicationMember>,
    /// The end of the latest gap that was recorded because the publication lacked a member.
    gap_end: Option<Lsn>,
    /// Whether the capture itself lists the tables of its patterns in the publication.
    pub is_listing: bool,
}

impl PublicationMembers {
    /// Takes the members out of the saved tables.
    pub fn take(saved: &mut Vec<KnownTable>) -> PublicationMembers {
        let members = table_record::take(saved, |record| match record {
            TableRecord::Member { oid, schema, name, verified } => {
                Some(PublicationMember { oid, scope: MemberScope { schema, name }, verified })
            }
            _ => None,
        });
        let gap_ends = table_record::take(saved, |record| match record {
            TableRecord::MemberGapEnd(end) => Some(end),
            _ => None,
        });
        PublicationMembers { members, gap_end: gap_ends.into_iter().max(), is_listing: false }
    }

    /// The members as they are saved.
    pub fn saved(&self) -> impl Iterator<Item = KnownTable> {
        let members = self.members.iter().cloned().map(|member| {
            let PublicationMember { oid, scope: MemberScope { schema, name }, verified } = member;
            TableRecord::Member { oid, schema, name, verified }
        });
        members.chain(self.gap_end.map(TableRecord::MemberGapEnd)).map(TableRecord::encode)
    }

    pub fn forget_members(&mut self) {
        self.members.clear();
    }

    /// Whether `gap` is the latest one that arose because a table or schema was not published.
    pub fn is_own_gap(&self, gap: &LsnGap) -> bool {
        self.gap_end == Some(Lsn(gap.last))
    }

    /// One statement. pg_depend leads to the schemas, whose own catalog Postgres 14 lacks. A table
    /// has sent all its rows if one transaction created and published it, or if it never had any;
    /// that takes a lock, so it is asked of new members only. The tables that a publication of all
    /// tables lists are its exceptions, and not members.
    pub fn sql(&self, publication: &str) -> String {
        let array = |values: Vec<String>| format!("ARRAY[{}]", values.join(", "));
        let of =
            |text: fn(&PublicationMember) -> String| array(self.members.iter().map(text).collect());
        format!(
            "WITH p AS (SELECT oid, puballtables FROM pg_catalog.pg_publication \
             WHERE pubname = {publication}), found (what, id, schema, name, is_complete) AS ( \
             SELECT 'server', 0::pg_catalog.oid, '', '', false \
             UNION ALL SELECT CASE WHEN puballtables THEN 'all' ELSE 'publication' END, oid, '', \
             '', false FROM p \
             UNION ALL SELECT 'schema', d.objid, n.nspname::pg_catalog.text, '', false FROM p \
             JOIN pg_catalog.pg_depend d ON d.refobjid = p.oid \
             AND d.refclassid = 'pg_catalog.pg_publication'::pg_catalog.regclass \
             JOIN pg_catalog.pg_depend e ON (e.classid, e.objid) = (d.classid, d.objid) \
             AND e.refclassid = 'pg_catalog.pg_namespace'::pg_catalog.regclass \
             JOIN pg_catalog.pg_namespace n ON n.oid = e.refobjid \
             UNION ALL SELECT CASE WHEN c.relkind = 'p' THEN 'root' ELSE 'table' END, r.oid, \
             n.nspname::pg_catalog.text, c.relname::pg_catalog.text, \
             CASE WHEN r.oid = ANY ({oids}::pg_catalog.oid[]) THEN false \
             WHEN r.xmin = (SELECT a.xmin FROM pg_catalog.pg_attribute a \
             WHERE a.attrelid = c.oid AND a.attnum = -1) THEN true \
             WHEN c.relfilenode = c.oid AND c.relpages = 0 AND c.reltuples < 0 \
             THEN pg_catalog.pg_relation_size(c.oid) = 0 END \
             FROM p JOIN pg_catalog.pg_publication_rel r ON r.prpubid = p.oid \
             AND NOT p.puballtables \
             JOIN pg_catalog.pg_class c ON c.oid = r.prrelid \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             UNION ALL SELECT 'exists', COALESCE(c.oid, n.oid), k.schema, k.name, false \
             FROM ROWS FROM (pg_catalog.unnest({schemas}::pg_catalog.text[]), \
             pg_catalog.unnest({names}::pg_catalog.text[])) k (schema, name) \
             JOIN pg_catalog.pg_namespace n ON n.nspname = k.schema \
             LEFT JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = k.name \
             AND c.relkind IN ('r', 'p') WHERE k.name = '' OR c.oid IS NOT NULL) \
             SELECT *, {WAL_END} AS wal_end FROM found ORDER BY 2",
            publication = quote_literal(publication),
            oids = of(|it| it.oid.to_string()),
            schemas = of(|it| quote_literal(&it.scope.schema)),
            names = of(|it| quote_literal(&it.scope.name)),
        )
    }

    /// Compares the members with an answer that includes the one to [`PublicationMembers::sql`].
    /// Everything before `position` is delivered.
    pub fn review(
        &mut self,
        answer: &[Rows],
        publication: &str,
        tables: &TableSelection,
        position: Lsn,
    ) -> Result<Review, Finding> {
        let Some(rows) = result_set(answer, "what") else { return Ok(Review::default()) };
        let has_list = self.is_listing || tables.is_filtered();
        let catalog = PublicationCatalog::read(rows, tables, has_list)?;
        let present: HashSet<u32> = catalog.members.iter().map(|it| it.0).collect();
        let before = std::mem::take(&mut self.members);
        let oids_before: Vec<u32> = before.iter().map(|it| it.oid).collect();
        let mut absent = Vec::new();
        let mut returned = Vec::new();
        let mut renamed = Vec::new();
        for member in before.into_iter().filter(|it| !present.contains(&it.oid)) {
            let now = catalog.unconfigured.get(&member.oid);
            match catalog.members.iter().find(|(_, scope, _)| scope.overlaps(&member.scope)) {
                _ if catalog.is_released(&member, &oids_before, tables) => {}
                // It has left `tables`, not the publication.
                _ if now == Some(&member.scope) => {}
                // It is published under another name, and no table has taken its own.
                _ if now.is_some() && !catalog.existing.contains_key(&member.scope) => {
                    renamed.push(PublicationMember { verified: position, ..member });
                }
                Some((_, scope, true)) if member.oid != ABSENT && *scope == member.scope => {}
                // Set-up has replaced a whole schema by a list of its tables.
                Some((_, scope, _)) if has_list && member.is_schema_of(scope) => {}
                Some(_) => returned.push(member),
                None => absent.push(PublicationMember { oid: ABSENT, ..member }),
            }
        }
        if catalog.is_empty && absent.iter().all(|it| it.scope != MemberScope::default()) {
            let verified = absent.iter().map(|it| it.verified).max().unwrap_or(position);
            absent.push(PublicationMember { oid: ABSENT, scope: MemberScope::default(), verified });
        }
        let finding = catalog.finding(&absent, publication, tables);
        let members = catalog.members.into_iter();
        let members =
            members.map(|(oid, scope, _)| PublicationMember { oid, scope, verified: position });
        self.members = members.chain(renamed).chain(absent).take(MAX_MEMBERS).collect();
        let has_changed = !self.members.iter().map(|it| it.oid).eq(oids_before);
        let gap = self.gap(&returned, catalog.wal_end);
        let returned = returned.iter().map(|member| member.scope.pattern()).collect();
        Ok(Review { gap, returned, finding, has_changed })
    }

    /// Forgets the members that are missing, and returns their gap up to `wal_end`.
    pub fn release(&mut self, wal_end: Lsn) -> Option<(Lsn, Lsn, String)> {
        let absent: Vec<PublicationMember> =
            self.members.extract_if(.., |it| it.oid == ABSENT).collect();
        self.gap(&absent, wal_end)
    }

    fn gap(&mut self, members: &[PublicationMember], wal_end: Lsn) -> Option<(Lsn, Lsn, String)> {
        let first = members.iter().map(|it| it.verified).min()?;
        let last = wal_end.max(Lsn(first.0.saturating_add(1)));
        self.gap_end = Some(last);
        let tables = names(members.iter().map(|member| &member.scope));
        let why = format!("rows may have been written while the publication lacked {tables}");
        Some((first, last, why))
    }
}

fn names<'a>(scopes: impl Iterator<Item = &'a MemberScope>) -> String {
    let named: Vec<String> =
        scopes.filter(|it| !it.schema.is_empty()).map(MemberScope::text).collect();
    if named.is_empty() { MemberScope::default().text() } else { named.join(", ") }
}

/// Whether the capture depends on a member of this kind. `has_list` says whether the tables of
/// patterns may be members one by one.
fn matters(what: &str, scope: &MemberScope, tables: &TableSelection, has_list: bool) -> bool {
    match (what, tables.entries()) {
        ("table" | "root", _) if has_list => tables.includes(&scope.schema, &scope.name),
        ("table", _) => tables.lists(&scope.schema, &scope.name),
        // The partitions of a root may be configured in its place.
        ("root", _) => !tables.has_schema(&scope.schema),
        ("schema", Some(entries)) if tables.schemas().next().is_some() => {
            entries.iter().any(|entry| entry.covers(&scope.schema, &entry.name))
        }
        _ => true,
    }
}

impl PublicationCatalog {
    fn read(
        answer: &[Rows],
        tables: &TableSelection,
        has_list: bool,
    ) -> Result<PublicationCatalog, Finding> {
        let mut catalog = PublicationCatalog { is_empty: true, ..PublicationCatalog::default() };
        for row in read_all("the publication's members", answer, Ok)? {
            let scope = MemberScope { schema: row.text("schema")?, name: row.text("name")? };
            let what = row.text("what")?;
            catalog.wal_end = row.parsed("wal_end")?;
            catalog.has_publication |= what == "publication" || what == "all";
            match what.as_str() {
                "server" | "publication" => {}
                "exists" => drop(catalog.existing.insert(scope, row.parsed("id")?)),
                _ => {
                    catalog.is_empty = false;
                    if matters(&what, &scope, tables, has_list) {
                        let is_complete = row.value("is_complete") == Some("t");
                        catalog.members.push((row.parsed("id")?, scope, is_complete));
                    } else {
                        catalog.unconfigured.insert(row.parsed("id")?, scope);
                    }
                }
            }
        }
        // A capture of logical messages alone needs no table.
        catalog.is_empty &= tables.entries().is_none_or(|entries| !entries.is_empty());
        // Patterns need not match a table yet.
        catalog.is_empty &= !(has_list && catalog.has_publication);
        Ok(catalog)
    }

    /// Whether a table has left the publication for a good reason: it is excluded now, or it was
    /// selected by a pattern and has been dropped. A table that has taken its name is newer than
    /// the member, or was itself among the members `before`.
    fn is_released(
        &self,
        member: &PublicationMember,
        before: &[u32],
        tables: &TableSelection,
    ) -> bool {
        let MemberScope { schema, name } = &member.scope;
        let is_newer = |oid: &u32| member.oid != ABSENT && *oid > member.oid;
        let is_heir = |(oid, scope, _): &(u32, MemberScope, bool)| {
            *scope == member.scope && before.contains(oid)
        };
        let is_dropped = self.existing.get(&member.scope).is_none_or(is_newer)
            || self.members.iter().any(is_heir);
        !name.is_empty()
            && (is_dropped && tables.by_pattern(schema, name) || tables.excludes(schema, name))
    }

    /// A table that `tables` lists and the publication lacks is refused by the name query instead.
    fn finding(
        &self,
        absent: &[PublicationMember],
        publication: &str,
        tables: &TableSelection,
    ) -> Option<Finding> {
        let lacking =
            absent.iter().map(|it| &it.scope).filter(|it| self.existing.contains_key(*it));
        let list = lacking.clone().map(MemberScope::sql).collect::<Vec<_>>().join(", ");
        // Postgres 14 takes the keyword only once.
        let list = match lacking.clone().all(|it| !it.name.is_empty()) {
            true => list.replace(", TABLE ONLY ", ", ONLY "),
            false => list,
        };
        let name = sql_name(publication);
        let add = match (self.has_publication, list.is_empty()) {
            (true, false) => format!("`ALTER PUBLICATION {name} ADD {list}`"),
            (false, false) => format!("`CREATE PUBLICATION {name} FOR {list}`"),
            (true, true) => format!("add the tables with ALTER PUBLICATION {name} ADD TABLE"),
            (false, true) => format!("create publication {name} again, with its tables"),
        };
        let fix = format!("{add}, and copy by hand what was written meanwhile");
        if self.is_empty {
            let state = if self.has_publication { "has no tables" } else { "does not exist" };
            let found = format!("publication {publication:?} {state}, so no change is captured");
            return Some(Finding::new(Level::Wait, "publication_empty", found, "", fix));
        }
        (tables.entries().is_none() && !list.is_empty()).then(|| {
            let found = format!("publication {publication:?} no longer has {}", names(lacking));
            let fix = Fix::from(fix)
                .or("if that is intended, record it with <restart --accept-gap>, which skips the \
                 changes of those tables");
            Finding::new(Level::Wait, "table_unpublished", found, "", fix)
        })
    }
}
