//! Extracts the common name and the version from an X.509 certificate, which rustls does not
//! expose. They are needed because a certificate that was created as the Postgres manual describes
//! has no subject alternative name, and may be of version 1.

use x509_cert::der::oid::db::{rfc4519::COMMON_NAME, rfc5280::ID_CE_SUBJECT_ALT_NAME};
use x509_cert::der::{AnyRef, Decode, Tagged};
use x509_cert::ext::Extensions;
use x509_cert::name::Name;

/// A certificate of a version before 3, which libpq accepts and rustls does not.
#[derive(Debug, thiserror::Error)]
#[error(
    "{whose} is X.509 version {version}, and only version 3 is supported; issue it again with an \
     extension, which makes it version 3: add `-extfile v3.ext` to `openssl x509 -req`, with a \
     line such as `{extension}` in v3.ext"
)]
pub(super) struct OldVersion {
    whose: &'static str,
    version: u8,
    extension: &'static str,
}

impl OldVersion {
    pub(super) fn of_server(der: &[u8]) -> Option<OldVersion> {
        OldVersion::of(der, "the server's certificate", "subjectAltName=DNS:<host>")
    }

    pub(super) fn of_client(der: &[u8]) -> Option<OldVersion> {
        OldVersion::of(der, "the client certificate", "extendedKeyUsage=clientAuth")
    }

    /// A root may be of any version, also where the server sends it along.
    pub(super) fn of_intermediate(der: &[u8]) -> Option<OldVersion> {
        let (_, required) = fields(der)?;
        let [_serial, _algorithm, issuer, _validity, subject, _key] = required[..] else {
            return None;
        };
        let whose = "an intermediate certificate of the server";
        OldVersion::of(der, whose, "basicConstraints=CA:TRUE").filter(|_| issuer != subject)
    }

    fn of(der: &[u8], whose: &'static str, extension: &'static str) -> Option<OldVersion> {
        let (optional, _) = fields(der)?;
        // The field counts from 0, and version 1 leaves it out.
        let field = optional.iter().find(|field| field.tag().number().value() == 0);
        let number = field.map_or(Some(0), |field| u8::from_der(field.value()).ok())?;
        (number < 2).then(|| OldVersion { whose, version: number + 1, extension })
    }
}

/// Whether the subject's common name matches `host`, where `*.` stands for one label. As in libpq,
/// it counts only if there are no alternative names. A malformed certificate matches nothing.
pub fn common_name_matches(der: &[u8], host: &str) -> bool {
    let Some((subject, extensions)) = subject_and_extensions(der) else { return false };
    let has_alternatives = extensions.iter().any(|each| each.extn_id == ID_CE_SUBJECT_ALT_NAME);
    let mut common_names = subject
        .iter_rdn()
        .filter_map(|part| part.iter().next().filter(|attribute| attribute.oid == COMMON_NAME))
        .filter_map(|attribute| std::str::from_utf8(attribute.value.value()).ok());
    !has_alternatives && common_names.any(|pattern| name_matches(pattern, host))
}

/// Decodes these two fields alone. `x509_cert::Certificate` would refuse dates before 1970 and
/// long serial numbers, which libpq accepts.
fn subject_and_extensions(der: &[u8]) -> Option<(Name, Extensions)> {
    let (optional, required) = fields(der)?;
    let [_serial, _algorithm, _issuer, _validity, subject, _key] = required[..] else {
        return None;
    };
    let extensions = match optional.iter().find(|field| field.tag().number().value() == 3) {
        Some(extensions) => Extensions::from_der(extensions.value()).ok()?,
        None => Extensions::new(),
    };
    Some((subject.decode_as().ok()?, extensions))
}

/// The optional and the required fields of the signed part.
fn fields(der: &[u8]) -> Option<(Vec<AnyRef<'_>>, Vec<AnyRef<'_>>)> {
    let parts = Vec::<AnyRef<'_>>::from_der(der).ok()?;
    let fields: Vec<AnyRef<'_>> = parts.first()?.decode_as().ok()?;
    Some(fields.into_iter().partition(|field| field.tag().is_context_specific()))
}

fn name_matches(pattern: &str, host: &str) -> bool {
    if pattern.eq_ignore_ascii_case(host) {
        return !pattern.is_empty();
    }
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && domain.contains('.') && domain.eq_ignore_ascii_case(rest)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    fn certificate(names: &[&str], cn: &str) -> Vec<u8> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.distinguished_name.push(DnType::CommonName, cn);
        let key = KeyPair::generate().unwrap();
        params.self_signed(&key).unwrap().der().to_vec()
    }

    #[test]
    fn a_common_name_counts_only_without_alternative_names() {
        let bare = certificate(&[], "db.example.org");
        assert!(common_name_matches(&bare, "DB.example.org"));
        assert!(!common_name_matches(&bare, "example.org"));
        let named = certificate(&["other.org"], "db.example.org");
        assert!(!common_name_matches(&named, "db.example.org"));
    }

    #[test]
    fn version_1_and_unusual_dates_and_serial_numbers_are_read() {
        let version_1 = "\
            MIHUMIGHAhQQ1R0Ss8eonkQL+VupZYEecFGOBjAFBgMrZXAwDTELMAkGA1UEAwwCZGIwHhcNMjYxMjI2\
            MDMzMDM0WhcNMjcwMTI1MDMzMDM0WjANMQswCQYDVQQDDAJkYjAqMAUGAytlcAMhAOIcihN179hypdJF\
            i9kqrOClp0B8Dl0VIGBDnrahaNkqMAUGAytlcANBAPHd8UayycNouXJpMoHEMTH6VYXlNlDhlYiBFGU5\
            dfq/wstHa6mrOWqlN4EfGRn47vOiG0DnTXNz0zdFN0gd+Ag=";
        assert!(common_name_matches(&STANDARD.decode(version_1).unwrap(), "db"));
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "db");
        params.not_before = rcgen::date_time_ymd(1960, 1, 1);
        params.serial_number = Some(vec![1; 32].into());
        let unusual = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert!(common_name_matches(unusual.der(), "db"));
    }

    #[test]
    fn a_star_is_exactly_one_label() {
        assert!(name_matches("*.example.org", "a.example.org"));
        assert!(!name_matches("*.example.org", "a.b.example.org"));
        assert!(!name_matches("*.example.org", ".example.org"));
        assert!(!name_matches("*.org", "example.org"));
        assert!(!name_matches("", ""));
    }

    #[test]
    fn cut_and_garbled_certificates_have_no_facts() {
        let der = certificate(&[], "db");
        for end in 0..der.len() {
            assert!(!common_name_matches(&der[..end], "db"));
        }
        let mut seed = fastrand::Rng::with_seed(7);
        for _ in 0..2000 {
            let mut garbled = der.clone();
            let at = seed.usize(..garbled.len());
            garbled[at] = seed.u8(..);
            // Garbled input must not cause a panic.
            let _ = (common_name_matches(&garbled, "db"), OldVersion::of_intermediate(&garbled));
        }
    }
}
