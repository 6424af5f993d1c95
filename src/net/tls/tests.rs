//! Handshakes with a server in memory.

use std::fs;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SigningKey, date_time_ymd,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ServerConfig, ServerConnection};
use x509_cert::der::asn1::BitStringRef;
use x509_cert::der::{AnyRef, Decode, Encode, Tagged};

use super::*;

struct Server {
    tls: ServerConnection,
    ca_pem: String,
}

fn server(change: impl FnOnce(&mut CertificateParams)) -> Server {
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec!["db.test".to_owned()]).unwrap();
    change(&mut params);
    let leaf = params.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
    serving(vec![leaf.der().to_vec()], &key, ca_pem)
}

fn serving(chain: Vec<Vec<u8>>, key: &KeyPair, ca_pem: String) -> Server {
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let key = rustls::crypto::ring::sign::any_supported_type(&key.into()).unwrap();
    let certified = CertifiedKey::new(chain.into_iter().map(Into::into).collect(), key);
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    Server { tls: ServerConnection::new(Arc::new(config)).unwrap(), ca_pem }
}

fn session(server: &Server, check: Check) -> Session {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), &server.ca_pem).unwrap();
    let roots = Roots::File(file.path());
    let wish = TlsOptions { check, roots, client: None, protocol: None };
    Trust::new(&wish, None).unwrap().begin("db.test").unwrap()
}

/// Moves bytes both ways, `step` at a time, until nothing moves.
fn exchange(
    server: &mut Server,
    session: &mut Session,
    intake: &mut Vec<u8>,
    step: usize,
) -> Result<bool, TlsError> {
    let mut goes_on = true;
    loop {
        let mut up = Vec::new();
        session.take_output(&mut up);
        let mut rest = up.as_slice();
        while !rest.is_empty() {
            server.tls.read_tls(&mut rest).unwrap();
            // The client's alert arrives here. The test checks only the client's own error.
            let _ = server.tls.process_new_packets();
        }
        let mut down = Vec::new();
        while server.tls.wants_write() {
            server.tls.write_tls(&mut down).unwrap();
        }
        for piece in down.chunks(step) {
            goes_on &= session.receive(piece, |chunk| intake.extend_from_slice(chunk))?;
        }
        if up.is_empty() && down.is_empty() {
            return Ok(goes_on);
        }
    }
}

#[test]
fn records_may_arrive_in_any_pieces_and_the_end_is_told() {
    for step in [1, 5, 4096, 1 << 20] {
        let mut server = server(|_| ());
        let mut session = session(&server, Check::ChainAndName);
        let mut intake = Vec::new();
        exchange(&mut server, &mut session, &mut intake, step).unwrap();
        assert!(!session.is_handshaking() && session.server_end_point().is_some());
        let mut message = b"first".to_vec();
        message.resize(300_000, b'x');
        server.tls.set_buffer_limit(None);
        server.tls.writer().write_all(&message).unwrap();
        server.tls.send_close_notify();
        let goes_on = exchange(&mut server, &mut session, &mut intake, step).unwrap();
        assert!(!goes_on, "pieces of {step}");
        assert_eq!(intake, message, "pieces of {step}");
    }
}

#[test]
fn what_is_wrong_with_a_certificate_has_a_name_only_where_it_is_checked() {
    let outcome = |check: Check, change: fn(&mut CertificateParams)| {
        let mut server = server(change);
        let mut session = session(&server, check);
        let outcome = exchange(&mut server, &mut session, &mut Vec::new(), 4096);
        outcome.map(|_| ()).map_err(|error| error.fault)
    };
    let expired = |params: &mut CertificateParams| params.not_after = date_time_ymd(2001, 1, 1);
    assert_eq!(outcome(Check::Chain, expired), Err(TlsFault::WrongTime));
    assert_eq!(outcome(Check::Nothing, expired), Ok(()));
    let other_name = |params: &mut CertificateParams| params.subject_alt_names.clear();
    assert_eq!(outcome(Check::ChainAndName, other_name), Err(TlsFault::WrongName));
    assert_eq!(outcome(Check::Chain, other_name), Ok(()));
    let mut stranger = server(|_| ());
    let mut session = session(&server(|_| ()), Check::Chain);
    let error = exchange(&mut stranger, &mut session, &mut Vec::new(), 4096);
    assert_eq!(error.unwrap_err().fault, TlsFault::WrongAuthority);
}

