//! Puts a failure of TLS into words, for every client and listener: what is wrong, and how to make
//! a certificate that works. The caller adds the names of its own settings.
//!
//! The texts of rustls are not shown, because most of them are the names of Rust types, such as
//! `Other(OtherError(CaUsedAsEndEntity))`.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use rustls::pki_types::{ServerName, UnixTime};
use rustls::{AlertDescription, CertificateError, Error, InconsistentKeys, PeerIncompatible};

/// The start of both commands. Without the extension, OpenSSL makes an authority's certificate.
const NEW_CERTIFICATE: &str = "openssl req -x509 -newkey rsa:2048 -nodes -days 365 -keyout \
                               new-key.pem -out new-cert.pem -addext basicConstraints=CA:FALSE";
const SIGNED_BY: &str = "-CA ca.pem -CAkey ca-key.pem";
/// The most names of a certificate that a message lists.
const MAX_NAMES: usize = 8;
/// The end of the year 9999, which is the last time that a certificate can name.
const MAX_SECONDS: u64 = 253_402_300_799;

/// The other end of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsPeer {
    Server,
    Client,
}

/// The failure of TLS among the causes of `error`, if there is one.
pub(crate) fn find<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    if let Some(found) = error.downcast_ref() {
        return Some(found);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => find(wrapped),
        None => find(error.source()?),
    }
}

/// The alert that `text` ends with, for a library that has turned the error of rustls into text.
pub(crate) fn alert_in_text(text: &str) -> Option<Error> {
    let mut alerts = (0..=u8::MAX).map(|code| Error::AlertReceived(code.into()));
    alerts.find(|alert| text.ends_with(&alert.to_string()))
}

/// Describes why a handshake or a session has failed.
pub(crate) fn describe(error: &Error, peer: TlsPeer) -> String {
    let who = match peer {
        TlsPeer::Server => "the server",
        TlsPeer::Client => "the client",
    };
    match error {
        Error::InvalidCertificate(error) => describe_certificate(error),
        Error::AlertReceived(alert) => {
            format!(
                "{who} {} (TLS alert {}){}",
                meaning(*alert),
                u8::from(*alert),
                remedy(*alert, peer)
            )
        }
        Error::NoCertificatesPresented => format!("{who} sends no certificate"),
        Error::InvalidMessage(_) | Error::PeerSentOversizedRecord => format!(
            "{who} sends something other than TLS; use TLS on both sides or on neither, and check \
             the port"
        ),
        Error::PeerIncompatible(
            PeerIncompatible::ServerDoesNotSupportTls12Or13
            | PeerIncompatible::SupportedVersionsExtensionRequired
            | PeerIncompatible::SignatureAlgorithmsExtensionRequired
            | PeerIncompatible::Tls12NotOffered
            | PeerIncompatible::Tls12NotOfferedOrEnabled,
        ) => format!("{who} supports neither TLS 1.2 nor TLS 1.3; enable one of them there"),
        Error::PeerIncompatible(_) => format!(
            "{who} offers no algorithms that Tidegate supports; enable TLS 1.3 there, or TLS 1.2 \
             with ECDHE and either AES-GCM or ChaCha20"
        ),
        Error::NoApplicationProtocol => {
            format!("{who} asks for another application protocol (ALPN)")
        }
        Error::DecryptError => format!("data from {who} was damaged or changed on its way"),
        Error::InappropriateMessage { .. }
        | Error::InappropriateHandshakeMessage { .. }
        | Error::PeerMisbehaved(_) => format!("{who} violates the TLS protocol"),
        Error::General(text) => text.clone(),
        _ => format!("the TLS session with {who} has failed inside the TLS library"),
    }
}

/// Describes why Tidegate cannot use its own certificate and private key towards `peer`.
pub(crate) fn describe_identity(error: &Error, peer: TlsPeer) -> String {
    let problem = match error {
        Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
            "the key does not belong to the first certificate in the file".to_owned()
        }
        Error::InvalidCertificate(error) => format!("the certificate {}", defect(error)),
        Error::NoCertificatesPresented => "there is no certificate".to_owned(),
        _ => {
            "the key is none of RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, and Ed25519"
                .to_owned()
        }
    };
    format!("{problem}; {}", make_own_certificate(peer))
}

fn describe_certificate(error: &CertificateError) -> String {
    let host = match error {
        // An error of Tidegate's own verifier is in words already, and includes its advice.
        CertificateError::Other(other) if !other.0.is::<webpki::Error>() => {
            return other.0.to_string();
        }
        CertificateError::NotValidForNameContext { expected, .. } => Some(expected),
        _ => None,
    };
    let or_trust = match error {
        CertificateError::UnknownIssuer => {
            "add the certificate of its authority to the trusted ones, or "
        }
        _ => "",
    };
    format!("the server's certificate {}; {or_trust}{}", defect(error), make_certificate(host))
}

