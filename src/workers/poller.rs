//! The worker thread of an Elasticsearch or InfluxDB source, which performs its blocking HTTP
//! requests. The source in `ingest::poller` makes all decisions.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use ureq::Agent;

use super::Port;
use crate::config::{AuthorizationHeader, PollerPlan};
use crate::http_client;
use crate::ingest::poller::io::{Answer, Query};
use crate::ingest::worker_io::{WorkerEvent, WorkerRequest};
use crate::net::tls;
use crate::shard::message::WorkerHandle;

/// The wait before an answer is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);
/// The bytes that are read of a refusal.
const MAX_REFUSAL_BYTES: u64 = 4 << 10;

/// Starts the thread. It ends after the handle is dropped, and nothing waits for its last request.
pub(super) fn start(plan: Arc<PollerPlan>, port: Port) -> io::Result<WorkerHandle> {
    let (sender, queries) = crossbeam_channel::unbounded();
    let thread = std::thread::Builder::new().name("tidegate-poller".to_owned());
    thread.spawn(move || serve(PollerClient::new(plan), &queries, &port))?;
    Ok(Box::new(move |request| {
        if let WorkerRequest::Poller(query) = request {
            sender.send(query).expect("the thread runs while the handle exists");
        }
    }))
}

fn serve(mut client: PollerClient, queries: &Receiver<Query>, port: &Port) {
    for query in queries {
        let mut event = WorkerEvent::Poller(client.fetch(&query));
        while let Err(returned) = port.send(event) {
            // The source sends no query before it has this answer.
            if let Err(RecvTimeoutError::Disconnected) = queries.recv_timeout(RESEND_AFTER) {
                return;
            }
            event = returned;
        }
    }
}

/// The connection to one server.
pub(crate) struct PollerClient {
    plan: Arc<PollerPlan>,
    /// Dropped after a failure, so that the next request reads `ca_file` again.
    agent: Option<Agent>,
    /// The login of the last request.
    authorization: Option<AuthorizationHeader>,
}

impl PollerClient {
    pub fn new(plan: Arc<PollerPlan>) -> PollerClient {
        PollerClient { plan, agent: None, authorization: None }
    }

    pub fn fetch(&mut self, query: &Query) -> Answer {
        self.authorization = self.plan.login.as_ref().map(|login| login.read_header());
        let agent = match self.agent.take().map_or_else(|| self.connect(), Ok) {
            Ok(agent) => agent,
            Err(why) => return Answer::Failed(why),
        };
        match self.post(&agent, query) {
            Ok(answer) => {
                self.agent = Some(agent);
                answer
            }
            Err(ureq::Error::Timeout(_)) => {
                Answer::Failed(format!("no complete reply within {:?}", self.plan.timeout))
            }
            Err(error) => Answer::Failed(self.masked(http_client::describe_error(&error))),
        }
    }

    fn connect(&self) -> Result<Agent, String> {
        let PollerPlan { url, timeout, guard, .. } = &*self.plan;
        let Some(path) = &self.plan.ca_file else {
            let config = http_client::config(*timeout, url.starts_with("https:"));
            return Ok(http_client::guarded_agent(config, guard));
        };
        let pem = tls::read_named(path, "ca_file").map_err(|error| error.why)?;
        let roots = tls::certificates_in(&pem, "ca_file").map_err(|error| error.why)?;
        Ok(http_client::guarded_agent(http_client::config_with_roots(*timeout, &roots), guard))
    }

    fn post(&self, agent: &Agent, query: &Query) -> Result<Answer, ureq::Error> {
        let mut request = agent
            .post(format!("{}{}", self.plan.url, query.path))
            .header("Content-Type", "application/json")
            .header("Accept", query.accept);
        if let Some(login) = &self.authorization {
            let value = format!("{} {}", login.scheme, login.credentials.expose());
            request = request.header("Authorization", value);
        }
        let reply = request.send(query.body.as_bytes())?;
        let status = reply.status().as_u16();
        let limit = self.plan.max_reply_bytes;
        let reader = reply.into_body().into_reader();
        let mut body = Vec::new();
        if status != 200 {
            // The status says enough if the body breaks off.
            let _ = reader.take(MAX_REFUSAL_BYTES).read_to_end(&mut body);
            return Ok(Answer::Refused(status, self.masked(String::from_utf8_lossy(&body).into())));
        }
        reader.take(limit + 1).read_to_end(&mut body)?;
        Ok(if body.len() as u64 > limit { Answer::TooLarge } else { Answer::Body(body) })
    }

    /// A server may quote the credentials that it refuses.
    fn masked(&self, text: String) -> String {
        let secrets = self.authorization.iter().flat_map(|it| [&it.credentials, &it.secret]);
        secrets.fold(text, |text, secret| text.replace(secret.expose(), "***"))
    }
}
