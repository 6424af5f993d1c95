//! The current credentials and TLS settings of a cluster.
//!
//! A connection gets them from its thread's [`super::resolve::Resolver`]. The files that they come
//! from are read at the start, at a reload, and on a thread of the resolver after a refusal.

use std::path::Path;
use std::sync::Arc;

use super::tcp;
use super::tls::{Check, Roots, Session, TlsError, TlsOptions, Trust, read_named};
use crate::clear_text::CredentialGuard;
use crate::config::access::{AccessPlan, Authorities, CongestionControl, TlsPlan};
use crate::config::{ClusterPlan, Credentials, SystemSecrets};
use crate::ingest::pg_io::TlsFault;

/// What one attempt to connect uses.
pub(crate) struct Access {
    pub credentials: Credentials,
    pub tls: Option<Tls>,
    /// Empty if the nodes are dialled directly.
    pub gateways: Vec<String>,
    pub guard: CredentialGuard,
    pub congestion_control: CongestionControl,
    pub can_enlarge_send_buffer: bool,
    /// The cluster is from a configuration that could turn TLS on.
    pub is_configured: bool,
    /// Some of it comes from a file.
    pub has_files: bool,
    /// Grows when a file has changed.
    pub version: u64,
}

/// The TLS settings of a cluster, with its authorities read.
#[derive(Clone)]
pub(crate) struct Tls {
    trust: Result<Trust, TlsError>,
    domain: Option<String>,
}

/// A cluster's plan with the content of its files.
#[derive(Clone)]
pub(crate) struct Loaded {
    plan: Arc<AccessPlan>,
    /// Present once they have changed.
    credentials: Option<Credentials>,
    tls: Option<Tls>,
    can_enlarge_send_buffer: bool,
    version: u64,
}

impl Access {
    /// Without `loaded`, the cluster is plain and keeps the credentials of its plan.
    pub fn new(cluster: &ClusterPlan, loaded: Option<Loaded>) -> Access {
        let is_configured = loaded.is_some();
        let congestion_control =
            loaded.as_ref().map(|it| it.plan.congestion_control.clone()).unwrap_or_default();
        let gateways = loaded.as_ref().map(|read| read.plan.gateways.clone()).unwrap_or_default();
        let guard = loaded.as_ref().map_or(&cluster.access.guard, |it| &it.plan.guard).clone();
        let can_enlarge_send_buffer = loaded.as_ref().is_some_and(|it| it.can_enlarge_send_buffer);
        let (has_files, credentials, tls, version) = loaded
            .map(|it| (it.plan.has_files(), it.credentials, it.tls, it.version))
            .unwrap_or_default();
        let credentials = credentials.unwrap_or_else(|| cluster.credentials.clone());
        Access {
            credentials,
            tls,
            gateways,
            guard,
            congestion_control,
            can_enlarge_send_buffer,
            is_configured,
            has_files,
            version,
        }
    }
}

impl Loaded {
    /// Reads the authorities and the kernel's limits; blocks.
    pub fn read(plan: &AccessPlan) -> Loaded {
        let tls = plan.tls.as_ref().map(Tls::read);
        if let Err(why) = tcp::check_congestion_control(&plan.congestion_control) {
            tracing::warn!("{why}");
        }
        let can_enlarge_send_buffer = tcp::can_enlarge_send_buffer();
        Loaded {
            plan: Arc::new(plan.clone()),
            credentials: None,
            tls,
            can_enlarge_send_buffer,
            version: 0,
        }
    }

    /// Reads the files of cluster `key`; blocks. A file that has become unusable changes nothing.
    pub fn read_again(mut self, key: &str) -> Loaded {
        let unusable = |why: &str| {
            tracing::warn!(cluster = key, why, "a file is not usable; its earlier content is kept");
        };
        let mut changed = false;
        match self.plan.login.as_ref().map(|login| (&login.first, login.read(&SystemSecrets))) {
            Some((first, Ok(read))) if !self.credentials.as_ref().unwrap_or(first).is(&read) => {
                self.credentials = Some(read);
                changed = true;
            }
            Some((_, Err(why))) => unusable(&why),
            _ => {}
        }
        if let (Some(known), Some(read)) = (&mut self.tls, self.plan.tls.as_ref().map(Tls::read)) {
            match (&known.trust, &read.trust) {
                (Ok(_), Err(error)) => unusable(&error.why),
                (old, new) if old == new => {}
                _ => (*known, changed) = (read, true),
            }
        }
        if changed {
            tracing::info!(cluster = key, "the credentials or authorities in files have changed");
            self.version += 1;
        }
        self
    }

