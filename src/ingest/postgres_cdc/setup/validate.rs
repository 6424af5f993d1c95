//! Compares the facts that set-up has read from a database with what the capture requires, and
//! reports each mismatch as a finding. It runs no query and changes nothing.

mod columns;
mod identity;
mod routing;
mod schemas;

use std::collections::BTreeSet;
use std::time::Duration;

use self::columns::narrowed;
pub use self::columns::{columns, payload, text_only};
pub use self::identity::Identities;
pub(crate) use self::routing::UnseenColumns;
pub use self::routing::{absent_column, unsent_columns};
pub use self::schemas::{SCHEMA_PUBLICATIONS, tables_without_routing_column};
use super::facts::{Publication, Published, Server, Slot, Table};
use super::fixes::{self, FEEDBACK, NEW_SLOT, RESET};
use super::{SetupSettings, TableOwner, sql};
use crate::config::{Decoder, Operations, Risk, TableName};
use crate::ingest::postgres::finding::{Finding, Level, quoted};
use crate::ingest::postgres::fix::Fix;
use crate::ingest::postgres::service::ManagedService;
use crate::ingest::postgres_cdc::unwritable::{self, UnwritableTable};
use crate::status::advice::{is_inert, sql_name};

const LEAVE_OUT: &str = "leave it out of `tables`, which skips its rows";

/// Checks the server and the role.
pub fn server(server: &Server, options: &SetupSettings) -> Vec<Finding> {
    let mut findings = Vec::new();
    if server.version < 140_000 {
        findings.push(Finding::refusal(
            "server_version",
            format!("server version {}", server.version),
            "Postgres 14 to 18",
            "upgrade the server",
        ));
    }
    findings.extend(super::failover::server(server, options));
    // Check this first, because a standby's other problems say little about its primary.
    if server.standby && server.version < 160_000 {
        findings.push(Finding::new(
            Level::Wait,
            "standby",
            "the server is a standby",
            "a primary; standbys decode from Postgres 16 on",
            "connect to the primary, or promote this standby",
        ));
    }
    findings.extend(server.service.filter(|_| options.check).map(ManagedService::remark));
    findings.extend(wal_level(server));
    if let Some(database) = options.database.as_ref().filter(|saved| **saved != server.database) {
        findings.push(Finding::refusal(
            "other_database",
            format!("the connection leads to database {:?}", server.database),
            format!("{database:?}, the database that the saved position belongs to"),
            Fix::from("connect to that database").or(RESET),
        ));
    }
    findings.extend(encoding(&server.encoding, options.decoder));
    if server.sender_timeout.is_some_and(|timeout| timeout < Duration::from_secs(3)) {
        findings.push(Finding::new(
            Level::Warning,
            "wal_sender_timeout",
            format!("wal_sender_timeout is {:?}", server.sender_timeout.unwrap_or_default()),
            "3 s or more",
            "raise it: a short stall would end the connection",
        ));
    }
    findings.extend((server.standby && server.lacks_feedback).then(|| no_feedback(options)));
    findings.extend(server.may_wait_for_us.then(|| synchronous_standby(options)));
    if server.keep_size == "-1" {
        findings.push(Finding::new(
            Level::Info,
            "max_slot_wal_keep_size",
            "max_slot_wal_keep_size is -1: a stalled capture can fill the disk with WAL",
            "",
            "set a limit that the disk has room for",
        ));
    }
    findings
}

/// From Postgres 19 on, the first logical slot of a primary raises `replica` to `logical`.
fn wal_level(server: &Server) -> Option<Finding> {
    let (setting, fix) = match (server.wal_level.as_str(), server.version >= 190_000) {
        ("logical", _) => return None,
        ("replica", true) if !server.standby => return None,
        ("replica", true) => (
            "effective_wal_level",
            "on the primary, ALTER SYSTEM SET wal_level = 'logical'; then restart it. A logical \
             slot on the primary has the same effect while it exists"
                .into(),
        ),
        _ => (
            "wal_level",
            Fix::sql("`ALTER SYSTEM SET wal_level = 'logical'` and restart the server"),
        ),
    };
    let found = format!("{setting} is {:?}", server.wal_level);
    Some(Finding::refusal("wal_level", found, "\"logical\"", fix))
}

