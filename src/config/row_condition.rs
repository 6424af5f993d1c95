//! Checks the SQL condition of `tidegate snapshot --where`. The condition is inserted into a query
//! between parentheses, so it must not be able to close them and change the rest of the query.

use super::sources::postgres_poll::custom_query::lexemes;

/// With its quotes escaped, a condition still fits the body of an admin request.
const MAX_BYTES: usize = 1024;

/// The condition without its comments, if it cannot leave the parentheses that it is put into.
pub(crate) fn row_condition(text: &str) -> Result<String, String> {
    let refuse =
        |seen: &str, expected: &str| format!("the condition has {seen}; expected {expected}");
    if text.len() > MAX_BYTES || text.contains('\0') {
        let seen = format!("{} bytes", text.len());
        return Err(refuse(&seen, &format!("at most {MAX_BYTES} bytes without NUL")));
    }
    let lexemes =
        lexemes(text).map_err(|_| refuse("a quote or comment that does not end", "closed ones"))?;
    let mut depth = 0_i32;
    for (index, lexeme) in lexemes.iter().enumerate() {
        depth += i32::from(*lexeme == "(") - i32::from(*lexeme == ")");
        let is_quoted = lexeme.starts_with(['\'', '"']);
        // The server reads every other character as a letter, and so could see other tokens. It
        // also ends a number or a parameter before a letter, where a quote may begin.
        let is_odd = !is_quoted && (!lexeme.is_ascii() || lexeme.contains('$'));
        let follows_number = lexeme.starts_with('\'')
            && index > 0
            && lexemes[index - 1].starts_with(|first: char| first.is_ascii_digit());
        if depth < 0 || *lexeme == ";" || is_odd || follows_number {
            let expected = "one expression, with `$` and characters beyond ASCII only in quotes";
            return Err(refuse(&format!("{lexeme:?}"), expected));
        }
    }
    let condition = lexemes.concat().trim().to_owned();
    match (depth, condition.is_empty()) {
        (0, false) => Ok(condition),
        (0, true) => Err(refuse("no text", "an expression such as `id > 100`")),
        _ => Err(refuse("an open parenthesis", "a closing one")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_stays_inside_its_parentheses() {
        for (text, kept) in [
            ("id > 5 -- old ones", "id > 5"),
            ("(a = ');' /* ) */ or \"é$;\" = E'\\')')", "(a = ');' or \"é$;\" = E'\\')')"),
        ] {
            assert_eq!(row_condition(text).as_deref(), Ok(kept));
        }
        let long = "1".repeat(MAX_BYTES + 1);
        for text in [
            "true) or (true",
            "true; drop table t",
            "(true",
            "a = 'open",
            "a /* open",
            "id = $1",
            "a = $$x$$",
            "a = 1e'\\') or (''",
            "a = €e'\\' ) or ( '",
            " -- nothing",
            "a\0",
            &long,
        ] {
            assert!(row_condition(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_accepted_condition_is_accepted_again_unchanged() {
        let parts = ["(", ")", "'", "\"", "e", "\\", "-", "/", "*", " ", "\n", "1", "$", ";", "é"];
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..20_000 {
            let text: String =
                (0..rng.usize(..9)).map(|_| parts[rng.usize(..parts.len())]).collect();
            if let Ok(kept) = row_condition(&text) {
                assert_eq!(row_condition(&kept).as_ref(), Ok(&kept), "{text:?}");
            }
        }
    }
}
