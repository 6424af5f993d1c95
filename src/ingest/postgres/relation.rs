//! Caches the table descriptions (*relations*) that the server has sent on this connection.
//!
//! The server identifies a relation by OID, but the configuration refers to it by name. A table
//! that was dropped and recreated is therefore a new relation under the old name. Every changed
//! description gets a unique version number, which serves as the cache key for anything derived
//! from it, such as routes and column indexes.

use std::cell::Cell;

use hashbrown::HashMap;

use super::catalog::{Claim, Claims, FactColumn, TableFact, table_key};
use crate::config::{TableName, TableSelection};
use crate::pg_wire::Lsn;
use crate::pg_wire::oid::{like_array_of, of_type_name};
use crate::pg_wire::pgoutput::RelationBody;
use crate::pg_wire::value::{
    Form, SHORT, SHORT_JSON, has_binary_codec, json_short, json_string, may_swell,
};

/// The most relations per connection (I5). Beyond that the capture reconnects, and the server
/// describes again the relations that are still in use.
pub const MAX_RELATIONS: usize = 65_536;

/// Why a table's description cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelationError {
    /// The connection has described too many relations.
    #[error(
        "more than {most} tables were described on one connection; reconnecting resets the count"
    )]
    TooManyRelations {
        /// The bound.
        most: usize,
    },
    /// A captured table was renamed to a name that is not configured, and has rows under it.
    #[error(
        "{was} was renamed to {table}, which `tables` does not name, and has a row in the \
         transaction at {lsn}"
    )]
    Renamed {
        /// The table's OID.
        oid: u32,
        /// Its name before.
        was: String,
        /// Its name now.
        table: String,
        /// The transaction.
        lsn: Lsn,
    },
    /// Values arrive in binary form, and a table has a column whose type has no binary codec.
    /// Reconnect with `binary` off and leave it off, because the WAL may hold such a column that
    /// the catalog no longer has.
    #[error(
        "column {column:?} of {table} has type {type_oid}, of which no binary form is known; \
         values are read as text from here on"
    )]
    NoBinaryForm {
        /// The table.
        table: String,
        /// Its column.
        column: String,
        /// The type's OID.
        type_oid: u32,
    },
}

/// One description of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// The table's OID, or a synthetic number if the decoder reports none.
    pub oid: u32,
    /// Unique to this description, also across reconnects.
    pub version: u32,
    /// Schema, without quotes.
    pub schema: String,
    /// Table name, without quotes.
    pub name: String,
    /// `schema.name`.
    pub table: String,
    /// The same as a JSON string.
    pub table_json: Vec<u8>,
    /// In the order of a row's values.
    pub columns: Vec<RelationColumn>,
    /// Replica identity: `d`efault, `n`othing, `f`ull or `i`ndex; 0 if the decoder does not report
    /// it.
    pub identity: u8,
    /// Whether a column can expand a small row into a large message; see [`may_swell`].
    pub swells: bool,
    /// Whether the configuration selects this table.
    pub captured: bool,
    /// Set if the table is not selected under this name, but is under an earlier or later one.
    pub claim: Option<Claim>,
}

/// The bytes of a JSON key that are copied as one block. Most keys leave room in it for a short
/// value.
const KEY_START: usize = 48;

/// A column of a relation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelationColumn {
    /// Name, without quotes, as the database has it.
    pub name: String,
    /// `,"name":`, in snake case if so configured.
    pub json_key: Vec<u8>,
    /// The start of `json_key`, padded with zeros.
    key_start: [u8; KEY_START],
    /// The OID of the column's type.
    pub type_oid: u32,
    /// The builtin type beneath a domain, and else the same.
    pub(crate) base_oid: u32,
    /// The length or precision of the type, or -1.
    pub(crate) modifier: i32,
    /// How values of that type are written.
    pub form: Form,
    /// Whether the column is part of the row's key: the replica identity, or with REPLICA IDENTITY
    /// FULL the primary key that set-up found.
    pub key: bool,
}