#[test]
fn files_that_cannot_be_used_are_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "not a certificate").unwrap();
    for roots in [Roots::File(Path::new("/nonexistent/ca.crt")), Roots::File(file.path())] {
        let Roots::File(path) = roots else { unreachable!() };
        let check = Check::Chain;
        let wish = TlsOptions { check, roots, client: None, protocol: None };
        let Err(error) = Trust::new(&wish, None) else { panic!("it begins") };
        assert_eq!(error.fault, TlsFault::Setup);
        assert!(error.why.contains(path.to_str().unwrap()), "{}", error.why);
    }
}

#[test]
fn a_bundle_may_have_marks_and_remarks_in_latin_1() {
    let (chain, _) = chain_with_version_1(2);
    let file = tempfile::NamedTempFile::new().unwrap();
    let marked = format!("\u{feff}{}", pem(&chain[1]));
    fs::write(file.path(), [b"# Z\xfcrich\n", marked.as_bytes()].concat()).unwrap();
    let found = certificates_in(&read(file.path()).unwrap(), "the bundle").unwrap();
    assert_eq!(found[0].as_ref(), chain[1]);
}

/// The certificate without its version and extensions, signed again.
fn as_version_1(der: &[u8], signer: &KeyPair) -> Vec<u8> {
    let parts = Vec::<AnyRef<'_>>::from_der(der).unwrap();
    let mut fields: Vec<AnyRef<'_>> = parts[0].decode_as().unwrap();
    fields.retain(|field| !field.tag().is_context_specific());
    let signed = fields.to_der().unwrap();
    let signature = signer.sign(&signed).unwrap();
    let signature = BitStringRef::from_bytes(&signature).unwrap().to_der().unwrap();
    let [signed, signature] = [&signed, &signature].map(|der| AnyRef::from_der(der).unwrap());
    vec![signed, parts[1], signature].to_der().unwrap()
}

fn pem(der: &[u8]) -> String {
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der))
}

/// A chain of leaf, intermediate and root, of which the one at `old` is of version 1, and the
/// leaf's key.
fn chain_with_version_1(old: usize) -> (Vec<Vec<u8>>, KeyPair) {
    let keys = [(); 3].map(|()| KeyPair::generate().unwrap());
    let params = ["db.test", "intermediate", "root"].map(|name| {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        if name != "db.test" {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    });
    let issue = |at: usize| {
        let above = (at + 1).min(2);
        let issuer = Issuer::from_params(&params[above], &keys[above]);
        let der = params[at].signed_by(&keys[at], &issuer).unwrap().der().to_vec();
        if at == old { as_version_1(&der, &keys[above]) } else { der }
    };
    let chain = (0..3).map(issue).collect();
    let [key, ..] = keys;
    (chain, key)
}

#[test]
fn version_1_is_named_where_it_is_refused_and_will_do_for_a_root() {
    let outcome = |old: usize, check: Check| {
        let (chain, key) = chain_with_version_1(old);
        let root = pem(&chain[2]);
        let mut server = serving(chain, &key, root);
        let mut session = session(&server, check);
        let goes_on = exchange(&mut server, &mut session, &mut Vec::new(), 4096)?;
        assert_eq!(session.require_version_3().is_err(), old == 0);
        Ok::<_, TlsError>(goes_on)
    };
    for check in [Check::Chain, Check::ChainAndName] {
        for (old, whose) in [(0, "the server's certificate"), (1, "an intermediate")] {
            let TlsError { fault, why } = outcome(old, check).unwrap_err();
            assert_eq!(fault, TlsFault::BadCertificate);
            assert!(why.starts_with(whose) && why.contains("X.509 version 1"), "{why}");
            assert!(why.contains("version 3") && why.contains("-extfile"), "{why}");
        }
        assert_eq!(outcome(2, check), Ok(true));
    }
    assert_eq!(outcome(0, Check::Nothing), Ok(true));
}

#[test]
fn a_client_certificate_of_version_1_is_named() {
    let (chain, key) = chain_with_version_1(0);
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), pem(&chain[0]) + &key.serialize_pem()).unwrap();
    let check = Check::Nothing;
    let client = Some((file.path(), file.path()));
    let wish = TlsOptions { check, roots: Roots::Host, client, protocol: None };
    let Err(error) = Trust::new(&wish, None) else { panic!("it begins") };
    assert!(error.why.contains("the client certificate is X.509 version 1"), "{}", error.why);
}
