//! How an operation talks to the person who started it, while it runs.
//!
//! A command that discards positions shows what it is about to do and waits for a confirmation.
//! It holds its lock meanwhile, so it cannot simply return the question to its caller.

/// Why the command must not go on.
pub(crate) struct Declined(pub &'static str);

/// The person who runs a command. The command line implements this with the terminal.
pub(crate) trait Operator {
    /// Shows a line of the result at once. It is left out if the result is printed as JSON.
    fn inform(&self, line: &str);

    /// Shows `lines`, and returns `Ok` if the operator answers `question` with yes.
    fn confirm(&self, question: &str, lines: &[String]) -> Result<(), Declined>;
}
