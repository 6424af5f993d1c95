//! Client authentication. SCRAM also authenticates the server.
//!
//! ```text
//! 'R' code:4 …  0 done | 3 cleartext | 5 md5 salt:4 | 10 SASL ( mechanism\0 ) … 0
//!               11 SASL challenge | 12 SASL outcome with the server's signature
//! 'p' …         the answer: password\0, or SASL data
//! ```
//!
//! Three things are refused: a cleartext password without TLS, a SCRAM exchange that ends without
//! the server's signature, and a login without channel binding where binding is required.

use std::fmt;

use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{
    ChannelBinding as ScramBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256,
};

use super::frame::Frame;
use super::reader::Reader;
use super::startup_error::StartupError;

/// `channel_binding`: whether SCRAM is tied to the TLS channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChannelBinding {
    /// Never bind.
    Disable,
    /// Bind if the server supports it.
    #[default]
    Prefer,
    /// Fail without binding.
    Require,
}

/// The credentials and channel data for authentication.
pub(super) struct AuthCredentials<'c> {
    pub user: &'c str,
    pub password: Option<&'c str>,
    pub tls: bool,
    /// `tls-server-end-point` of the server's certificate.
    pub end_point: Option<&'c [u8]>,
    pub binding: ChannelBinding,
    pub cleartext_allowed_without_tls: bool,
}

/// The next step after an authentication request.
pub(super) enum AuthStep {
    Send(Vec<u8>),
    Continue,
    Accepted,
}

/// The exchange of one connection.
#[derive(Default)]
pub(super) struct Auth {
    state: AuthState,
    /// Whether SCRAM is bound to the TLS channel.
    bound: bool,
}

#[derive(Default)]
enum AuthState {
    #[default]
    Asked,
    PasswordSent,
    ScramBegun(Box<ScramSha256>),
    ScramAnswered(Box<ScramSha256>),
    ServerProven,
}

impl fmt::Debug for Auth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match &self.state {
            AuthState::Asked => "asked",
            AuthState::PasswordSent => "password sent",
            AuthState::ScramBegun(_) => "SCRAM begun",
            AuthState::ScramAnswered(_) => "SCRAM answered",
            AuthState::ServerProven => "server proven",
        };
        write!(f, "Auth({state}, bound: {})", self.bound)
    }
}

impl Auth {
    /// Handles the body of an 'R' message.
    pub(super) fn request(
        &mut self,
        proof: &AuthCredentials<'_>,
        body: &[u8],
    ) -> Result<AuthStep, StartupError> {
        let mut reader = Reader::new(body);
        let code = reader.u32("authentication request")?;
        match (code, std::mem::take(&mut self.state)) {
            (0, state) => self.accepted(proof, state),
            (3, AuthState::Asked) => self.cleartext(proof),
            (5, AuthState::Asked) => self.md5(proof, reader.array("salt of an md5 request")?),
            (10, AuthState::Asked) => self.sasl(proof, reader),
            (11, AuthState::ScramBegun(mut scram)) => {
                scram.update(reader.rest()).map_err(StartupError::scram)?;
                let answer = Frame::new(b'p').bytes(scram.message()).end();
                self.state = AuthState::ScramAnswered(scram);
                Ok(AuthStep::Send(answer))
            }
            (12, AuthState::ScramAnswered(mut scram)) => {
                scram.finish(reader.rest()).map_err(StartupError::scram)?;
                self.state = AuthState::ServerProven;
                Ok(AuthStep::Continue)
            }
            (3 | 5 | 10 | 11 | 12, _) => Err(StartupError::AuthOutOfTurn { code }),
            (code, _) => Err(StartupError::UnsupportedAuth { code, name: method_name(code) }),
        }
    }

    fn accepted(
        &self,
        proof: &AuthCredentials<'_>,
        state: AuthState,
    ) -> Result<AuthStep, StartupError> {
        match state {
            AuthState::Asked | AuthState::PasswordSent | AuthState::ServerProven => {}
            AuthState::ScramBegun(_) | AuthState::ScramAnswered(_) => {
                return Err(StartupError::ServerUnproven);
            }
        }
        if proof.binding == ChannelBinding::Require && !self.bound {
            return Err(StartupError::Unbound("the server accepted the login without it"));
        }
        Ok(AuthStep::Accepted)
    }

    fn cleartext(&mut self, proof: &AuthCredentials<'_>) -> Result<AuthStep, StartupError> {
        refuse_unbound(proof, "the server asks for the password itself")?;
        if !proof.tls && !proof.cleartext_allowed_without_tls {
            return Err(StartupError::CleartextWithoutTls);
        }
        self.send_password(password(proof, "a password in clear")?)
    }