fn encoding(name: &str, decoder: Decoder) -> Option<Finding> {
    match (name, decoder) {
        ("UTF8" | "SQL_ASCII", _) | (_, Decoder::PgOutput) => None,
        (_, Decoder::TestDecoding) => Some(Finding::refusal(
            "encoding",
            format!("the database's encoding is {name}, and test_decoding sends text in it"),
            "UTF8: non-ASCII characters would be lost",
            Fix::setting("set `decoder = \"pgoutput\"` in [sources.<source>], which converts them"),
        )),
    }
}

fn no_feedback(options: &SetupSettings) -> Finding {
    let found = "hot_standby_feedback is off on this standby: a vacuum on the primary can \
                 invalidate the slot, which loses its unread changes";
    options.risk(Risk::HotStandbyFeedback, found, "on", FEEDBACK)
}

fn synchronous_standby(options: &SetupSettings) -> Finding {
    options.risk(
        Risk::SynchronousStandby,
        "synchronous_standby_names matches this capture: commits of the application may wait for \
         Iggy, and count it as their second copy",
        "only the names of physical standbys",
        "list them in synchronous_standby_names, without *",
    )
}

/// Checks an existing slot.
pub fn slot(slot: &Slot, server: &Server, options: &SetupSettings) -> Vec<Finding> {
    let name = &options.slot;
    let another = &Fix::setting("name another slot in [sources.<source>]").or(Fix::sql(
        "if nobody needs this one, drop it with `SELECT pg_drop_replication_slot('<slot>')`, which \
         loses its unread changes",
    ));
    let mut findings = Vec::from_iter(super::failover::slot(slot, server, options));
    let mut refuse = |code, found: String, wanted: String, fix: &Fix| {
        let found = format!("slot {name:?} {found}");
        findings.push(Finding::refusal(code, found, wanted, fix.clone()));
    };
    if !slot.logical {
        refuse("slot_physical", "is a physical slot".into(), "a logical slot".into(), another);
        return findings;
    }
    let plugin = slot.plugin.as_deref().unwrap_or("none");
    if plugin != options.decoder.as_str() {
        let wanted = format!("{:?}", options.decoder.as_str());
        refuse("slot_plugin", format!("has plugin {plugin:?}"), wanted, another);
    }
    let database = slot.database.as_deref().unwrap_or("none");
    if database != server.database {
        let wanted = format!("{:?}", server.database);
        refuse("slot_database", format!("belongs to database {database:?}"), wanted, another);
    }
    if slot.temporary {
        refuse("slot_temporary", "is temporary".into(), "a persistent slot".into(), another);
    }
    if slot.two_phase {
        let fix = if server.version >= 180_000 {
            "on a replication connection, `ALTER_REPLICATION_SLOT <slot> (TWO_PHASE false)`"
        } else {
            NEW_SLOT
        };
        refuse("slot_two_phase", "has two_phase on".into(), "two_phase off".into(), &Fix::sql(fix));
    }
    if slot.wal_status == "lost" || slot.invalid.is_some() {
        let why = slot.invalid.as_deref().unwrap_or("wal_status lost");
        let fix = &Fix::from(fixes::invalidated(why));
        refuse("slot_lost", format!("is invalidated ({why})"), "a valid slot".into(), fix);
    } else if matches!(slot.wal_status.as_str(), "unreserved" | "extended") {
        let status = &slot.wal_status;
        let left = slot.safe_wal_size.unwrap_or(0);
        findings.push(Finding::new(
            Level::Warning,
            "slot_wal_status",
            format!("slot {name:?} has wal_status {status}, {left} bytes until it may be lost"),
            "reserved",
            "let the capture catch up, or raise max_slot_wal_keep_size",
        ));
    }
    findings
}

