//! Applies libpq's default root certificate file, `~/.postgresql/root.crt`, to a connection that
//! does not set `sslrootcert`.
//!
//! With `sslmode=verify-ca`, only that file is trusted, as in libpq. In three cases libpq's rule
//! would break a connection that otherwise works, so Tidegate is more lenient. If the file is
//! missing, `verify-ca` falls back to the system's authorities and reports that. `verify-full`
//! trusts both the file and the system's authorities. `require` does not check the certificate even
//! if the file exists. The first and the last case are the risk `unverified_certificate`.

use std::path::{Path, PathBuf};

use super::{ConnInfoError, PostgresHost, PostgresPlan, RootCert, SslMode, error};
use crate::config::secret::{SecretError, Secrets};

impl PostgresPlan {
    /// Makes the default file the root certificate of `verify-ca`. Returns a finding where the
    /// connection checks less than libpq would.
    pub(crate) fn apply_default_roots(&mut self, secrets: &dyn Secrets) -> Option<ConnInfoError> {
        if !self.lacks_roots() {
            return None;
        }
        match (self.ssl_mode, default_root_file(secrets)) {
            (SslMode::VerifyCa, Some(file)) => {
                self.root_cert = Some(RootCert::File(file));
                None
            }
            (SslMode::Require, Some(file)) => Some(error(
                format!("security: sslmode=require checks no certificate, though {file:?} exists"),
                "the check against that file that libpq makes",
                "set sslmode=verify-ca or sslmode=verify-full",
            )),
            _ => self.any_authority_finding(),
        }
    }

    /// The finding for a connection that accepts every public certificate, whatever host it names.
    pub(crate) fn any_authority_finding(&self) -> Option<ConnInfoError> {
        (self.ssl_mode == SslMode::VerifyCa && self.lacks_roots()).then(|| {
            error(
                "security: sslmode=verify-ca without sslrootcert or ~/.postgresql/root.crt trusts \
                 a certificate of any public authority for any name",
                "a check that identifies the server",
                "set sslrootcert to the file of the server's authority, or set sslmode=verify-full",
            )
        })
    }

    /// The file whose authorities `verify-full` trusts next to the system's.
    pub(crate) fn further_roots(&self, secrets: &dyn Secrets) -> Option<PathBuf> {
        let applies = self.ssl_mode == SslMode::VerifyFull && self.lacks_roots();
        applies.then(|| default_root_file(secrets)).flatten()
    }

    /// A Unix socket has no TLS, so it lacks none.
    fn lacks_roots(&self) -> bool {
        self.root_cert.is_none()
            && self.hosts.iter().any(|it| matches!(it, PostgresHost::Tcp { .. }))
    }
}

/// The file, if it exists. Its mode and content do not matter here.
fn default_root_file(secrets: &dyn Secrets) -> Option<PathBuf> {
    let home = secrets.env("HOME").ok().filter(|home| !home.is_empty())?;
    let path = Path::new(&home).join(".postgresql/root.crt");
    match secrets.private_file(&path.display().to_string()) {
        Err(SecretError::Absent | SecretError::Unset | SecretError::Unreadable(_)) => None,
        _ => Some(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A home directory with or without the file.
    struct Home(bool);

    impl Secrets for Home {
        fn env(&self, _: &str) -> Result<String, SecretError> {
            Ok("/home/t".to_owned())
        }
        fn file(&self, _: &str) -> Result<String, SecretError> {
            Err(if self.0 { SecretError::Exposed { mode: 0o644 } } else { SecretError::Absent })
        }
    }

    #[test]
    fn the_default_file_counts_as_the_mode_says() {
        const FILE: &str = "/home/t/.postgresql/root.crt";
        for (keys, exists, root, further, warns) in [
            ("host=h sslmode=verify-ca", true, Some(FILE), false, false),
            ("host=h sslmode=verify-ca", false, None, false, true),
            ("host=h sslmode=verify-ca sslrootcert=/ca", true, Some("/ca"), false, false),
            ("host=/run sslmode=verify-ca", false, None, false, false),
            ("host=h", true, None, true, false),
            ("host=h", false, None, false, false),
            ("host=h sslrootcert=system", true, None, false, false),
            ("host=h sslmode=require", true, None, false, true),
            ("host=h sslmode=require", false, None, false, false),
            ("host=h sslmode=prefer", true, None, false, false),
        ] {
            let mut plan = PostgresPlan::parse(&format!("user=u {keys}"), None).unwrap();
            let warning = plan.apply_default_roots(&Home(exists));
            let file = plan.root_cert.clone().filter(|root| *root != RootCert::System);
            assert_eq!(file, root.map(|path| RootCert::File(path.into())), "{keys} {exists}");
            let seen = (plan.further_roots(&Home(exists)).is_some(), warning.is_some());
            assert_eq!(seen, (further, warns), "{keys} {exists}");
        }
    }
}
