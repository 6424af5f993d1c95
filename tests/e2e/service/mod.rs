//! The daemon as a service: its messages to systemd, and the files in `packaging/`.

mod files;
mod kubernetes;
mod manual;
mod notify;
mod syscalls;

use std::path::{Path, PathBuf};

const PROGRAM: &str = env!("CARGO_BIN_EXE_tidegate");
const UNIT: &str = "packaging/systemd/tidegate.service";
const TEMPLATE: &str = "packaging/systemd/tidegate@.service";

fn path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(file)
}

fn read(file: &str) -> String {
    std::fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// The value of a unit's first line with this key.
fn setting(unit: &str, key: &str) -> String {
    let value = |line: &str| Some(line.strip_prefix(key)?.strip_prefix('=')?.to_owned());
    read(unit).lines().find_map(value).unwrap_or_else(|| panic!("{unit} has no {key}"))
}
