//! Logs in to the servers of a shared source, which shows whether this member could run it.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::SharedPlan;
use crate::config::{ClusterPlan, PostgresPlan};
use crate::control::Control;
use crate::control::sources::StartFailure;
use crate::iggy_client::event::CallError;
use crate::iggy_client::link::SharedLink;
use crate::iggy_wire::Request;
use crate::ingest::postgres::errors::disconnected;
use crate::net::pg::link::PgLink;
use crate::status::reason::{self, Reason};
use crate::time::Millis;

/// While no unit waits for the result, the pause after a failure doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct LoginProbe {
    /// Each with the reason for when it does not answer.
    clusters: Vec<(Arc<ClusterPlan>, Reason)>,
    database: Option<Arc<PostgresPlan>>,
    /// When the probe in flight began.
    began_at: Cell<Option<Millis>>,
    /// When the latest one ended, and its result.
    result: RefCell<Option<(Millis, Result<(), StartFailure>)>>,
    failures: Cell<u32>,
}

impl LoginProbe {
    pub fn new(plan: &SharedPlan) -> Rc<LoginProbe> {
        let (from, to, database) = match plan {
            SharedPlan::Mirror(plan, ..) => (Some(&plan.from), &plan.to, None),
            SharedPlan::Routed { plan, .. } => {
                (plan.mirror().map(|it| &it.from), &plan.delivery.to, plan.postgres().cloned())
            }
        };
        let from = from.map(|it| (it.clone(), reason::UPSTREAM_UNREACHABLE));
        let clusters = from.into_iter().chain([(to.clone(), reason::DESTINATION_UNREACHABLE)]);
        let (began_at, result, failures) = Default::default();
        Rc::new(LoginProbe { clusters: clusters.collect(), database, began_at, result, failures })
    }

    /// A probe that takes longer than `patience` counts as failed until it ends.
    pub fn has_succeeded(&self, now: Millis, patience: Duration) -> Option<bool> {
        let is_slow = self.began_at.get().is_some_and(|at| now.since(at) > patience);
        if is_slow { Some(false) } else { self.result.borrow().as_ref().map(|it| it.1.is_ok()) }
    }

    pub fn failure(&self) -> Option<StartFailure> {
        self.result.borrow().as_ref()?.1.clone().err()
    }

    /// Whether a probe should begin. One that has succeeded is repeated only if `is_needed`, and
    /// none without a `pause`.
    pub fn is_due(
        &self,
        now: Millis,
        pause: Option<Duration>,
        is_needed: impl FnOnce() -> bool,
    ) -> bool {
        self.began_at.get().is_none()
            && self.result.borrow().as_ref().is_none_or(|(at, result)| {
                let Some(pause) = pause else { return false };
                let backoff = LONGEST_PAUSE.min(pause * 2u32.pow(self.failures.get().min(6)) / 2);
                let age = now.since(*at);
                age >= pause && (result.is_err() && age >= backoff || is_needed())
            })
    }

    pub fn begin(self: &Rc<LoginProbe>, control: &Rc<Control>) {
        self.began_at.set(Some(control.clock.now().mono));
        let probe = self.clone();
        let control = control.clone();
        monoio::spawn(async move {
            let result = probe.log_in(&control).await;
            probe.failures.set(if result.is_ok() {
                0
            } else {
                probe.failures.get().saturating_add(1)
            });
            probe.result.replace(Some((control.clock.now().mono, result)));
            probe.began_at.set(None);
            control.changed();
        });
    }

    async fn log_in(&self, control: &Control) -> Result<(), StartFailure> {
        for (cluster, silent) in &self.clusters {
            let link = SharedLink::new(cluster.clone(), control.resolver.clone(), None);
            let answer = link.call(&Request::Ping).await;
            link.close().await;
            if let Err(CallError::Unreachable(error)) = answer {
                return Err((error.status_reason(*silent), error.to_string()));
            }
        }
        let Some(database) = &self.database else { return Ok(()) };
        match PgLink::open(database.clone(), false, control.resolver.clone()).await {
            Ok(mut link) => link.close().await,
            Err(cause) => {
                let problem = disconnected(&cause).into_problem();
                return Err((problem.reason, problem.detail));
            }
        }
        Ok(())
    }
}
