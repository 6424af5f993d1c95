//! The client of the admin interface. Every failure becomes an error that names its fix.
//!
//! A read carries the token only after the server has asked for it, and a command follows a read.
//! So a mistaken address gets no command, and rarely the token.

use std::cell::Cell;
use std::io::ErrorKind;
use std::time::Duration;

use http::Request;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::model::{Destination, History, Report, Text};
use super::target::{AdminAddress, DaemonTarget, TOKEN_VARIABLE, TargetArgs};
use super::transport::{self, Failure, Reply};
use super::{Error, tls};
use crate::admin::WANTS_VALUES_HEADER;
use crate::cli::Exit;
use crate::http_client::USER_AGENT;
use crate::net::tls::Trust;
use crate::status::reload::ReloadReport;

/// From the connect to the last byte. The daemon answers a command within 10 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A renewed lag must be clearly younger than the wait, although the clocks round to milliseconds.
const RENEWAL_MARGIN: Duration = Duration::from_millis(100);

pub(super) struct DaemonClient {
    /// `None` if the address is not one of HTTPS.
    trust: Option<Trust>,
    target: DaemonTarget,
    reads_need_token: Cell<bool>,
}

/// The body of every reply of the daemon but 200.
#[derive(Deserialize)]
struct Refusal {
    error: Text,
}

#[derive(Deserialize)]
struct Done {
    done: Text,
}

impl DaemonClient {
    pub fn new(args: &TargetArgs) -> Result<DaemonClient, Error> {
        DaemonClient::to(args.resolve()?)
    }

    /// A client of another member of the daemon's group.
    pub fn member(&self, address: &str) -> Result<DaemonClient, Error> {
        DaemonClient::to(self.target.member(address)?)
    }

    fn to(target: DaemonTarget) -> Result<DaemonClient, Error> {
        let trust = target.address.is_tls().then(|| tls::trust(&target.trusted));
        let trust = trust.transpose().map_err(Error::usage)?;
        Ok(DaemonClient { trust, target, reads_need_token: Cell::new(false) })
    }

    pub fn address(&self) -> &AdminAddress {
        &self.target.address
    }

    /// `/status`, and its body as it came. The request ends within `timeout`.
    pub fn status(&self, timeout: Option<Duration>) -> Result<(Report, Vec<u8>), Error> {
        self.read_status("/status", timeout)
    }

    /// The same, and the daemon's mirrors ask upstream again for the ends that they have not seen
    /// within the last `elapsed`. A later status shows them. An older daemon ignores the request.
    pub fn renewing_status(
        &self,
        elapsed: Duration,
        timeout: Option<Duration>,
    ) -> Result<(Report, Vec<u8>), Error> {
        let max_age = elapsed.saturating_sub(RENEWAL_MARGIN).as_millis();
        self.read_status(&format!("/status?max_lag_age={max_age}ms"), timeout)
    }

    fn read_status(
        &self,
        path: &str,
        timeout: Option<Duration>,
    ) -> Result<(Report, Vec<u8>), Error> {
        let body = self.read(path, timeout.unwrap_or(REQUEST_TIMEOUT).min(REQUEST_TIMEOUT))?;
        Ok((self.parse(&body)?, body))
    }

    pub fn destinations(&self, source: &str) -> Result<Vec<Destination>, Error> {
        let path = format!("/connectors/{}/destinations", segment(source));
        self.parse(&self.read(&path, REQUEST_TIMEOUT)?)
    }

    pub fn history(&self, source: &str) -> Result<History, Error> {
        self.parse(&self.read(&format!("/history/{}", segment(source)), REQUEST_TIMEOUT)?)
    }

    /// Sends a command, and returns what the daemon has done.
    pub fn command(&self, source: &str, command: &str, body: &str) -> Result<Text, Error> {
        let path = format!("/sources/{}/{command}", segment(source));
        let reply = self.exchange(&path, Some(body), REQUEST_TIMEOUT).map_err(|error| {
            Error::Unreachable(format!("{error}; `tidegate status` shows if the command arrived"))
        })?;
        self.parse::<Done>(&self.accept(reply)?).map(|it| it.done)
    }

    /// Fails if the daemon would refuse this client's commands. The daemon checks the token before
    /// the path, so a command that does not exist tests the token and changes nothing.
    pub fn check_token(&self, source: &str) -> Result<(), Error> {
        let path = format!("/sources/{}/no-command", segment(source));
        match self.exchange(&path, Some(""), REQUEST_TIMEOUT)? {
            (404, _) => Ok(()),
            reply => self.accept(reply).map(drop),
        }
    }

