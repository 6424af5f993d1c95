//! Who owns a table. Only an owner may publish a table, so this decides what an operator is advised
//! to grant.

use super::facts::Record;
use crate::ingest::postgres::finding::Finding;
use crate::ingest::postgres::service::ManagedService;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableOwner {
    /// The capture's role, or a role whose rights it has.
    Capture,
    /// An ordinary role, of which the capture's role may become a member.
    Role(String),
    /// A role that is or can become a superuser, a creator of roles, or the administrator of a
    /// managed service. Membership in it is never advised.
    Administrator,
    /// Another role, and the table is part of an extension, as `spatial_ref_sys` is of PostGIS.
    Extension,
}

impl TableOwner {
    /// The output columns about class `c` that [`TableOwner::read`] needs.
    pub fn columns_sql() -> String {
        format!(
            "pg_catalog.pg_has_role(c.relowner, 'USAGE') AS owned, \
             c.oid IN (SELECT x.objid FROM pg_catalog.pg_depend x WHERE x.deptype = 'e' \
             AND x.refclassid = 'pg_catalog.pg_extension'::pg_catalog.regclass \
             AND x.classid = 'pg_catalog.pg_class'::pg_catalog.regclass) AS is_in_extension, \
             CASE WHEN NOT pg_catalog.pg_has_role(c.relowner, 'USAGE') AND NOT EXISTS (SELECT \
             FROM pg_catalog.pg_roles s WHERE (s.rolsuper OR s.rolcreaterole OR s.rolname = {}) \
             AND pg_catalog.pg_has_role(c.relowner, s.oid, 'MEMBER')) \
             THEN pg_catalog.pg_get_userbyid(c.relowner) END AS owner",
            ManagedService::role_sql()
        )
    }

    pub fn read(row: Record<'_>) -> Result<TableOwner, Finding> {
        Ok(match row.value("owner") {
            _ if row.flag("owned")? => TableOwner::Capture,
            _ if row.value("is_in_extension") == Some("t") => TableOwner::Extension,
            Some(role) => TableOwner::Role(role.to_owned()),
            None => TableOwner::Administrator,
        })
    }

    /// The role in which the capture's role should become a member, if that is safe.
    pub fn role_to_grant(&self) -> Option<&str> {
        let TableOwner::Role(role) = self else { return None };
        Some(role)
    }
}
