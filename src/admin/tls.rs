//! Holds the TLS certificate of the admin interface or of a gateway, and reads it again when its
//! files change.
//!
//! A reload cannot renew it, because the command that asks for the reload already expects the new
//! certificate.

use std::os::unix::fs::MetadataExt;

use tokio_rustls::TlsAcceptor;

use crate::config::http::listener::TlsFiles;
use crate::net::server_tls::load;

/// The inode, size and change time of both files. `None`: the file is absent.
type FileVersions = [Option<(u64, u64, i64, i64)>; 2];

pub(crate) struct ServerCertificate {
    files: TlsFiles,
    versions: FileVersions,
    acceptor: TlsAcceptor,
}

impl ServerCertificate {
    pub fn load(files: &TlsFiles) -> Result<ServerCertificate, String> {
        let versions = versions(files);
        Ok(ServerCertificate { files: files.clone(), versions, acceptor: load(files)? })
    }

    /// The acceptor of a new connection. While the files are unusable, it is the earlier one.
    pub fn acceptor(&mut self) -> TlsAcceptor {
        let now = versions(&self.files);
        if std::mem::replace(&mut self.versions, now) != now {
            match load(&self.files) {
                Ok(acceptor) => self.acceptor = acceptor,
                Err(why) => {
                    tracing::warn!(why, "the listener keeps its earlier certificate")
                }
            }
        }
        self.acceptor.clone()
    }
}

fn versions(files: &TlsFiles) -> FileVersions {
    [&files.cert_file, &files.key_file].map(|path| {
        let file = std::fs::metadata(path).ok()?;
        Some((file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
    })
}
