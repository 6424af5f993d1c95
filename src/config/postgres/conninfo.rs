//! Splits a Postgres connection string into its parameters. It accepts both of libpq's syntaxes:
//!
//! ```text
//! postgresql://user:password@host:port,host:port/database?parameter=value&…      %XX escapes
//! parameter = value  parameter='value with blanks'                               \ escapes
//! ```
//!
//! Unlike libpq, this parser refuses a parameter that is given twice. Errors quote no values. They
//! also omit an unknown name that may be a piece of a password which lacks its quotes or escapes.

use percent_encoding::{percent_decode_str, percent_encode_byte};

use super::parameters::{self, Parameter};
use super::{ConnInfoError, error};
use crate::secret::Secret;

/// Parameters and their values, each at most once.
#[derive(Default)]
pub(super) struct Raw {
    values: Vec<(Parameter, Secret)>,
    /// Whether the text that is read next may continue a password.
    may_be_in_password: bool,
}

impl Raw {
    /// The value of a parameter; an empty one counts as not given.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let found = self.values.iter().find(|(parameter, _)| parameter.name == name);
        found.map(|(_, value)| value.expose()).filter(|value| !value.is_empty())
    }

    /// All given parameters.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Parameter, &str)> {
        self.values.iter().map(|(parameter, value)| (parameter, value.expose()))
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), ConnInfoError> {
        let value = Secret::from(value);
        let parameter = parameters::find(name, !self.may_be_in_password)?;
        self.may_be_in_password |= matches!(parameter.name, "password" | "sslpassword");
        if value.expose().contains('\0') {
            return Err(error(format!("a NUL in {}", parameter.name), "text", "remove it"));
        }
        if self.values.iter().any(|(given, _)| given.name == parameter.name) {
            let seen = format!("{} is given twice", parameter.name);
            return Err(error(seen, "each parameter once", "remove one of the two"));
        }
        self.values.push((parameter, value));
        Ok(())
    }
}

/// In a `key=value` list, `://` can occur only in a value, that is, after a `=`.
fn begins_with_a_scheme(connection: &str) -> bool {
    let is_scheme = |c: char| c.is_ascii_alphanumeric() || "+-.".contains(c);
    let scheme = connection.trim_start().split_once("://").map(|(scheme, _)| scheme);
    scheme.is_some_and(|scheme| scheme.chars().all(is_scheme))
}

fn is_jdbc(connection: &str) -> bool {
    connection.trim_start().get(..5).is_some_and(|start| start.eq_ignore_ascii_case("jdbc:"))
}

/// Shows the URI for a JDBC URL: with its hosts and database where these cannot hold a password.
fn jdbc(url: &str) -> ConnInfoError {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:,/[]".contains(c);
    let place = url
        .strip_prefix("jdbc:postgresql://")
        .filter(|rest| !rest.contains('@'))
        .and_then(|rest| rest.split('?').next())
        .filter(|place| (1..=255).contains(&place.len()) && place.chars().all(is_plain));
    let advice = format!(
        "write \"postgresql://user@{}\" with the role for user, and the password in the key \
         password; of JDBC's parameters keep only those of libpq, such as sslmode",
        place.unwrap_or("host:5432/database")
    );
    error("a jdbc: URL", EXAMPLE, advice)
}

/// Reads either syntax.
pub(super) fn read(connection: &str) -> Result<Raw, ConnInfoError> {
    let scheme =
        ["postgresql://", "postgres://"].iter().find_map(|scheme| connection.strip_prefix(scheme));
    match scheme {
        Some(rest) => read_uri(rest),
        None if connection.trim().is_empty() => Err(error("no connection", EXAMPLE, "add it")),
        None if is_jdbc(connection) => Err(jdbc(connection.trim())),
        None if begins_with_a_scheme(connection) => {
            let advice = "write postgresql:// in front of the host";
            Err(error("another scheme than postgresql://", EXAMPLE, advice))
        }
        None => read_pairs(connection),
    }
}

/// Percent-encodes the reserved characters of a URI, for display.
pub(super) fn encode(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control() || " %/:@?#[],&=".contains(c) {
            out.extend(c.to_string().bytes().map(percent_encode_byte));
        } else {
            out.push(c);
        }
    }
    out
}

pub(super) const EXAMPLE: &str = "\"postgresql://user@host:5432/database?sslmode=verify-full\"";