/// Reports a slot that another client is reading.
pub fn active(slot: &Slot, options: &SetupSettings) -> Option<Finding> {
    let pid = slot.active_pid?;
    let client =
        if slot.client.is_empty() { "a client this role may not see" } else { &slot.client };
    Some(Finding::new(
        Level::Wait,
        "slot_active",
        format!("slot {:?} is active for process {pid} ({client})", options.slot),
        "no other client on the slot",
        "stop the other client; if it is a broken connection of this daemon, the server closes it \
         after wal_sender_timeout",
    ))
}

/// Reports why no slot can be created.
pub fn new_slot(server: &Server, options: &SetupSettings) -> Option<Finding> {
    (server.slots >= server.max_slots).then(|| {
        Finding::new(
            Level::Wait,
            "slots_exhausted",
            format!(
                "slot {:?} must be created, but {} of {} slots are in use",
                options.slot, server.slots, server.max_slots
            ),
            "a free slot",
            "raise max_replication_slots or drop an old slot",
        )
    })
}

/// Checks the tables and their publication, as far as that needs no columns.
pub fn catalog(catalog: Identities<'_>, server: &Server, slot: Option<&Slot>) -> Vec<Finding> {
    let Identities { options, .. } = catalog;
    let mut found = tables(catalog.tables, !catalog.publications.is_empty(), options);
    found.extend(schemas::missing(catalog));
    if catalog.lacks_publication() {
        // Only a complete list of tables can be checked and published.
        if found.is_empty() {
            found = new_publication(catalog, server);
        }
    } else {
        found.extend(identities(catalog, Level::Warning));
        if options.decoder == Decoder::PgOutput {
            found.extend(publications(catalog, slot));
        }
    }
    // A real start learns of them from the stream, after the earlier rows.
    if options.check {
        found.extend(super::names::disputes(catalog.tables, options));
    }
    found.extend(schemas::contents(catalog, server));
    found.extend(schemas::excluded_partitions(catalog));
    found.extend(narrowed(catalog));
    found.extend(children(catalog.tables, options));
    found.extend(unlogged(catalog.tables, options));
    found
}

/// Checks the configured tables. `is_published` is true if their publication exists.
pub fn tables(tables: &[Table], is_published: bool, options: &SetupSettings) -> Vec<Finding> {
    let Some(wanted) = options.tables.entries() else { return Vec::new() };
    let mut findings = Vec::new();
    for name in wanted.iter().filter(|entry| !entry.is_pattern()) {
        let is_it = |it: &&Table| it.is_root && name.covers(&it.table.schema, &it.table.name);
        let Some(table) = tables.iter().find(is_it) else {
            findings.push(super::names::missing(name, tables, is_published, options));
            continue;
        };
        if !matches!(table.kind, 'r' | 'p') || table.persistence != 'p' {
            findings.push(Finding::refusal(
                "table_kind",
                format!("{name} is {}", kind_name(table)),
                "a table whose changes are written to the WAL",
                match (table.kind, table.persistence) {
                    ('r', 'u') => {
                        Fix::sql(format!("`ALTER TABLE {} SET LOGGED`", quoted(name))).or(LEAVE_OUT)
                    }
                    _ => LEAVE_OUT.into(),
                },
            ));
        } else if table.kind == 'p' && options.decoder == Decoder::TestDecoding {
            findings.push(Finding::refusal(
                "partition_root",
                format!(
                    "{name} is partitioned, and test_decoding reports changes only under the names \
                     of its partitions"
                ),
                "",
                Fix::from("name the partitions in `tables`")
                    .or(Fix::setting("set `decoder = \"pgoutput\"` in [sources.<source>]")),
            ));
        } else if let Some(Table { root, .. }) =
            tables.iter().find(|it| !it.is_root && it.table == *name)
        {
            findings.push(Finding::refusal(
                "partition_root",
                format!("`tables` has {root} and its partition {name}"),
                "only one of the two, because each change is sent under one name",
                match is_inert(&name.to_string()) {
                    true => format!(
                        "leave {name} out: its rows are sent under the name of the root table"
                    ),
                    false => {
                        "leave the partition out: its rows are sent under the name of the root \
                         table"
                            .to_owned()
                    }
                },
            ));
        }
    }
    findings
}

