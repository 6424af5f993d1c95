//! Configurations: any text is either refused with a location and advice, or becomes a plan.
//! Neither shows the value of a reference.

use crate::config::{self, Config, Document, PostgresPlan, SecretError, Secrets};

/// The value of every reference. No corpus may contain it.
const SECRET: &str = "Zq7-hunter2-Zq7";

struct Everywhere;

impl Secrets for Everywhere {
    fn env(&self, _: &str) -> Result<String, SecretError> {
        Ok(SECRET.to_owned())
    }

    fn file(&self, path: &str) -> Result<String, SecretError> {
        match path.len() % 3 {
            0 => Err(SecretError::Unreadable("not there".to_owned())),
            _ => Ok(format!("{SECRET}\n")),
        }
    }
}

/// `data` as the text of a file, and as a connection string.
pub fn text(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let read = |credentials| config::read(&Document::new(&text, "x", &Everywhere, credentials));
    for plan in [true, false].map(read) {
        match plan {
            Ok(plan) => {
                let mirrors = &plan.mirrors;
                let captures = Vec::from_iter(plan.captures());
                let shown =
                    format!("{:?} {:?} {mirrors:?} {captures:?}", plan.admin, plan.clusters);
                assert!(!names_a_credential(&text) || !shown.contains(SECRET), "{shown}");
                assert!(!plan.mirrors.is_empty() || !plan.routed.is_empty());
            }
            Err(errors) => {
                let shown = format!("{errors} {errors:?}");
                assert!(!shown.contains(SECRET), "{shown}");
                assert!(!shown.trim().is_empty());
            }
        }
    }
    if let Ok(plan) = PostgresPlan::parse(&text, Some(SECRET)) {
        assert!(!plan.hosts.is_empty() && !plan.user.is_empty());
        let shown = format!("{plan:?} {}", plan.redacted());
        assert!(!shown.contains(SECRET), "{shown}");
    }
    iggy_connection_string(&text);
}

/// `text` as an Iggy connection string, in which `%` stands for a part of the password.
fn iggy_connection_string(text: &str) {
    let value = toml::Value::from(text.replace('%', SECRET).replace("${", ""));
    let file = format!("[clusters.c]\nconnection_string = {value}");
    let errors = Config::parse(&file, "x", &Everywhere).expect_err("the file has no source");
    assert!(!format!("{errors} {errors:?}").contains(SECRET), "{errors}");
}

/// A reference may stand anywhere; in a host name it is no secret.
fn names_a_credential(text: &str) -> bool {
    let references = text.lines().filter(|line| line.contains("${"));
    references.into_iter().all(|line| {
        let key = line.split('=').next().unwrap_or_default().trim();
        matches!(key, "password" | "token")
    })
}