/// A description before it has a version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColumnDraft<'a> {
    /// Name, without quotes.
    pub name: &'a str,
    /// The OID of the column's type.
    pub type_oid: u32,
    /// Part of the replica identity.
    pub key: bool,
}

/// A domain over a base type.
#[derive(Clone, Debug)]
pub(crate) struct Domain {
    pub oid: u32,
    /// As `format_type` writes it.
    pub name: String,
    pub base: u32,
}

/// All relations of a connection.
#[derive(Debug)]
pub struct Relations {
    tables: TableSelection,
    snake_case: bool,
    /// Columns of tables that have a key, by schema, NUL and table, as set-up found them.
    row_keys: HashMap<String, Vec<FactColumn>>,
    claims: Claims,
    /// Maps each non-builtin array type to the builtin type with the same text format.
    arrays: HashMap<u32, u32>,
    /// The base type of each domain, and the domains by name.
    bases: HashMap<u32, u32>,
    domains: HashMap<String, u32>,
    known: Vec<Relation>,
    /// The index of each relation, by OID.
    places: HashMap<u32, usize>,
    /// The index of the last lookup. Most rows belong to the same table as the row before.
    recent: Cell<usize>,
    next_version: u32,
    /// The table of the latest Relation message, until it is taken.
    pub(crate) described: Option<u32>,
    /// A table that was just described with REPLICA IDENTITY FULL, which does not show its primary
    /// key. It stays set until [`Relations::set_primary_key`] is called.
    pub(crate) awaits_primary_key: Option<u32>,
}

impl Relations {
    /// Creates an empty set.
    pub fn new(tables: TableSelection, snake_case: bool) -> Relations {
        Relations {
            tables,
            snake_case,
            row_keys: HashMap::new(),
            claims: Claims::default(),
            arrays: HashMap::new(),
            bases: HashMap::new(),
            domains: HashMap::new(),
            known: Vec::new(),
            places: HashMap::new(),
            recent: Cell::new(0),
            next_version: 1,
            described: None,
            awaits_primary_key: None,
        }
    }

    /// Resets for a new connection with the facts from set-up. Only the version counter is kept.
    pub fn restart(&mut self, facts: &[TableFact]) {
        self.row_keys = row_keys(facts);
        self.known.clear();
        self.places.clear();
        self.arrays.clear();
        self.learn_domains(&[]);
    }

    pub(crate) fn learn_domains(&mut self, domains: &[Domain]) {
        self.bases = domains.iter().map(|it| (it.oid, it.base)).collect();
        self.domains = domains.iter().map(|it| (it.name.clone(), it.oid)).collect();
    }

    pub(crate) fn domain_named(&self, name: &str) -> Option<u32> {
        self.domains.get(name).copied()
    }

    /// Sets the claims that apply to later descriptions of tables whose names are not configured.
    pub fn owe(&mut self, claims: Claims) {
        self.claims = claims;
    }

    /// Handles a Type message, which precedes the relations that use the type. An array type has
    /// its element's name with a leading underscore. A type without a schema is the builtin base
    /// type of a domain.
    pub fn learn_type(&mut self, id: u32, schema: &str, name: &str) -> Result<(), RelationError> {
        let element = name.strip_prefix('_').filter(|_| !schema.is_empty());
        self.arrays.extend(element.and_then(like_array_of).map(|like| (id, like)));
        self.bases.extend(of_type_name(name).filter(|_| schema.is_empty()).map(|base| (id, base)));
        match self.arrays.len().max(self.bases.len()) > MAX_RELATIONS {
            true => Err(RelationError::TooManyRelations { most: MAX_RELATIONS }),
            false => Ok(()),
        }
    }