fn read_uri(text: &str) -> Result<Raw, ConnInfoError> {
    let mut raw = Raw::default();
    let (before_query, query) = match split_query(text) {
        Some((before, query)) => (before, Some(query)),
        None => (text, None),
    };
    let mut rest = before_query;
    if let Some((login, behind)) = rest.split_once('@').filter(|(login, _)| !login.contains('/')) {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        for (name, value) in [("user", user), ("password", password)] {
            if !value.is_empty() {
                raw.set(name, decode(value, name)?)?;
            }
        }
        rest = behind;
    }
    let (places, database) = rest.split_once('/').unwrap_or((rest, ""));
    if !database.is_empty() {
        raw.set("dbname", decode(database, "dbname")?)?;
    }
    let mut parameters = Vec::new();
    for pair in query.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let Some((name, value)) = pair.split_once('=').filter(|(_, v)| !v.contains('=')) else {
            let advice = "write name=value; encode a '=' inside a value as %3D";
            return Err(error("a parameter without one '='", "?name=value&name=value", advice));
        };
        parameters.push((decode(name, "a parameter's name")?, decode(value, "a parameter")?));
    }
    // As in libpq, a `host` parameter overrides the host in the URI's authority.
    let replaced = parameters.iter().any(|(name, _)| name == "host");
    read_places(&mut raw, places, replaced, parameters.iter().any(|(name, _)| name == "port"))?;
    // A password before the host has ended at its '@', unless another '@' follows.
    raw.may_be_in_password = query.is_some_and(|query| query.contains('@'));
    for (name, value) in parameters {
        match (name.as_str(), value.as_str()) {
            // As JDBC writes it.
            ("ssl", word) if word.eq_ignore_ascii_case("true") => {
                raw.set("sslmode", "require".to_owned())?
            }
            _ => raw.set(&name, value)?,
        }
    }
    Ok(raw)
}

/// The query begins at the first '?' after the password, which may itself contain one.
fn split_query(text: &str) -> Option<(&str, &str)> {
    let login = text.find(['@', '/']).filter(|at| text[*at..].starts_with('@'));
    let from = login.map_or(0, |at| at + 1);
    let at = from + text[from..].find('?')?;
    Some((&text[..at], &text[at + 1..]))
}

fn read_places(
    raw: &mut Raw,
    places: &str,
    skip_hosts: bool,
    skip_ports: bool,
) -> Result<(), ConnInfoError> {
    let mut hosts = Vec::new();
    let mut ports = Vec::new();
    for place in places.split(',') {
        if place.contains('@') {
            let advice = "write a '@' or '/' inside user or password as %40 or %2F, or use the \
                          key password";
            return Err(error("an '@' inside a host", EXAMPLE, advice));
        }
        let (host, port) = split_place(place)?;
        hosts.push(decode(host, "host")?);
        ports.push(decode(port, "port")?);
    }
    if !skip_hosts && !hosts.iter().all(String::is_empty) {
        raw.set("host", hosts.join(","))?;
    }
    if !skip_ports && !ports.iter().all(String::is_empty) {
        raw.set("port", ports.join(","))?;
    }
    Ok(())
}

fn split_place(place: &str) -> Result<(&str, &str), ConnInfoError> {
    let Some(inner) = place.strip_prefix('[') else {
        return match place.split_once(':') {
            Some((_, port)) if port.contains(':') => {
                let advice = "put an IPv6 address into brackets, as in [::1]:5432; encode a ':' \
                              inside user or password as %3A";
                Err(error("a host with several ':'", "host:port", advice))
            }
            Some(pair) => Ok(pair),
            None => Ok((place, "")),
        };
    };
    let closed = inner.split_once(']').and_then(|(host, rest)| match rest.strip_prefix(':') {
        Some(port) => Some((host, port)),
        None => rest.is_empty().then_some((host, "")),
    });
    closed.filter(|(host, _)| host.parse::<std::net::Ipv6Addr>().is_ok()).ok_or_else(|| {
        error("no IPv6 address between brackets", "[::1]:5432", "correct the address")
    })
}

fn decode(text: &str, what: &str) -> Result<String, ConnInfoError> {
    let bad = |seen: &str| {
        let advice = "write a '%' itself as %25";
        error(format!("{what}: {seen}"), "'%' and two hexadecimal digits", advice)
    };
    // The library keeps a malformed escape as it is, whereas libpq refuses it.
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return Err(bad("a '%' without two hexadecimal digits"));
    }
    // A buffer that grew would leave an unwiped copy of a password.
    let mut bytes = Vec::with_capacity(text.len());
    bytes.extend(percent_decode_str(text));
    String::from_utf8(bytes).map_err(|_| bad("escapes that are not UTF-8"))
}

fn read_pairs(text: &str) -> Result<Raw, ConnInfoError> {
    const PAIRS: &str = "host=… dbname=… user=…";
    let mut raw = Raw::default();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let end = rest.find(|c: char| c == '=' || c.is_whitespace()).unwrap_or(rest.len());
        let (name, behind) = rest.split_at(end);
        let Some(value) = behind.trim_start().strip_prefix('=') else {
            let advice = "write name=value; put a value with blanks into single quotes";
            return Err(error("a word without '='", PAIRS, advice));
        };
        let (value, behind) = read_value(value.trim_start())?;
        raw.set(name, value)?;
        rest = behind.trim_start();
    }
    Ok(raw)
}

/// Parses a value, and returns it with the rest of the text.
fn read_value(text: &str) -> Result<(String, &str), ConnInfoError> {
    let (quoted, text) = match text.strip_prefix('\'') {
        Some(text) => (true, text),
        None => (false, text),
    };
    let mut value = String::with_capacity(text.len());
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => value.extend(chars.next().map(|(_, c)| c)),
            '\'' if quoted => return Ok((value, &text[at + 1..])),
            c if c.is_whitespace() && !quoted => return Ok((value, &text[at..])),
            c => value.push(c),
        }
    }
    if quoted {
        let advice = "close the quote; write a quote inside a value as \\'";
        return Err(error("a quoted value without its end", "name='value'", advice));
    }
    Ok((value, ""))
}
