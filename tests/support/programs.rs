//! The programs that tests need beside Rust, and the skip of a test that lacks one.
//!
//! A server is often started deep inside a rig, which cannot return early on behalf of its test.
//! [`skip_test`] therefore unwinds to [`run_skippable`], with which the attribute `#[test]` of
//! `tests/skippable` surrounds each test. Another thread that calls these functions needs a
//! [`run_skippable`] of its own.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::process::Command;

use tidegate::internals::raise_open_files;

use super::skipped;

/// Debian's interpreter, which sees the modules of the `python3-*` packages.
const PYTHON: &str = "/usr/bin/python3";

/// The payload with which a skipped test unwinds.
struct Skip;

/// Runs the body of a test, which passes if it calls [`skip_test`].
pub fn run_skippable(body: impl FnOnce()) {
    // The brokers of tests that run side by side need more files than a shell usually allows.
    raise_open_files().expect("the limit of open files");
    if let Err(payload) = catch_unwind(AssertUnwindSafe(body))
        && !payload.is::<Skip>()
    {
        resume_unwind(payload);
    }
}

/// Ends the current test with a notice. With `CI` set, the test fails instead.
#[track_caller]
pub fn skip_test(why: &str) -> ! {
    skipped(std::thread::current().name().unwrap_or("a test"), why);
    resume_unwind(Box::new(Skip))
}

/// The path of a program, if it is installed. Servers are in directories that not every `PATH` has.
fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.map(|dir| dir.join(name)).find(|file| file.is_file())
}

/// The path of a program. Skips the current test if it is not installed.
#[track_caller]
pub fn require_program(name: &str) -> PathBuf {
    find_program(name).unwrap_or_else(|| skip_test(&format!("{name} is not installed")))
}

/// The path of a Python that has this module. Skips the current test if there is none.
#[track_caller]
pub fn require_python(module: &str) -> &'static str {
    let import = Command::new(PYTHON).args(["-c", &format!("import {module}")]).output();
    if !import.is_ok_and(|output| output.status.success()) {
        skip_test(&format!("the package python3-{module} is not installed"));
    }
    PYTHON
}
