//! Builds libraries to preload into one process.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::skipped;

/// Builds `<name>.c` of this folder into `dir`; `None`, with the reason printed, where that fails.
pub fn preload(dir: &Path, name: &str) -> Option<PathBuf> {
    let library = dir.join(format!("{name}.so"));
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-O1", "-D_GNU_SOURCE", "-o"])
        .arg(&library)
        .arg(format!("{}/tests/support/{name}.c", env!("CARGO_MANIFEST_DIR")))
        .output();
    let why = match built {
        Ok(output) if output.status.success() => return Some(library),
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    skipped(&format!("faults of {name}"), &format!("cc: {why}"));
    None
}