    /// Whether this has newer files than `known`, for a plan that no reload has replaced since.
    pub fn succeeds(&self, known: &Loaded) -> bool {
        Arc::ptr_eq(&self.plan, &known.plan) && self.version > known.version
    }
}

impl Tls {
    /// Reads the authorities, if there are any to check; that blocks. [`Tls::begin`] reports a
    /// failure.
    pub fn read(plan: &TlsPlan) -> Tls {
        Tls { trust: read_trust(plan), domain: plan.domain.clone() }
    }

    /// Why the authorities could not be read, if so.
    pub fn error(&self) -> Option<&TlsError> {
        self.trust.as_ref().err()
    }

    /// A session with the node at `host:port`.
    pub fn begin(&self, address: &str) -> Result<Session, TlsError> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = self.domain.as_deref().unwrap_or(host.trim_matches(['[', ']']));
        self.trust.as_ref().map_err(TlsError::clone)?.begin(name)
    }
}

/// Reads the authorities; that blocks.
pub(crate) fn read_trust(plan: &TlsPlan) -> Result<Trust, TlsError> {
    read_trust_as(plan, None)
}

/// As [`read_trust`], with the files of a `client` certificate and its key.
pub(crate) fn read_trust_as(
    plan: &TlsPlan,
    client: Option<(&Path, &Path)>,
) -> Result<Trust, TlsError> {
    let trust = |check, roots: Roots<'_>| {
        Trust::new(&TlsOptions { check, roots, client, protocol: None }, None)
    };
    if plan.insecure_skip_verify {
        return trust(Check::Nothing, Roots::Host);
    }
    // A reference may lead to a secret by mistake, so errors show the key as it is written.
    let name = plan.ca_file.as_deref().unwrap_or_default();
    let setup = |why| TlsError { fault: TlsFault::Setup, why };
    let pem = match plan.authorities(&SystemSecrets).map_err(setup)? {
        Authorities::System => return trust(Check::ChainAndName, Roots::Host),
        Authorities::File(path) if path.as_os_str() == name => read_named(&path, name)?,
        Authorities::File(path) => read_named(&path, &format!("the path in {name}"))?,
        // A variable that was filled from a file may begin with the file's byte order mark.
        Authorities::Pem(text) => text.trim_start_matches('\u{feff}').into(),
    };
    let name = if name.contains("-----BEGIN ") { "ca_file" } else { name };
    trust(Check::ChainAndName, Roots::Pem(&pem, name))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn trust_in(ca_file: String) -> Result<Trust, String> {
        let plan = TlsPlan { ca_file: Some(ca_file), ..TlsPlan::default() };
        read_trust(&plan).map_err(|error| error.why)
    }

    #[test]
    fn an_error_shows_nothing_of_what_a_reference_leads_to() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let reference = format!("${{file:{}}}", file.path().display());
        for (content, said) in [
            ("hunter2", format!("the path in {reference}: No such file")),
            ("-----BEGIN KEY hunter2", format!("{reference} holds damaged PEM text")),
        ] {
            fs::write(file.path(), content).unwrap();
            let why = trust_in(reference.clone()).err().unwrap();
            assert!(why.starts_with(&said) && !why.contains("hunter2"), "{why}");
        }
    }

    #[test]
    fn a_file_from_windows_is_read_and_an_endless_one_is_not() {
        let pem = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap().cert.pem();
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), format!("\u{feff}{}", pem.replace('\n', "\r\n"))).unwrap();
        assert!(trust_in(file.path().display().to_string()).unwrap() == trust_in(pem).unwrap());
        assert!(trust_in("/dev/zero".into()).err().unwrap().contains("is larger than"));
    }
}