    /// Handles a Relation message. `binary` is true if its values arrive in binary form.
    pub fn learn(&mut self, body: &RelationBody<'_>, binary: bool) -> Result<(), RelationError> {
        let schema = if body.namespace.is_empty() { "pg_catalog" } else { body.namespace };
        let row_key = self.row_key(schema, body);
        self.described = Some(body.id);
        let columns = body.columns().map(|column| ColumnDraft {
            name: column.name,
            type_oid: column.type_oid,
            key: match &row_key {
                Some(names) => names.iter().any(|name| name == column.name),
                None => column.key,
            },
        });
        self.define(body.id, schema, body.name, body.identity, columns)?;
        self.set_modifiers(body.id, body.columns().map(|column| column.type_modifier));
        if body.identity == b'f' && self.get(body.id).is_some_and(Relation::may_be_wanted) {
            self.awaits_primary_key = Some(body.id);
        }
        match self.get(body.id) {
            Some(relation) if binary && relation.may_be_wanted() => relation.check_binary(),
            _ => Ok(()),
        }
    }

    /// The key of a table with REPLICA IDENTITY FULL. The server marks every column, which would
    /// give a row a new key on each update, so the primary key is used if all of it is published. A
    /// renamed key column is recognized by its position and type.
    fn row_key(&self, schema: &str, body: &RelationBody<'_>) -> Option<Vec<String>> {
        let known = self.row_keys.get(&table_key(schema, body.name)).or_else(|| {
            let TableName { schema, name } = &self.claims.by_oid.get(&body.id)?.table;
            self.row_keys.get(&table_key(schema, name))
        });
        let known = known.filter(|_| body.identity == b'f')?;
        let columns: Vec<_> = body.columns().map(|it| (it.name, it.type_oid)).collect();
        key_names(known, &columns)
    }

    /// Marks the key of the table that awaits it. `known` has the table's columns as the catalog
    /// shows them now. It is empty if the table has been dropped, and the key then stays as it is.
    pub(crate) fn set_primary_key(&mut self, known: Vec<FactColumn>) {
        let place = self.awaits_primary_key.take().and_then(|oid| self.places.get(&oid).copied());
        let Some(place) = place.filter(|_| !known.is_empty()) else { return };
        let relation = &mut self.known[place];
        if relation.identity != b'f' {
            return;
        }
        let table = table_key(&relation.schema, &relation.name);
        let columns: Vec<_> = relation.columns.iter().map(|it| (&*it.name, it.type_oid)).collect();
        let names = key_names(&known, &columns).filter(|names| !names.is_empty());
        for column in &mut relation.columns {
            let is_key = names.as_ref().is_none_or(|names| names.contains(&column.name));
            if std::mem::replace(&mut column.key, is_key) != is_key {
                relation.version = self.next_version;
                self.next_version = self.next_version.checked_add(1).unwrap_or(1);
            }
        }
        if names.is_some() {
            self.row_keys.insert(table, known);
        } else {
            self.row_keys.remove(&table);
        }
    }

