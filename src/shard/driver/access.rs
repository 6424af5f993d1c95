//! The current credentials and TLS settings of each cluster, for all threads of a process.
//!
//! A connection gets them from its thread's [`super::resolve::Resolver`]. The files that they come
//! from are read at the start, at a reload, and on a thread of the resolver after a refusal.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::tls::{Check, Roots, Session, TlsError, TlsOptions, Trust, read_named};
use crate::config::access::{AccessPlan, Authorities, TlsPlan};
use crate::config::{ClusterPlan, Credentials, SystemSecrets};
use crate::shard::event::TlsFault;

/// What one attempt to connect uses.
pub(super) struct Access {
    pub credentials: Credentials,
    pub tls: Option<Tls>,
    /// The cluster is from a configuration that could turn TLS on.
    pub is_configured: bool,
    /// Grows when a file has changed.
    pub version: u64,
}

/// The TLS settings of a cluster, with its authorities read.
#[derive(Clone)]
pub(crate) struct Tls {
    trust: Result<Trust, TlsError>,
    domain: Option<String>,
}

/// The clusters by key. One that is absent is plain and keeps the credentials of its plan.
#[derive(Default)]
pub(super) struct Accesses(Mutex<BTreeMap<Arc<str>, Arc<Cluster>>>);

type Cluster = (AccessPlan, Mutex<Current>);

#[derive(Clone, Default)]
struct Current {
    /// Present once they have been read again.
    credentials: Option<Credentials>,
    tls: Option<Tls>,
    version: u64,
}

impl Accesses {
    /// Reads the authorities; blocks.
    pub fn read(plans: &BTreeMap<Arc<str>, AccessPlan>) -> Accesses {
        let accesses = Accesses::default();
        plans.iter().for_each(|(key, plan)| accesses.set(key, Some(plan)));
        accesses
    }

    /// Replaces or forgets a cluster; blocks.
    pub fn set(&self, key: &Arc<str>, plan: Option<&AccessPlan>) {
        let Some(plan) = plan else { return drop(lock(&self.0).remove(key)) };
        let current = Current { tls: plan.tls.as_ref().map(Tls::read), ..Current::default() };
        lock(&self.0).insert(key.clone(), Arc::new((plan.clone(), Mutex::new(current))));
    }

    fn get(&self, key: &str) -> Option<Arc<Cluster>> {
        lock(&self.0).get(key).cloned()
    }

    pub fn of(&self, cluster: &ClusterPlan) -> Access {
        let current = self.get(&cluster.key).map(|cluster| lock(&cluster.1).clone());
        let is_configured = current.is_some();
        let Current { credentials, tls, version } = current.unwrap_or_default();
        let credentials = credentials.unwrap_or_else(|| cluster.credentials.clone());
        Access { credentials, tls, is_configured, version }
    }

    /// Whether anything of the cluster comes from a file.
    pub fn has_files(&self, key: &str) -> bool {
        self.get(key).is_some_and(|cluster| cluster.0.has_files())
    }

    /// Reads the cluster's files; blocks. A file that has become unusable changes nothing.
    pub fn read_again(&self, key: &str) {
        let Some(cluster) = self.get(key) else { return };
        let (plan, current) = &*cluster;
        let unusable = |why: &str| {
            tracing::warn!(cluster = key, why, "a file is not usable; its earlier content is kept");
        };
        let mut next = lock(current).clone();
        let mut changed = false;
        match plan.login.as_ref().map(|login| (&login.first, login.read(&SystemSecrets))) {
            Some((first, Ok(read))) => {
                changed = !next.credentials.as_ref().unwrap_or(first).is(&read);
                next.credentials = Some(read);
            }
            Some((_, Err(why))) => unusable(&why),
            None => {}
        }
        if let (Some(known), Some(read)) = (&mut next.tls, plan.tls.as_ref().map(Tls::read)) {
            match (&known.trust, &read.trust) {
                (Ok(_), Err(error)) => unusable(&error.why),
                (old, new) if old == new => {}
                _ => (*known, changed) = (read, true),
            }
        }
        if changed {
            tracing::info!(cluster = key, "the credentials or authorities in files have changed");
            next.version += 1;
            *lock(current) = next;
        }
    }
}

fn lock<T>(current: &Mutex<T>) -> MutexGuard<'_, T> {
    // It is held for a clone or an assignment, and neither panics.
    current.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tls {
    /// Reads the authorities, if there are any to check; that blocks. [`Tls::begin`] reports a
    /// failure.
    pub fn read(plan: &TlsPlan) -> Tls {
        Tls { trust: read_trust(plan), domain: plan.domain.clone() }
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
    let trust = |check, roots: Roots<'_>| {
        Trust::new(&TlsOptions { check, roots, client: None, protocol: None }, None)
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
        Authorities::Pem(text) => text.into_bytes(),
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