    /// Requests a reload and waits for its end. Returns its report, and the body as it came.
    pub fn reload(&self) -> Result<(ReloadReport, Vec<u8>), Error> {
        let mut reply = self.exchange("/reload", Some(""), REQUEST_TIMEOUT)?;
        self.reads_need_token.set(true);
        while reply.0 == 202 {
            let path = format!("/reload/{}", self.parse::<ReloadReport>(&reply.1)?.number);
            reply = self.exchange(&path, None, REQUEST_TIMEOUT)?;
        }
        let body = if reply.0 == 422 { reply.1 } else { self.accept(reply)? };
        Ok((self.parse(&body)?, body))
    }

    fn read(&self, path: &str, timeout: Duration) -> Result<Vec<u8>, Error> {
        let mut reply = self.exchange(path, None, timeout)?;
        if reply.0 == 401 && !self.reads_need_token.replace(true) {
            reply = self.exchange(path, None, timeout)?;
        }
        self.accept(reply)
    }

    /// Sends a GET, or a POST of `body`.
    fn exchange(&self, path: &str, body: Option<&str>, timeout: Duration) -> Result<Reply, Error> {
        let base = match self.address() {
            AdminAddress::Url(url) => url.as_str(),
            AdminAddress::Unix(_) => "http://localhost",
        };
        let mut request = Request::builder()
            .uri(format!("{base}{path}"))
            .header("accept", "application/json")
            .header("user-agent", USER_AGENT);
        if let Ok((token, _)) = &self.target.token {
            request = match body.is_some() || self.reads_need_token.get() {
                true => request.header("authorization", format!("Bearer {}", token.expose())),
                // The daemon then asks for the token if it would otherwise withhold something.
                false => request.header(WANTS_VALUES_HEADER, "1"),
            };
        }
        if let Some(body) = body {
            request = request.method("POST").header("content-length", body.len());
        }
        let request = request.body(body.unwrap_or_default().to_owned());
        let request = request.map_err(|error| self.explain(error.into()))?;
        transport::send(self.address(), self.trust.as_ref(), request, timeout)
            .map_err(|failure| self.explain(failure))
    }

    fn explain(&self, failure: Failure) -> Error {
        let address = self.address();
        match &failure {
            Failure::BadRequest(_) => Error::usage(failure.to_string()),
            Failure::NotHttp | Failure::TooLarge => self.foreign(&failure.to_string()),
            Failure::Tls(why) => Error::Other(Exit::Peer, format!("{address}: {why}")),
            Failure::Io(error) if error.kind() == ErrorKind::PermissionDenied => {
                let fix = "run this command as the daemon's user";
                Error::Other(Exit::Peer, format!("{address}: {error}; {fix}"))
            }
            Failure::Io(_) | Failure::Timeout(_) => Error::Unreachable(format!(
                "no daemon answers at {address}: {failure}; start it, or compare the address with \
                 listen in its [admin]"
            )),
        }
    }

    /// The body of a successful reply.
    fn accept(&self, (code, body): Reply) -> Result<Vec<u8>, Error> {
        if code == 200 {
            return Ok(body);
        }
        let address = self.address();
        let refusal = serde_json::from_slice::<Refusal>(&body);
        Err(match (code, refusal.map(|it| it.error)) {
            (401, Ok(_)) => match &self.target.token {
                Ok((_, origin)) => Error::Other(
                    Exit::Peer,
                    format!(
                        "{address} refuses the token from {origin}; pass the token with which \
                         the daemon was started to --token-file"
                    ),
                ),
                Err(why) => Error::usage(format!(
                    "{address} needs the admin token, and {why}; pass --token-file FILE or set \
                     {TOKEN_VARIABLE}"
                )),
            },
            (400 | 403 | 413 | 422, Ok(why)) => Error::usage(why.to_string()),
            (409 | 500, Ok(why)) => Error::Other(Exit::Findings, why.to_string()),
            (504, Ok(_)) => Error::UnderWay,
            (503, Ok(why)) => Error::Unreachable(format!("{address} is unavailable: {why}")),
            // A reverse proxy answers like this while the daemon is down.
            (502..=504, Err(_)) => {
                Error::Unreachable(format!("no daemon answers at {address}: HTTP status {code}"))
            }
            _ => self.foreign(&format!("it answers with HTTP status {code}")),
        })
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8]) -> Result<T, Error> {
        serde_json::from_slice(body).map_err(|error| {
            let cause: String = error.to_string().chars().take(200).collect();
            self.foreign(&format!("its reply is not understood ({})", Text::from(cause)))
        })
    }

    fn foreign(&self, seen: &str) -> Error {
        let address = self.address();
        let text = format!(
            "{address} is not the admin interface of a Tidegate daemon: {seen}; use the address \
             that is listen in the daemon's [admin]"
        );
        Error::Other(Exit::Peer, text)
    }
}

/// One segment of a URL's path.
fn segment(text: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    utf8_percent_encode(text, ENCODED).to_string()
}
