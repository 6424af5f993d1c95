//! The configuration file of a command line that names none.
#![allow(clippy::disallowed_methods, reason = "looks for a file before any shard runs")]

use std::path::Path;

/// In the order of the search. The second is the file of the Debian package.
const PLACES: [&str; 2] = ["tidegate.toml", "/etc/tidegate/tidegate.toml"];
pub(super) const HELP: &str = "default: ./tidegate.toml, or else /etc/tidegate/tidegate.toml";

/// A file that exists and cannot be read is chosen too, so that no other daemon is addressed.
pub(super) fn find() -> Result<&'static Path, String> {
    let is_absent = |path: &Path| {
        path.symlink_metadata().is_err_and(|it| it.kind() == std::io::ErrorKind::NotFound)
    };
    PLACES.into_iter().map(Path::new).find(|path| !is_absent(path)).ok_or_else(|| {
        format!(
            "there is neither ./{} nor {}; name the file with --config FILE, or write one with \
             `tidegate config init --kind KIND`\n",
            PLACES[0], PLACES[1]
        )
    })
}
