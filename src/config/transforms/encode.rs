//! Reads `[sources.<key>.transforms.encode]`, which encodes payloads in the `avro` or `proto`
//! format of Iggy's connectors.
//!
//! Only those parts of an Avro schema are read that are needed for encoding. The parser of the
//! `apache-avro` crate is not used, because it panics on an invalid alias.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::Transform;
use crate::config::reader::{Section, short, words};

/// The deepest nesting of types, also through names. The encoder recurses once for each.
const MAX_DEPTH: usize = 64;
const FORMATS: [(&str, Option<PayloadEncoding>); 4] = [
    ("avro", None),
    ("proto_json", Some(PayloadEncoding::ProtoJson)),
    ("proto_text", Some(PayloadEncoding::ProtoText)),
    ("proto_bytes", Some(PayloadEncoding::ProtoBytes)),
];

#[derive(Clone, Debug)]
pub(crate) enum PayloadEncoding {
    Avro(Arc<AvroType>),
    ProtoJson,
    ProtoText,
    ProtoBytes,
}

/// A logical type counts as the type beneath it.
#[derive(Debug)]
pub(crate) enum AvroType {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Enum(Vec<String>),
    Array(Arc<AvroType>),
    Map(Arc<AvroType>),
    Union(Vec<Arc<AvroType>>),
    Record(Vec<(String, Arc<AvroType>)>),
    /// `fixed` and the decimals, which no JSON value fits.
    Opaque,
}

pub(super) fn read(table: &Section<'_>) -> Option<Transform> {
    table.require("format", "\"avro\" or a form of \"proto\"", "add format")?;
    let names: [_; 4] = std::array::from_fn(|index| (FORMATS[index].0, index));
    if let Some(encoding) = FORMATS[table.choice("format", &names)?].1.clone() {
        if table.has("schema") {
            table.fail("schema", words("a schema for proto", "one for avro only", "remove it"));
        }
        return Some(Transform::Encode(encoding));
    }
    let expected = "an Avro schema in JSON, without recursion";
    table.require("schema", expected, "add schema = \"${file:/path}\"")?;
    let root = parse_avro_schema(table.text("schema")?.value.as_bytes());
    let root = root.map_err(|seen| table.fail("schema", words(seen, expected, "correct it")));
    root.ok().map(|root| Transform::Encode(PayloadEncoding::Avro(root)))
}

/// The type that a schema defines, or what is wrong with it.
pub(crate) fn parse_avro_schema(json: &[u8]) -> Result<Arc<AvroType>, String> {
    let schema =
        serde_json::from_slice(json).map_err(|error| format!("malformed JSON: {error}"))?;
    Ok(AvroNames::default().parse(&schema, "")?.0)
}

/// A type and its depth.
type Parsed = (Arc<AvroType>, usize);

/// The named types whose definitions have ended, by full name.
#[derive(Default)]
struct AvroNames(BTreeMap<String, Parsed>);

impl AvroNames {
    // The JSON parser limits the nesting, and with it this recursion.
    fn parse(&mut self, schema: &Value, namespace: &str) -> Result<Parsed, String> {
        let kind = match schema {
            Value::Object(_) => &schema["type"],
            other => other,
        };
        let name = schema["name"]
            .as_str()
            .map(|name| full_name(name, schema["namespace"].as_str().unwrap_or(namespace)));
        let own = name.as_deref().map_or(namespace, |it| it.rsplit_once('.').unwrap_or_default().0);
        let mut depth = 0_usize;
        let mut inner = |schema: &Value, namespace: &str| {
            let (inner, below) = self.parse(schema, namespace)?;
            depth = depth.max(below + 1);
            Ok::<_, String>(inner)
        };
        let list = |key: &str| schema[key].as_array().ok_or(format!("a type without {key}"));
        let is_decimal = schema["logicalType"].as_str().is_some_and(|it| it.ends_with("decimal"));
        let parsed = match (kind, kind.as_str().unwrap_or_default()) {
            (Value::Array(all), _) => AvroType::Union(
                all.iter().map(|it| inner(it, namespace)).collect::<Result<_, _>>()?,
            ),
            (Value::Object(_), _) => return self.parse(kind, namespace),
            (_, "null") => AvroType::Null,
            (_, "boolean") => AvroType::Boolean,
            (_, "int") => AvroType::Int,
            (_, "long") => AvroType::Long,
            (_, "float") => AvroType::Float,
            (_, "double") => AvroType::Double,
            (_, "bytes") if !is_decimal => AvroType::Bytes,
            (_, "bytes" | "fixed") => AvroType::Opaque,
            (_, "string") => AvroType::String,
            (_, "array") => AvroType::Array(inner(&schema["items"], namespace)?),
            (_, "map") => AvroType::Map(inner(&schema["values"], namespace)?),
            (_, "enum") => {
                AvroType::Enum(list("symbols")?.iter().map(name_of).collect::<Result<_, _>>()?)
            }
            (_, "record") => {
                let field = |it: &Value| Ok((name_of(&it["name"])?, inner(field_type(it), own)?));
                AvroType::Record(list("fields")?.iter().map(field).collect::<Result<_, String>>()?)
            }
            (_, other) => {
                let known = self.0.get(&full_name(other, namespace)).cloned();
                return known
                    .ok_or(format!("the unknown or recursive type {}", short(&kind.to_string())));
            }
        };
        if depth > MAX_DEPTH {
            return Err(format!("types that are nested more than {MAX_DEPTH} levels deep"));
        }
        let parsed = (Arc::new(parsed), depth);
        if matches!(kind.as_str(), Some("record" | "enum" | "fixed")) {
            self.0.insert(name.ok_or(format!("a type {kind} without a name"))?, parsed.clone());
        }
        Ok(parsed)
    }
}

/// Iggy also takes the keys of a complex type, such as `items`, from the field itself.
fn field_type(field: &Value) -> &Value {
    if field["type"].is_string() { field } else { &field["type"] }
}

fn full_name(name: &str, namespace: &str) -> String {
    if name.contains('.') { name.to_owned() } else { format!("{namespace}.{name}") }
}

fn name_of(name: &Value) -> Result<String, String> {
    name.as_str().map(str::to_owned).ok_or_else(|| "a field or symbol without a name".to_owned())
}
