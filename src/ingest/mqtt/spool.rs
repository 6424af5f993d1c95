//! Sends the reads and writes of an MQTT source's spool to the worker thread that performs them,
//! and reports disk errors and a full spool in the source's status.

use super::backlog::{Backlog, SpoolObstacle};
use super::io::{MqttRequest, SpoolEvent, SpoolRequest};
use super::overflow::{BacklogCause, BacklogPeriod};
use super::{Mqtt, Phase, ask};
use crate::ingest::io::{Action, SourceCtx};
use crate::ingest::source::SourceError;
use crate::ingest::worker_io::WorkerRequest;
use crate::status::reason;

#[derive(Default)]
pub(super) struct SpoolHealth {
    is_open: bool,
    /// The spool is not read again before the next start of the source.
    has_read_failed: bool,
    /// The obstacle at the end of the last turn.
    obstacle: Option<SpoolObstacle>,
}

impl SpoolHealth {
    /// Whether messages have had to wait at the broker in the last turn.
    pub fn is_obstructed(&self) -> bool {
        self.obstacle.is_some()
    }
}

impl Mqtt {
    /// The first connection waits for the spool, because new messages must follow those in it.
    pub(super) fn open_spool_and_dial(&mut self, cx: &mut SourceCtx<'_>) {
        self.spool.has_read_failed = false;
        match self.spool.is_open {
            true => self.dial(cx),
            false => ask_spool(cx, Some(SpoolRequest::Open)),
        }
    }

    pub(super) fn handle_spool(
        &mut self,
        cx: &mut SourceCtx<'_>,
        event: SpoolEvent,
    ) -> Result<(), SourceError> {
        match event {
            SpoolEvent::Opened(_) if self.spool.is_open => {}
            SpoolEvent::Opened(Ok(bytes)) => {
                self.spool.is_open = true;
                self.backlog = Backlog::new(self.plan.max_spool_bytes, bytes);
                if bytes > 0 {
                    cx.info(format!("the spool has {bytes} bytes, which are delivered first"));
                }
                if self.phase == Phase::Dialing {
                    self.dial(cx);
                }
            }
            SpoolEvent::Opened(Err(error)) => return self.retry_after_spool_error(error),
            SpoolEvent::Appended(result) => {
                self.backlog.handle_appended(cx.now.mono, result.is_ok());
                if let Err(error) = result {
                    let text = format!("the spool cannot be written: {error}");
                    if self.spool.obstacle != Some(SpoolObstacle::WriteFailed) {
                        cx.warn(text.clone());
                    }
                    cx.request(Action::CountError(text));
                }
            }
            SpoolEvent::Read(Ok(read)) => {
                self.backlog.handle_read(Some(&*read));
                if let Some(file) = &read.damaged_file {
                    let bytes = read.end - read.start;
                    let text = format!("{bytes} bytes of {file} are damaged, and are skipped");
                    cx.batch.producer().outcomes.suspect_loss("spool_damaged", &text);
                    cx.warn(text);
                }
            }
            SpoolEvent::Read(Err(error)) => {
                self.backlog.handle_read(None);
                self.spool.has_read_failed = true;
                return self.retry_after_spool_error(error);
            }
            SpoolEvent::Released(result) => {
                self.backlog.handle_released();
                if let Err(error) = result {
                    let text = format!("a restart may repeat messages from the spool: {error}");
                    cx.request(Action::CountError(text));
                }
            }
        }
        Ok(())
    }

    /// A source that is stopped tries again at its next start anyway.
    fn retry_after_spool_error(&self, error: String) -> Result<(), SourceError> {
        match self.phase == Phase::Closed || self.is_draining {
            true => Ok(()),
            false => Err(SourceError::Retry(reason::SPOOL_UNREADABLE, error)),
        }
    }

    pub(super) fn read_spool(&mut self, cx: &mut SourceCtx<'_>) {
        if !self.spool.has_read_failed {
            ask_spool(cx, self.backlog.poll_read());
        }
    }

    /// Requests the writes that are due at the end of a turn, and the messages for the next ones.
    pub(super) fn drive_spool(&mut self, cx: &mut SourceCtx<'_>) {
        let now = cx.now.mono;
        ask_spool(cx, self.backlog.poll_release());
        if let Some(at) = self.backlog.handle_timeout(now) {
            cx.request(Action::Wake(at));
        }
        // Without a connection nothing can be acknowledged, so the broker sends it again anyway.
        if !self.is_open() || self.is_draining {
            return;
        }
        ask_spool(cx, self.backlog.poll_append(now));
        // This read needs no credit, which a feed does not get while Iggy is away.
        if !self.is_reading && self.backlog.wants_input_for_spool(now) {
            self.is_reading = true;
            ask(cx, MqttRequest::ReadForSpool);
        }
        self.report_spool_obstacle(cx);
    }

    /// Records a suspected loss as soon as neither Iggy nor the spool takes messages.
    fn report_spool_obstacle(&mut self, cx: &mut SourceCtx<'_>) {
        let obstacle = self.backlog.obstacle(cx.now.mono);
        if std::mem::replace(&mut self.spool.obstacle, obstacle) == obstacle {
            return;
        }
        let cause = match obstacle {
            Some(SpoolObstacle::Full) => BacklogCause::FullSpool,
            Some(SpoolObstacle::WriteFailed) => BacklogCause::FailedSpool,
            Some(SpoolObstacle::Disabled) => BacklogCause::NoSpool,
            // Such a message stops the source with an error of its own.
            Some(SpoolObstacle::UnspoolableMessage) | None => return,
        };
        let from = self.backlog.waiting_since().unwrap_or(cx.now.wall);
        self.overflow.suspect(BacklogPeriod { cause, from, to: cx.now.wall });
        self.report_overflow_risk(cx);
    }
}

fn ask_spool(cx: &mut SourceCtx<'_>, request: Option<SpoolRequest>) {
    if let Some(request) = request {
        cx.request(Action::Worker(WorkerRequest::Spool(request)));
    }
}
