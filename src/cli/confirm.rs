//! Asks the operator before a command discards positions or data.

use std::io::{self, BufRead, IsTerminal};

use super::report;
use crate::ops::operator::{Declined, Operator};

/// The operator at the terminal, with the flags `--yes` and `--json` of the command.
pub(super) struct Terminal {
    pub yes: bool,
    pub json: bool,
}

impl Operator for Terminal {
    fn inform(&self, line: &str) {
        if !self.json {
            report::out(line);
        }
    }

    fn confirm(&self, question: &str, lines: &[String]) -> Result<(), Declined> {
        if self.yes {
            return Ok(());
        }
        let stdin = io::stdin();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
        confirm(question, &lines, stdin.is_terminal(), &mut stdin.lock())
    }
}

/// Prints `lines` and asks the user to confirm `question`.
pub(super) fn confirm(
    question: &str,
    lines: &[&str],
    terminal: bool,
    input: &mut dyn BufRead,
) -> Result<(), Declined> {
    if !terminal {
        return Err(Declined(
            "standard input is not a terminal, so confirmation is not possible and nothing was \
             changed; add --yes to skip the confirmation",
        ));
    }
    for line in lines {
        report::complain(&format!("  {line}"));
    }
    report::complain(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let read = input.read_line(&mut answer);
    if read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes") {
        return Ok(());
    }
    Err(Declined("nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(terminal: bool, mut answer: &[u8]) -> bool {
        confirm("Forget orders?", &[], terminal, &mut answer).is_ok()
    }

    #[test]
    fn only_a_clear_yes_on_a_terminal_forgets_positions() {
        assert!(asked(true, b"y\n") && asked(true, b" yes \n"));
        for answer in [&b""[..], b"\n", b"n\n", b"yep\n", b"orders\n", b"\xff\n"] {
            assert!(!asked(true, answer), "{answer:?}");
        }
        assert!(!asked(false, b"y\n"));
    }
}