/// Reports inheriting tables, whose rows appear in queries of a captured table but not in its
/// changes.
pub fn children(tables: &[Table], options: &SetupSettings) -> Vec<Finding> {
    let finding = |table: &Table| {
        Some(options.risk(
            Risk::Inheritance,
            format!(
                "tables that inherit from {} are not captured, such as {}",
                table.table,
                table.children.as_ref()?
            ),
            "every table whose rows are wanted: changes are sent under the name of the child table",
            "give each a primary key, and add it to `tables` and to a publication that exists",
        ))
    };
    tables.iter().filter_map(finding).collect()
}

/// Reports unlogged partitions.
pub fn unlogged(tables: &[Table], options: &SetupSettings) -> Option<Finding> {
    let unlogged = tables
        .iter()
        .filter(|table| !table.is_root && (table.kind == 'f' || table.persistence != 'p'));
    let names: Vec<String> = unlogged.map(|table| table.table.to_string()).collect();
    (!names.is_empty()).then(|| {
        options.risk(
            Risk::UnloggedPartition,
            format!("rows of unlogged or foreign partitions are never captured: {}", few(&names)),
            "partitions whose changes are written to the WAL",
            "ALTER TABLE ... SET LOGGED; existing rows are not sent",
        )
    })
}

fn kind_name(table: &Table) -> &'static str {
    match (table.kind, table.persistence) {
        ('r' | 'p', 'u') => "unlogged",
        ('r' | 'p', _) => "temporary",
        ('v', _) => "a view",
        ('m', _) => "a materialized view",
        ('f', _) => "a foreign table",
        ('S', _) => "a sequence",
        _ => "no table",
    }
}

/// Checks that UPDATE and DELETE can identify their rows. `level` is a refusal if Tidegate would
/// create the publication, because the application's statements would then begin to fail.
pub fn identities(catalog: Identities<'_>, level: Level) -> Vec<Finding> {
    let Identities { tables, unwritable, options, .. } = catalog;
    let has_changes = options.operations.update || options.operations.delete;
    let captured =
        |it: &UnwritableTable| tables.iter().find(|own| own.table == it.name && own.kind == 'r');
    // The advice for a captured table without an identity depends on the capture's settings.
    let keyless = |it: &UnwritableTable| captured(it).filter(|_| has_changes && !it.has_identity);
    let matters = |it: &UnwritableTable| {
        it.is_published
            || catalog.lacks_publication() && tables.iter().any(|own| own.table == it.name)
    };
    let others = unwritable.iter().filter(|it| matters(it) && keyless(it).is_none());
    let mut findings = Vec::from_iter(unwritable::finding(others, level));
    if !has_changes {
        return findings;
    }
    let is_left_out = |it: &UnwritableTable| catalog.inventory.is_listing && !it.is_published;
    for table in unwritable.iter().filter(|it| !is_left_out(it)).filter_map(keyless) {
        let name = &table.table;
        let effect = match level {
            Level::Refusal => {
                "publishing its UPDATE and DELETE would make these fail in the application"
            }
            _ => "its UPDATE and DELETE fail in the application or do not identify the row",
        };
        let identity = table.identity_name();
        let may_exclude =
            catalog.lacks_publication() && options.tables.by_pattern(&name.schema, &name.name);
        let key = table.describe_missing_key();
        let found = format!("{name} has {key} and replica identity {identity}: {effect}");
        findings.push(Finding::new(
            level,
            "replica_identity",
            found,
            "a primary key or a replica identity",
            exclude_extension_tables(may_exclude.then_some(table), options)
                .or(catalog.identify(table))
                .or(if may_exclude { "add it to `exclude_tables`" } else { "" }),
        ));
    }
    for leaf in tables.iter().filter(|table| !table.is_root && table.kind == 'r') {
        let root = tables.iter().find(|t| t.is_root && t.table == leaf.root);
        if let Some(root) = root.filter(|root| root.identity != leaf.identity) {
            findings.push(Finding::new(
                Level::Warning,
                "partition_identity",
                format!(
                    "partition {} has replica identity {}, its root {} has {}",
                    leaf.table,
                    leaf.identity_name(),
                    root.table,
                    root.identity_name()
                ),
                "the same on both: old rows would differ from partition to partition, and below a \
                 root with FULL show null for what the partition does not supply",
                format!("give {} the replica identity of its root", quoted(&leaf.table)),
            ));
        }
    }
    findings
}