    fn md5(
        &mut self,
        proof: &AuthCredentials<'_>,
        salt: [u8; 4],
    ) -> Result<AuthStep, StartupError> {
        refuse_unbound(proof, "the server asks for an md5 hash")?;
        let password = password(proof, "an md5 hash of the password")?;
        let hash = md5_hash(proof.user.as_bytes(), password.as_bytes(), salt);
        self.send_password(&hash)
    }

    fn send_password(&mut self, text: &str) -> Result<AuthStep, StartupError> {
        self.state = AuthState::PasswordSent;
        Ok(AuthStep::Send(Frame::new(b'p').text(text).end()))
    }

    fn sasl(
        &mut self,
        proof: &AuthCredentials<'_>,
        reader: Reader<'_>,
    ) -> Result<AuthStep, StartupError> {
        let offer = SaslOffer::read(reader)?;
        let (mechanism, binding) = choose(proof, &offer)?;
        let password = password(proof, "SCRAM proof of the password")?;
        let scram = Box::new(ScramSha256::new(password.as_bytes(), binding));
        let first = scram.message();
        let length = u32::try_from(first.len()).unwrap_or(u32::MAX);
        let message = Frame::new(b'p').text(mechanism).u32(length).bytes(first).end();
        self.bound = mechanism == SCRAM_SHA_256_PLUS;
        self.state = AuthState::ScramBegun(scram);
        Ok(AuthStep::Send(message))
    }
}

/// The mechanisms of a SASL request.
#[derive(Default)]
struct SaslOffer {
    scram: bool,
    scram_plus: bool,
    names: Vec<String>,
}

impl SaslOffer {
    fn read(mut reader: Reader<'_>) -> Result<SaslOffer, StartupError> {
        let mut offer = SaslOffer::default();
        loop {
            match reader.text("name of a SASL mechanism")? {
                "" => return Ok(offer),
                SCRAM_SHA_256 => offer.scram = true,
                SCRAM_SHA_256_PLUS => offer.scram_plus = true,
                other => offer.names.push(other.chars().take(40).collect()),
            }
        }
    }
}

/// Chooses the mechanism and the channel binding flag: used, unsupported, or supported but not
/// offered. The last lets the server detect that an attacker removed its offer.
fn choose(
    proof: &AuthCredentials<'_>,
    offer: &SaslOffer,
) -> Result<(&'static str, ScramBinding), StartupError> {
    if offer.scram_plus && !proof.tls {
        return Err(StartupError::BindingWithoutTls);
    }
    let end_point = proof.end_point.filter(|_| proof.tls);
    match (proof.binding, end_point) {
        (ChannelBinding::Prefer | ChannelBinding::Require, Some(hash)) if offer.scram_plus => {
            Ok((SCRAM_SHA_256_PLUS, ScramBinding::tls_server_end_point(hash.to_vec())))
        }
        (ChannelBinding::Require, Some(_)) => {
            Err(StartupError::Unbound("the server does not offer it"))
        }
        (ChannelBinding::Require, None) if proof.tls => {
            Err(StartupError::Unbound("the server's certificate has no hash to bind to"))
        }
        (ChannelBinding::Require, None) => Err(StartupError::Unbound("the connection has no TLS")),
        _ if !offer.scram => {
            let names = offer.names.clone();
            Err(StartupError::NoMechanism { plus: offer.scram_plus, names })
        }
        (ChannelBinding::Prefer, Some(_)) => Ok((SCRAM_SHA_256, ScramBinding::unrequested())),
        _ => Ok((SCRAM_SHA_256, ScramBinding::unsupported())),
    }
}

fn refuse_unbound(proof: &AuthCredentials<'_>, why: &'static str) -> Result<(), StartupError> {
    if proof.binding == ChannelBinding::Require {
        return Err(StartupError::Unbound(why));
    }
    Ok(())
}

fn password<'c>(proof: &AuthCredentials<'c>, asked: &'static str) -> Result<&'c str, StartupError> {
    proof
        .password
        .filter(|password| !password.is_empty())
        .ok_or(StartupError::PasswordMissing { asked })
}

fn method_name(code: u32) -> &'static str {
    match code {
        2 => "Kerberos 5",
        6 => "SCM credentials",
        7 | 8 => "GSSAPI",
        9 => "SSPI",
        _ => "a method unknown to this program",
    }
}
