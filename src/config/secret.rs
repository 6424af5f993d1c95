//! Expands the references with which a configuration keeps secrets out of its file: `${env:NAME}`
//! and `${file:/path}`. `$${` stands for a literal `${`.
//!
//! An expanded value is never shown, so errors contain only the name of the variable or file.
//! References within an expanded value are not expanded again.

use super::error::FindingText;
use super::wording::words;
use crate::secret::Secret;

/// Resolves references. The real implementation reads the process's environment and files.
pub trait Secrets {
    /// Value of an environment variable.
    fn env(&self, name: &str) -> Result<String, SecretError>;
    /// The text of a file, without its byte order mark.
    fn file(&self, path: &str) -> Result<String, SecretError>;
    /// The content of a file that only its owner may read. An implementation without permissions
    /// accepts any file.
    fn private_file(&self, path: &str) -> Result<String, SecretError> {
        self.file(path)
    }
}

/// Why a reference has no value. Never holds the value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The variable is not in the environment.
    #[error("is not set")]
    Unset,
    /// Not UTF-8.
    #[error("is not valid UTF-8")]
    NotText,
    /// The file is larger than any secret.
    #[error("is larger than {limit} bytes")]
    TooLarge {
        /// The limit.
        limit: u64,
    },
    /// The file cannot be opened or read.
    #[error("cannot be read: {0}")]
    Unreadable(String),
    /// There is no such file.
    #[error("does not exist")]
    Absent,
    /// The file is readable by its group or by everyone.
    #[error("may be read by others (mode {mode:04o}, expected 0600)")]
    Exposed {
        /// Its permissions.
        mode: u32,
    },
}

/// The text with its references replaced; `None` if it has none.
pub(super) fn expand(raw: &str, secrets: &dyn Secrets) -> Result<Option<String>, FindingText> {
    if !raw.contains("${") {
        return Ok(None);
    }
    let mut parts: Vec<Secret> = Vec::new();
    let mut rest = raw;
    while let Some(at) = rest.find("${") {
        if let Some(literal) = rest[..at].strip_suffix('$') {
            parts.extend([literal.into(), "${".into()]);
            rest = &rest[at + 2..];
            continue;
        }
        parts.push(rest[..at].into());
        let inner = &rest[at + 2..];
        let end = inner.find('}').ok_or_else(unfinished)?;
        parts.push(resolve(&inner[..end], secrets)?);
        rest = &inner[end + 1..];
    }
    parts.push(rest.into());
    Ok(Some(parts.iter().map(Secret::expose).collect::<Vec<_>>().concat()))
}

fn resolve(reference: &str, secrets: &dyn Secrets) -> Result<Secret, FindingText> {
    if let Some(name) = reference.strip_prefix("env:") {
        if !is_variable_name(name) {
            return Err(malformed("an ${env:…} reference without a proper variable name"));
        }
        return secrets.env(name).map(Secret::from).map_err(|error| FindingText {
            seen: format!("environment variable {name} {error}"),
            expected: "a variable that holds the value".to_owned(),
            advice: format!("set {name} for the process, or use ${{file:/path}}"),
        });
    }
    if let Some(path) = reference.strip_prefix("file:") {
        if !path.starts_with('/') {
            return Err(malformed("a ${file:…} reference without an absolute path"));
        }
        let content = secrets.file(path).map(Secret::from).map_err(|error| FindingText {
            seen: format!("file {path:?} {error}"),
            expected: "a readable text file that holds the value".to_owned(),
            advice: match error {
                SecretError::NotText => "save the file as UTF-8".to_owned(),
                _ => format!(
                    "create {path:?} or let the user that runs tidegate read it, or use \
                     ${{env:NAME}}"
                ),
            },
        })?;
        return Ok(without_final_newline(content.expose()).into());
    }
    if ["table", "schema"].contains(&reference) {
        let advice =
            format!("in stream_template and topic_template, write {{{reference}}} without a $");
        return Err(FindingText {
            advice,
            ..malformed(&format!("the reference ${{{reference}}}"))
        });
    }
    Err(malformed("a reference that is neither ${env:NAME} nor ${file:/path}"))
}

/// Why a text cannot be a user name, password or token.
pub(crate) fn credential_problem(text: &str) -> Option<&'static str> {
    if text.is_empty() {
        Some("an empty value")
    } else if text.len() > 255 {
        Some("a value of more than 255 bytes")
    } else {
        text.contains(['\n', '\r', '\0']).then_some("a value with a line break or NUL in it")
    }
}

/// What is shown in place of a secret.
pub(super) const MASK: &str = "***";

