//! Converts a TOML value from the configuration into JSON text. Keys keep their order, and a
//! floating-point number keeps the digits with which it was written.

use serde_json::Value;
use toml::Spanned;
use toml::de::DeValue;

use super::read_all;
use crate::config::reader::{Section, words};

/// The value of `key` as JSON. References in strings are replaced, and a date becomes a string.
pub(in crate::config) fn read(section: &Section<'_>, key: &str) -> Option<String> {
    convert(section, key, section.value(key)?)
}

/// `text` as a JSON string.
pub(super) fn quote(text: &str) -> String {
    Value::from(text).to_string()
}

// The TOML parser limits the nesting, and with it this recursion.
pub(in crate::config) fn convert<'t>(
    section: &Section<'t>,
    key: &str,
    value: &Spanned<DeValue<'t>>,
) -> Option<String> {
    let refuse = |number: &dyn std::fmt::Display| {
        let seen = format!("{number} is not a JSON number");
        let said = words(seen, "a finite number", "write it as a string");
        section.fail_at(value.span().start, key, said);
        None
    };
    match value.get_ref() {
        DeValue::String(_) => Some(quote(&section.text_of(key, value)?.value)),
        DeValue::Boolean(yes) => Some(yes.to_string()),
        DeValue::Datetime(date) => Some(quote(&date.to_string())),
        DeValue::Integer(number) => match i128::from_str_radix(number.as_str(), number.radix()) {
            Ok(number) => Some(number.to_string()),
            Err(_) => refuse(number),
        },
        DeValue::Float(number) if number.as_str().ends_with(|c: char| c.is_ascii_digit()) => {
            Some(number.as_str().trim_start_matches('+').to_owned())
        }
        DeValue::Float(number) => refuse(number),
        DeValue::Array(items) => {
            let items = read_all(items.iter(), |item| convert(section, key, item))?;
            Some(format!("[{}]", items.join(",")))
        }
        DeValue::Table(table) => {
            let mut members: Vec<_> = table.iter().collect();
            members.sort_by_key(|(name, _)| name.span().start);
            let members = read_all(members, |(name, value)| {
                Some(format!("{}:{}", quote(name.get_ref()), convert(section, key, value)?))
            })?;
            Some(format!("{{{}}}", members.join(",")))
        }
    }
}
