//! Asks the operator before a command discards positions or data.

use std::io::BufRead;

use super::report;

/// Why the command must not go on.
pub(super) struct Declined(pub &'static str);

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