/// Reports a table whose rows have no key that is unique and stays the same across their changes.
pub fn row_key(table: &Table) -> Option<Finding> {
    let is_keyless = table.identity == 'f' && !table.has_key && table.kind == 'r';
    let name = is_keyless.then_some(&table.table)?;
    let add_column = format!(
        "`ALTER TABLE {} ADD row_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY`, which adds a \
         column and rewrites the table",
        quoted(name)
    );
    let add_key = match &table.deferrable_key {
        Some(key) => key.remedies(),
        None => {
            let add_column = if table.is_root { Fix::sql(add_column) } else { Fix::default() };
            add_column.or("if some columns identify a row, make them the primary key")
        }
    };
    let key = table.describe_missing_key();
    Some(Finding::new(
        Level::Warning,
        "row_key",
        format!(
            "{name} has REPLICA IDENTITY FULL and {key}, so its rows have no unique key: \
             it cannot be copied if two rows are equal, and with partition_by = \"identity\" a row \
             goes to another partition whenever it changes"
        ),
        "a primary key",
        identity::use_unique_index(table).or(add_key),
    ))
}

/// Compares the existing publications with the configuration.
pub fn publications(catalog: Identities<'_>, slot: Option<&Slot>) -> Vec<Finding> {
    let Identities { publications: found, published, tables, options, .. } = catalog;
    let mut findings = membership(found, published, tables, options);
    let Operations { insert, update, delete, truncate } = options.operations;
    let wanted = [insert, update, delete, truncate];
    for (index, name) in ["INSERT", "UPDATE", "DELETE", "TRUNCATE"].into_iter().enumerate() {
        if wanted[index] && !found.iter().any(|publication| publication.operations[index]) {
            findings.push(
                options.risk(
                    Risk::PublicationOperations,
                    format!(
                        "{} does not publish {name}, so it would never be sent",
                        names(options)
                    ),
                    format!("{name}, which capture_operations asks for"),
                    Fix::sql(
                        "give every published table a replica identity, and then add the operation \
                     with ALTER PUBLICATION ... SET (publish = '...')",
                    )
                    .or(Fix::setting("leave it out of capture_operations in [sources.<source>]")),
                ),
            );
        }
    }
    // Ages are only an estimate, because other slots hold back a new slot's horizon. Skip a
    // publication that was read before: the stream reports it if it was recreated.
    let was_read =
        options.saved.is_some() && options.known_by.as_ref() == Some(&options.publication);
    for publication in found.iter().filter(|_| !was_read) {
        let Some(age) = slot.and_then(|slot| slot.age) else { continue };
        if publication.age < age {
            findings.push(Finding::new(
                Level::Warning,
                "publication_younger",
                format!(
                    "publication {:?} was created or altered after the oldest change that slot \
                     {:?} may still decode",
                    publication.name, options.slot
                ),
                "a publication that is older than the slot",
                format!("if the server says that the publication does not exist, {NEW_SLOT}"),
            ));
        }
    }
    findings
}