    /// Defines a relation from its parts.
    pub fn define<'a>(
        &mut self,
        oid: u32,
        schema: &str,
        name: &str,
        identity: u8,
        columns: impl Iterator<Item = ColumnDraft<'a>> + Clone,
    ) -> Result<(), RelationError> {
        let known = self.places.get(&oid).copied();
        if let Some(known) = known.and_then(|place| self.known.get(place)) {
            let same = known.schema == schema
                && known.name == name
                && known.identity == identity
                && known.columns.len() == columns.clone().count()
                && known.columns.iter().zip(columns.clone()).all(|(known, draft)| known.is(draft));
            if same {
                return Ok(());
            }
        } else if self.known.len() >= MAX_RELATIONS {
            return Err(RelationError::TooManyRelations { most: MAX_RELATIONS });
        }
        let version = self.next_version;
        self.next_version = version.checked_add(1).unwrap_or(1);
        let table = format!("{schema}.{name}");
        let mut table_json = Vec::with_capacity(table.len() + 2);
        json_string(&mut table_json, table.as_bytes());
        let captured = self.tables.includes(schema, name);
        let claim = if captured { None } else { self.claim(oid, schema, name) };
        let columns = self.columns(columns);
        let relation = Relation {
            oid,
            version,
            swells: columns.iter().any(|column| may_swell(column.form)),
            captured,
            claim,
            schema: schema.to_owned(),
            name: name.to_owned(),
            table,
            table_json,
            columns,
            identity,
        };
        match known.and_then(|place| self.known.get_mut(place)) {
            Some(known) => *known = relation,
            None => {
                self.places.insert(oid, self.known.len());
                self.known.push(relation);
            }
        }
        Ok(())
    }

    /// Sets the type modifiers of a relation's columns, which makes a new version if one changes.
    pub(crate) fn set_modifiers(&mut self, oid: u32, modifiers: impl Iterator<Item = i32>) {
        let Some(relation) = self.places.get(&oid).map(|at| &mut self.known[*at]) else { return };
        for (column, modifier) in relation.columns.iter_mut().zip(modifiers) {
            if std::mem::replace(&mut column.modifier, modifier) != modifier {
                relation.version = self.next_version;
                self.next_version = self.next_version.checked_add(1).unwrap_or(1);
            }
        }
    }

    /// The claim on a relation that is about to be described under a name that is not configured.
    pub fn claim(&self, oid: u32, schema: &str, name: &str) -> Option<Claim> {
        let named =
            |schema: &str, name: &str| TableName { schema: schema.into(), name: name.into() };
        let Claims { by_oid, by_name } = &self.claims;
        let known = by_oid.get(&oid).or_else(|| by_name.get(&named(schema, name))).cloned();
        match self.get(oid) {
            Some(before) if before.captured => {
                let claim =
                    known.unwrap_or_else(|| Claim::lost(named(&before.schema, &before.name)));
                Some(Claim { since: Lsn::INVALID, ..claim })
            }
            Some(before) => before.claim.clone(),
            None => known,
        }
    }

    /// The latest description of a relation.
    #[inline]
    pub fn get(&self, oid: u32) -> Option<&Relation> {
        match self.known.get(self.recent.get()) {
            Some(recent) if recent.oid == oid => Some(recent),
            _ => self.find(oid),
        }
    }

    fn find(&self, oid: u32) -> Option<&Relation> {
        let place = *self.places.get(&oid)?;
        self.recent.set(place);
        self.known.get(place)
    }

    fn columns<'a>(&self, drafts: impl Iterator<Item = ColumnDraft<'a>>) -> Vec<RelationColumn> {
        let drafts: Vec<ColumnDraft<'a>> = drafts.collect();
        let mut shown: Vec<String> = drafts.iter().map(|draft| draft.name.to_owned()).collect();
        if self.snake_case {
            for at in 0..shown.len() {
                let snake = snake_case(&shown[at]);
                // Two columns must not become one key: the later one keeps its name.
                if !shown.contains(&snake) {
                    shown[at] = snake;
                }
            }
        }
        let column = |(ColumnDraft { name, type_oid, key }, shown): (ColumnDraft<'a>, String)| {
            let mut json_key = vec![b','];
            json_string(&mut json_key, shown.as_bytes());
            json_key.push(b':');
            let key_start = std::array::from_fn(|at| json_key.get(at).copied().unwrap_or(0));
            let form = self.arrays.get(&type_oid).copied().unwrap_or(type_oid).into();
            let base_oid = self.bases.get(&type_oid).copied().unwrap_or(type_oid);
            let name = name.to_owned();
            RelationColumn {
                name,
                json_key,
                key_start,
                type_oid,
                base_oid,
                modifier: -1,
                form,
                key,
            }
        };
        drafts.into_iter().zip(shown).map(column).collect()
    }
}

impl Relation {
    /// Whether UPDATE and DELETE can identify their row. A table that loses its key is described
    /// again with its next row. By then the application's statements already fail.
    pub fn can_identify(&self) -> bool {
        match self.identity {
            b'd' | b'i' => self.columns.iter().any(|column| column.key),
            identity => identity != b'n',
        }
    }

    /// Whether any of the table's rows may be delivered.
    pub fn may_be_wanted(&self) -> bool {
        self.captured || self.claim.is_some()
    }

    /// The schema and name under which the table is configured.
    pub fn configured(&self) -> (&str, &str) {
        match &self.claim {
            Some(Claim { table, .. }) => (&table.schema, &table.name),
            None => (&self.schema, &self.name),
        }
    }

