//! Chooses the `lc_monetary` setting of a session, so that `money` values keep their amounts.
//!
//! Postgres stores a `money` value as an integer count of the currency's smallest unit, and
//! `lc_monetary` places the decimal point. The locale `C` gives the same text on every server, but
//! always has two decimals. A session therefore keeps the database's own locale if its currency has
//! a different number of decimals.

use super::ServerError;

/// Must be the last statements of a query. It commits the statements before it together with `C`,
/// so they stay in effect if the database's locale fails.
pub(crate) const SETTINGS: &str = "SET lc_monetary TO 'C'; BEGIN; COMMIT; RESET lc_monetary; \
    SELECT pg_catalog.set_config('lc_monetary', 'C', false) \
    WHERE pg_catalog.scale(1::pg_catalog.money::pg_catalog.numeric) = 2";

/// Whether `C` keeps the scale of the session's currency.
pub(crate) const HAS_TWO_DECIMALS: &str =
    "SELECT pg_catalog.scale(1::pg_catalog.money::pg_catalog.numeric) = 2";

/// Whether one of these failed because the database's encoding lacks the currency's symbol. No
/// application can use `money` in that locale, and the session continues with `C`.
pub(crate) fn is_unusable_locale(error: &ServerError) -> bool {
    matches!(error.code.as_str(), "22P05" | "22021")
}