fn membership(
    found: &[Publication],
    published: &[Published],
    tables: &[Table],
    options: &SetupSettings,
) -> Vec<Finding> {
    let Some(wanted) = options.tables.entries() else { return Vec::new() };
    let is_published = |name: &TableName| published.iter().any(|it| it.table == *name);
    let mut findings = Vec::new();
    let exists = |name: &TableName| tables.iter().any(|table| table.table == *name);
    for name in wanted.iter().filter(|name| !is_published(name) && exists(name)) {
        let below = |t: &&Table| !t.is_root && t.root == *name && is_published(&t.table);
        if tables.iter().any(|table| below(&table)) {
            findings.push(Finding::refusal(
                "partition_root",
                format!("{} names the partitions of {name}, not {name}", names(options)),
                "changes under the name of the root, which `tables` has",
                Fix::sql(format!(
                    "`ALTER PUBLICATION {} SET (publish_via_partition_root = true)` (changes from \
                     before that keep the names of their partitions and are left out: to get \
                     them, first name the partitions in `tables` until the capture has caught up)",
                    sql_name(&options.publication)
                )),
            ));
            continue;
        }
        let mut finding = unpublished(name, &options.publication);
        // Postgres cannot add a table to a publication of all tables.
        if found.iter().any(|publication| publication.all_tables) {
            let include = "if the publication excludes the table with EXCEPT, remove it from that \
                           list; if it is a partition, name its root in `tables`";
            finding.fix = Fix::from(include).or(LEAVE_OUT);
        }
        findings.push(finding);
    }
    let others = published
        .iter()
        .filter(|it| !wanted.iter().any(|entry| entry.covers(&it.table.schema, &it.table.name)));
    let others: Vec<String> = others.map(|it| it.table.to_string()).collect();
    if !others.is_empty() && !found.iter().any(|publication| publication.all_tables) {
        findings.push(Finding::new(
            Level::Info,
            "tables_left_out",
            format!("{} also has {}", names(options), few(&others)),
            "",
            "their changes are read and left out; add them to `tables` to capture them",
        ));
    }
    findings
}

/// A table of `tables` whose changes the server does not send.
pub fn unpublished(name: &TableName, publication: &str) -> Finding {
    Finding::refusal(
        "table_not_published",
        format!("{name} is in `tables` and not in publication {publication:?}"),
        "every table in `tables`: changes made before a table is added to the publication are \
         never captured",
        Fix::publication(
            "",
            format!("ALTER PUBLICATION {} ADD TABLE ONLY {}", sql_name(publication), quoted(name)),
        ),
    )
}

/// Checks whether Tidegate can create the missing publication, or an operator must.
pub fn new_publication(catalog: Identities<'_>, server: &Server) -> Vec<Finding> {
    let Identities { tables, options, .. } = catalog;
    let Some(wanted) = options.tables.entries() else {
        return vec![Finding::refusal(
            "publication_missing",
            format!("{} does not exist", names(options)),
            "an existing publication, which tables = \"*\" requires; first give every table a \
             replica identity, or its UPDATE and DELETE will fail in the application",
            Fix::publication(
                "",
                format!("CREATE PUBLICATION {} FOR ALL TABLES", sql_name(&options.publication)),
            ),
        )];
    };
    // A publication that an operator creates must have the whole schema of each pattern.
    let listed = wanted.iter().filter(|entry| !entry.is_pattern()).cloned();
    let whole = catalog.inventory.schemas.iter().map(|it| TableName::of_schema(&it.name));
    let members: Vec<TableName> = listed.chain(whole).collect();
    let via_root = via_root(tables);
    let sql = match server.version < SCHEMA_PUBLICATIONS && members.iter().any(TableName::is_schema)
    {
        true => sql::publish_all_tables(&options.publication, options.operations),
        false => {
            sql::create_publication(&options.publication, &members, options.operations, via_root)
        }
    };
    let of_schemas = schemas::creation(catalog, server, &sql);
    if server.standby && of_schemas.is_none() {
        return vec![Finding::refusal(
            "publication_missing",
            format!("{} does not exist, and the server is a standby", names(options)),
            "a publication",
            Fix::publication("on the primary: ", sql),
        )];
    }
    let mut findings = identities(catalog, Level::Refusal);
    findings.extend(of_schemas.or_else(|| privileges(catalog, server, sql)));
    findings
}

