//! Checks a JSON value against the published schema of `/status`.

use serde_json::Value;

/// The part of JSON Schema that the published schema uses; any other keyword is an error, so
/// that nothing in it goes unchecked.
pub fn violations(root: &Value, schema: &Value, value: &Value, path: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (keyword, rule) in schema.as_object().expect("a schema is an object") {
        let ok = match keyword.as_str() {
            "$schema" | "title" | "description" | "$defs" => true,
            "$ref" => {
                let name = rule.as_str().and_then(|r| r.strip_prefix("#/$defs/"));
                let target = &root["$defs"][name.expect("a local reference")];
                found.extend(violations(root, target, value, path));
                target.is_object()
            }
            "type" => types(rule).iter().any(|kind| is(kind, value)),
            "enum" => rule.as_array().is_some_and(|all| all.contains(value)),
            "minimum" => value.as_f64().is_none_or(|number| Some(number) >= rule.as_f64()),
            "format" => value.as_str().is_none_or(|text| text.ends_with('Z')),
            "required" => types(rule).iter().all(|key| value.get(key).is_some()),
            "anyOf" => rule.as_array().is_some_and(|all| {
                all.iter().any(|one| violations(root, one, value, path).is_empty())
            }),
            "items" => {
                for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                    found.extend(violations(root, rule, item, &format!("{path}[{index}]")));
                }
                true
            }
            "properties" => {
                for (key, inner) in value.as_object().into_iter().flatten() {
                    if let Some(rule) = rule.get(key) {
                        found.extend(violations(root, rule, inner, &format!("{path}.{key}")));
                    }
                }
                true
            }
            "additionalProperties" => value.as_object().into_iter().flatten().all(|(key, v)| {
                let known = schema["properties"].get(key).is_some();
                known || rule.is_object() && violations(root, rule, v, path).is_empty()
            }),
            _ => false,
        };
        if !ok {
            found.push(format!("{path}: {keyword} {rule} does not hold for {value}"));
        }
    }
    found
}

fn types(rule: &Value) -> Vec<&str> {
    match rule {
        Value::String(one) => vec![one],
        other => other.as_array().into_iter().flatten().filter_map(Value::as_str).collect(),
    }
}

fn is(kind: &str, value: &Value) -> bool {
    match kind {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        "number" => value.is_number(),
        "integer" => value.is_u64() || value.is_i64(),
        _ => false,
    }
}