    /// Whether a row committed at `lsn` is delivered although this name is not configured. Fails if
    /// an operator has to decide.
    pub fn is_owed(&self, lsn: Lsn) -> Result<bool, RelationError> {
        match self.claim.as_ref().filter(|claim| lsn >= claim.since) {
            Some(claim) if lsn <= claim.as_of => Ok(true),
            Some(claim) if claim.holds => {
                let was = claim.table.to_string();
                let table = self.table.clone();
                Err(RelationError::Renamed { oid: self.oid, was, table, lsn })
            }
            _ => Ok(false),
        }
    }

    fn check_binary(&self) -> Result<(), RelationError> {
        match self.columns.iter().find(|column| !has_binary_codec(column.type_oid)) {
            None => Ok(()),
            Some(column) => Err(RelationError::NoBinaryForm {
                table: self.table.clone(),
                column: column.name.clone(),
                type_oid: column.type_oid,
            }),
        }
    }
}

impl RelationColumn {
    /// Appends [`RelationColumn::json_key`] by copying a fixed-size block and truncating it, which
    /// avoids a call.
    #[inline]
    pub fn put_key(&self, out: &mut Vec<u8>) {
        let end = out.len() + self.json_key.len();
        out.extend_from_slice(&self.key_start);
        match self.json_key.get(KEY_START..) {
            Some(rest) => out.extend_from_slice(rest),
            None => out.truncate(end),
        }
    }

    /// Appends the key and value as one such block if both are short ([`json_short`]), and
    /// otherwise nothing.
    #[inline(always)]
    pub fn put_short(&self, out: &mut Vec<u8>, block: &[u8; SHORT], length: usize) -> bool {
        let start = out.len();
        let key = self.json_key.len();
        if key > KEY_START - SHORT_JSON {
            return false;
        }
        out.extend_from_slice(&self.key_start);
        let piece = out.last_chunk_mut::<KEY_START>();
        let room = piece.and_then(|piece| piece[key..].first_chunk_mut());
        let value = room.and_then(|room| json_short(room, self.form, block, length));
        out.truncate(value.map_or(start, |value| start + key + value));
        value.is_some()
    }

    fn is(&self, draft: ColumnDraft<'_>) -> bool {
        self.name == draft.name && self.type_oid == draft.type_oid && self.key == draft.key
    }
}

/// Finds the key columns of the catalog, `known`, among the `columns` that the replication stream
/// has described by name and type OID. Returns their names in the stream, where a column may have
/// another name because of a rename, or `None` if one of them is missing.
fn key_names(known: &[FactColumn], columns: &[(&str, u32)]) -> Option<Vec<String>> {
    let described_name = |(place, fact): (usize, &FactColumn)| {
        let renamed = columns.get(place).filter(|column| {
            known.iter().all(|fact| fact.name != column.0)
                && of_type_name(&fact.type_name).is_none_or(|oid| oid == column.1)
        });
        let same = columns.iter().find(|column| fact.name == column.0);
        same.or(renamed).map(|column| column.0.to_owned())
    };
    known.iter().enumerate().filter(|(_, fact)| fact.key).map(described_name).collect()
}

fn row_keys(facts: &[TableFact]) -> HashMap<String, Vec<FactColumn>> {
    let keyed = facts.iter().filter(|fact| fact.columns.iter().any(|column| column.key));
    keyed.map(|fact| (table_key(&fact.schema, &fact.name), fact.columns.clone())).collect()
}

/// Upper case letters begin a word, a run of them is one word, as in Iggy's Postgres source.
pub(crate) fn snake_case(name: &str) -> String {
    let mut snake = String::with_capacity(name.len() + 4);
    let mut upper_before = false;
    for c in name.chars() {
        let upper = c.is_uppercase();
        if upper && !upper_before && !snake.is_empty() {
            snake.push('_');
        }
        if upper {
            // Keep only the first lower-case character, as Iggy's source does.
            snake.extend(c.to_lowercase().next());
        } else {
            snake.push(c);
        }
        upper_before = upper;
    }
    snake
}

#[cfg(test)]
mod tests;