/// What is wrong with a certificate, as the rest of a sentence about it.
fn defect(error: &CertificateError) -> String {
    use CertificateError as Defect;
    let text = match error {
        Defect::NotValidForNameContext { expected, presented } => {
            return wrong_name(&expected.to_str(), presented);
        }
        Defect::ExpiredContext { time, not_after } => {
            let end = date(*not_after);
            let now = date(*time);
            return format!("expired at {end}, and the clock of this host says {now}");
        }
        Defect::NotValidYetContext { time, not_before } => {
            let start = date(*not_before);
            let now = date(*time);
            return format!("is not valid before {start}, and the clock of this host says {now}");
        }
        Defect::UnknownIssuer => {
            "is not signed by a trusted authority, or comes without its intermediate certificates"
        }
        Defect::BadSignature => {
            "is not signed by a trusted authority, although it names one, or has an RSA key of \
             fewer than 2048 bits"
        }
        Defect::NotValidForName => "is for another name",
        Defect::Expired | Defect::NotValidYet => "is not valid at this time",
        Defect::Revoked => "has been revoked",
        Defect::BadEncoding => "is not well-formed X.509",
        Defect::InvalidPurpose | Defect::InvalidPurposeContext { .. } => {
            "is not meant for a server, because its extendedKeyUsage lacks serverAuth"
        }
        Defect::UnsupportedSignatureAlgorithmContext { .. }
        | Defect::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "uses an algorithm that is not supported, such as SHA-1, DSA or the curve P-521"
        }
        Defect::UnhandledCriticalExtension => CRITICAL_EXTENSION,
        Defect::Other(other) => other.0.downcast_ref().map_or(BREAKS_RULES, defect_of_chain),
        _ => BREAKS_RULES,
    };
    text.to_owned()
}

const CRITICAL_EXTENSION: &str = "has a critical extension that is not supported";
const BREAKS_RULES: &str = "does not follow the rules for X.509 certificates (RFC 5280)";

fn defect_of_chain(error: &webpki::Error) -> &'static str {
    use webpki::Error as Defect;
    match error {
        Defect::CaUsedAsEndEntity => {
            "is marked as that of an authority (CA:TRUE), which is the default of `openssl req \
             -x509`"
        }
        Defect::EndEntityUsedAsCa => "is signed by a certificate that is not marked CA:TRUE",
        Defect::UnsupportedCertVersion => "is of X.509 version 1 or 2, and not of version 3",
        Defect::UnsupportedCriticalExtension => CRITICAL_EXTENSION,
        Defect::NameConstraintViolation => "has a name that its authority may not certify",
        Defect::PathLenConstraintViolated | Defect::MaximumPathDepthExceeded => {
            "has more intermediate certificates than are allowed"
        }
        _ => BREAKS_RULES,
    }
}

fn wrong_name(expected: &str, presented: &[String]) -> String {
    // rustls has the names only in the form `DnsName("a.example")` or `IpAddress(10.0.0.1)`.
    let inner = |name: &String| {
        let name = name.strip_prefix("DnsName(").or_else(|| name.strip_prefix("IpAddress("))?;
        Some(name.trim_matches(['"', ')']).escape_default().take(255).collect::<String>())
    };
    let names: Vec<String> = presented.iter().filter_map(inner).take(MAX_NAMES).collect();
    match names.is_empty() {
        true => format!("is for another name than {expected}, and has no subjectAltName"),
        false => format!("is for another name than {expected}, namely {}", names.join(", ")),
    }
}

fn date(time: UnixTime) -> humantime::Rfc3339Timestamp {
    let since_epoch = Duration::from_secs(time.as_secs().min(MAX_SECONDS));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since_epoch)
}

/// How to make a server's certificate for `host`, or for a placeholder if the host is not known.
fn make_certificate(host: Option<&ServerName<'_>>) -> String {
    let (name, hint) = match host {
        Some(ServerName::IpAddress(address)) => {
            (format!("IP:{}", std::net::IpAddr::from(*address)), "")
        }
        Some(host) => (format!("DNS:{}", host.to_str()), ""),
        None => ("DNS:HOST".to_owned(), ", with the server's name for HOST or else IP:ADDRESS"),
    };
    format!(
        "if you need a new certificate, run `{NEW_CERTIFICATE} -subj /CN=server -addext \
         subjectAltName={name}`{hint}, and have its clients trust new-cert.pem, or add \
         `{SIGNED_BY}` to sign it with an authority that they trust"
    )
}