/// Why the role cannot create the publication. An administrator can, with the statement `sql`.
fn privileges(catalog: Identities<'_>, server: &Server, sql: String) -> Option<Finding> {
    let Identities { tables, options, .. } = catalog;
    let foreign: Vec<&Table> =
        tables.iter().filter(|it| it.is_root && it.owner != TableOwner::Capture).collect();
    let missing = match server.may_create {
        true if foreign.is_empty() => return None,
        true => format!(
            "does not own {}",
            few(&Vec::from_iter(foreign.iter().map(|it| it.table.to_string())))
        ),
        false => format!("has no CREATE on database {:?}", server.database),
    };
    let has_schemas = options.tables.schemas().next().is_some();
    let exclusion = exclude_extension_tables(foreign.iter().copied(), options);
    let owners: Option<BTreeSet<&str>> =
        foreign.iter().map(|it| it.owner.role_to_grant()).collect();
    let grants = owners.filter(|_| has_schemas).map(|owners| {
        let role = sql_name(&server.role);
        let database = sql_name(&server.database);
        let members = owners.iter().map(|owner| format!("GRANT {} TO {role}; ", sql_name(owner)));
        format!(
            "as an administrator, run `{}GRANT CREATE ON DATABASE {database} TO {role}`, which \
             lets the capture publish each table once that is safe, but gives its role all rights \
             of the tables' owner",
            members.collect::<String>()
        )
    });
    let statement = match server.service {
        None => Fix::publication("as a superuser: ", sql),
        Some(_) if !has_schemas => Fix::publication("as the owner of the tables: ", sql),
        Some(service) => {
            let list = "list the tables one by one in `tables`, and have their owner run the \
                        statement that is advised then";
            let whole_schema = match service.publishes_schemas {
                true => Fix::publication("as the administrator: ", sql),
                false => Fix::default(),
            };
            let connect = "connect as the owner of the tables, if the capture may have its rights";
            Fix::from(list).or(whole_schema).or(connect)
        }
    };
    Some(Finding::refusal(
        "publication_privileges",
        format!("{} must be created, and role {:?} {missing}", names(options), server.role),
        "an existing publication, or a role that may create it; the tables must keep their owner, \
         or the application loses its access",
        exclusion.or(grants.unwrap_or_default()).or(statement),
    ))
}

/// The advice for those of `tables` that belong to an extension and that a pattern selects.
fn exclude_extension_tables<'a>(
    tables: impl IntoIterator<Item = &'a Table>,
    options: &SetupSettings,
) -> Fix {
    let names =
        tables.into_iter().filter(|it| it.owner == TableOwner::Extension).map(|it| &it.table);
    fixes::exclude_extension_tables(
        names.filter(|it| options.tables.by_pattern(&it.schema, &it.name)),
    )
}

/// Whether changes of partitions have to come under the name of their root.
pub fn via_root(tables: &[Table]) -> bool {
    tables.iter().any(|table| table.is_root && table.kind == 'p')
}

fn names(options: &SetupSettings) -> String {
    format!("publication {:?}", options.publication)
}

/// The first few of a list that may be long.
pub fn few(list: &[String]) -> String {
    const SHOWN: usize = 10;
    match list.split_at_checked(SHOWN) {
        Some((shown, more @ [_, ..])) => format!("{} and {} more", shown.join(", "), more.len()),
        _ => list.join(", "),
    }
}