/// The text without the login and the query of a URL, and without what follows `password=`: a
/// connection string under a wrong key is still not shown.
pub(super) fn redacted(text: &str) -> String {
    const PASSWORD: &str = "password";
    let mut ends = text.match_indices(PASSWORD).map(|(at, _)| at + PASSWORD.len());
    let password = ends.find(|end| text[*end..].trim_start().starts_with('='));
    let text = password.map_or_else(|| text.to_owned(), |end| format!("{}={MASK}", &text[..end]));
    let Some((scheme, rest)) = text.split_once("://") else { return text };
    match (rest.rfind('@'), rest.find('?')) {
        (None, None) => text,
        (Some(login), None) => format!("{scheme}://{MASK}{}", &rest[login..]),
        (None, Some(query)) => format!("{scheme}://{}?{MASK}", &rest[..query]),
        (Some(login), Some(query)) if login < query => {
            format!("{scheme}://{MASK}{}?{MASK}", &rest[login..query])
        }
        // Either the password has a '?' or the query has an '@'.
        (Some(_), Some(_)) => format!("{scheme}://{MASK}"),
    }
}

// A malformed reference may be a password that contains "${", so its text is not shown.
fn malformed(seen: &str) -> FindingText {
    let advice = "correct the reference; write $${ where a literal ${ is meant";
    words(seen, "${env:NAME} or ${file:/path}", advice)
}

fn unfinished() -> FindingText {
    malformed("a \"${\" without its closing brace")
}

/// The variables of Iggy's connectors contain their keys, and so hyphens and dots.
pub(super) fn is_variable_name(name: &str) -> bool {
    let mut chars = name.chars();
    chars.next().is_some_and(|first| first.is_ascii_alphabetic() || first == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.'))
}

fn without_final_newline(content: &str) -> &str {
    let content = content.strip_suffix('\n').unwrap_or(content);
    content.strip_suffix('\r').unwrap_or(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixed;

    impl Secrets for Fixed {
        fn env(&self, name: &str) -> Result<String, SecretError> {
            if name == "SET" { Ok("${env:SET}".to_owned()) } else { Err(SecretError::Unset) }
        }
        fn file(&self, path: &str) -> Result<String, SecretError> {
            match path {
                "/unix" => Ok("line\n".to_owned()),
                "/dos" => Ok("line\r\n".to_owned()),
                "/blank-end" => Ok("line \n\n".to_owned()),
                _ => Err(SecretError::Unreadable("no such file".to_owned())),
            }
        }
    }

    fn expanded(raw: &str) -> String {
        expand(raw, &Fixed).unwrap().unwrap()
    }

    #[test]
    fn one_trailing_newline_is_dropped_and_nothing_else() {
        assert_eq!(expanded("${file:/unix}"), "line");
        assert_eq!(expanded("${file:/dos}"), "line");
        assert_eq!(expanded("${file:/blank-end}"), "line \n");
    }

    #[test]
    fn an_expanded_value_is_not_expanded_again() {
        assert_eq!(expanded("a-${env:SET}-b"), "a-${env:SET}-b");
    }

    #[test]
    fn doubled_dollar_is_a_literal() {
        assert_eq!(expanded("$${env:X} ${file:/unix}"), "${env:X} line");
        assert_eq!(expand("plain $ text", &Fixed), Ok(None));
    }

    #[test]
    fn malformed_references_never_show_their_text() {
        for raw in ["pw${hunter2}", "pw${hunter2", "${env:hunter2 }", "${file:hunter2}", "${env:}"]
        {
            let bad = expand(raw, &Fixed).unwrap_err();
            let shown = format!("{} {} {}", bad.seen, bad.expected, bad.advice);
            assert!(!shown.contains("hunter2"), "{shown}");
        }
    }

    #[test]
    fn a_quoted_value_loses_its_credentials() {
        for (text, shown) in [
            ("iggy://u:hunter2@h:1", "iggy://***@h:1"),
            ("https://h/p?key=hunter2", "https://h/p?***"),
            ("postgres://u:hunter2@h/db?password=hunter2", "postgres://***@h/db?***"),
            ("https://h/p?key=a@hunter2", "https://***"),
            ("host=h password = 'hunter2' user=u", "host=h password=***"),
            ("password_hash", "password_hash"),
        ] {
            assert_eq!(redacted(text), shown);
        }
    }

    #[test]
    fn a_missing_value_names_its_variable_or_file() {
        assert!(expand("${env:GONE}", &Fixed).unwrap_err().seen.contains("GONE is not set"));
        assert!(expand("${file:/gone}", &Fixed).unwrap_err().seen.contains("\"/gone\" cannot"));
    }
}