/// What the peer means by an alert, as the rest of a sentence about the peer.
fn meaning(alert: AlertDescription) -> &'static str {
    use AlertDescription as Alert;
    match alert {
        Alert::UnknownCA => "does not trust the authority of Tidegate's certificate",
        Alert::CertificateExpired => "finds that Tidegate's certificate has expired",
        Alert::CertificateRevoked => "finds that Tidegate's certificate is revoked",
        Alert::BadCertificate | Alert::UnsupportedCertificate | Alert::CertificateUnknown => {
            "does not accept Tidegate's certificate, or misses one"
        }
        Alert::CertificateRequired | Alert::NoCertificate => "requires a client certificate",
        Alert::DecryptError => "cannot verify the signature of Tidegate's certificate or key",
        Alert::HandshakeFailure | Alert::InsufficientSecurity => {
            "shares no algorithms with Tidegate, or misses a certificate"
        }
        Alert::ProtocolVersion => "supports neither TLS 1.2 nor TLS 1.3",
        Alert::UnrecognisedName => "has no certificate for the host name that was asked for",
        Alert::NoApplicationProtocol => "expects another application protocol (ALPN)",
        Alert::AccessDenied => "denies access",
        Alert::InternalError => "reports an internal error",
        _ => "has ended the TLS session",
    }
}

/// The advice for an alert that may be about Tidegate's own certificate.
fn remedy(alert: AlertDescription, peer: TlsPeer) -> String {
    // The codes 40 to 46 lie between `handshake_failure` and `certificate_unknown`.
    let is_about_certificate = matches!(u8::from(alert), 40..=46 | 48 | 51 | 116);
    match is_about_certificate {
        true => format!("; {}", make_own_certificate(peer)),
        false => String::new(),
    }
}

/// How to make the certificate that Tidegate shows to `peer`.
fn make_own_certificate(peer: TlsPeer) -> String {
    match peer {
        TlsPeer::Client => make_certificate(None),
        TlsPeer::Server => format!(
            "Tidegate sends a client certificate only to Postgres, MQTT brokers and etcd; to make \
             one, run `{NEW_CERTIFICATE} -subj /CN=USER -addext extendedKeyUsage=clientAuth \
             {SIGNED_BY}`, with the user's name for USER and the files of an authority that the \
             server trusts"
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::{InvalidMessage, OtherError, PeerMisbehaved};

    use super::*;

    fn of_chain(error: webpki::Error) -> Error {
        CertificateError::Other(OtherError(Arc::new(error))).into()
    }

    #[test]
    fn no_text_shows_a_name_of_rust() {
        let mut errors = vec![
            of_chain(webpki::Error::CaUsedAsEndEntity),
            of_chain(webpki::Error::MalformedExtensions),
            CertificateError::UnknownIssuer.into(),
            CertificateError::ApplicationVerificationFailure.into(),
            InvalidMessage::InvalidContentType.into(),
            PeerIncompatible::NoCipherSuitesInCommon.into(),
            PeerMisbehaved::BadCertChainExtensions.into(),
            InconsistentKeys::KeyMismatch.into(),
        ];
        errors.extend((0..=u8::MAX).map(|code| Error::AlertReceived(code.into())));
        let camel_case = regex::Regex::new(r"\b[A-Z][a-z]+[A-Z]\w*|\w\(").unwrap();
        for error in &errors {
            let texts = [describe(error, TlsPeer::Server), describe(error, TlsPeer::Client)];
            for text in texts.into_iter().chain([describe_identity(error, TlsPeer::Server)]) {
                assert!(!camel_case.is_match(&text.replace("ChaCha20", "")), "{text}");
            }
        }
    }

    #[test]
    fn a_wrong_name_and_a_wrong_time_are_given() {
        let presented = vec!["DnsName(\"a.test\")".to_owned(), "IpAddress(10.0.0.1)".to_owned()];
        let expected = ServerName::try_from("127.0.0.1").unwrap();
        let error = CertificateError::NotValidForNameContext { expected, presented }.into();
        let text = describe(&error, TlsPeer::Server);
        assert!(text.contains("another name than 127.0.0.1, namely a.test, 10.0.0.1;"), "{text}");
        assert!(text.contains("subjectAltName=IP:127.0.0.1`"), "{text}");
        let [not_after, time] =
            [0, 86_400].map(|seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds)));
        let error = CertificateError::ExpiredContext { time, not_after }.into();
        assert!(describe(&error, TlsPeer::Server).contains("expired at 1970-01-01T00:00:00Z"));
    }

    #[test]
    fn an_error_is_found_inside_others_and_in_their_text() {
        let alert = Error::AlertReceived(AlertDescription::CertificateRequired);
        let wrapped = io::Error::other(io::Error::other(alert.clone()));
        assert_eq!(find(&wrapped), Some(&alert));
        assert_eq!(alert_in_text(&format!("transport: {wrapped}")), Some(alert));
        assert_eq!(find(&io::Error::other("reset")), None);
    }
}
