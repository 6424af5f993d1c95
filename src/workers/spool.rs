//! The thread that reads and writes the spool of an MQTT source. It is not the connection's thread,
//! so that pings and acknowledgements do not wait for the disk.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::Port;
use crate::config::{Config, SourcePlan};
use crate::ingest::mqtt::io::{SpoolEvent, SpoolRead, SpoolRequest};
use crate::ingest::worker_io::WorkerEvent;
use crate::state_dir::spool::{SpoolFiles, list_spool_files};
use crate::statefile::spool::seal;

/// The wait before an event is offered again to a full mailbox.
const RESEND_AFTER: Duration = Duration::from_millis(1);

/// Starts the thread. It ends after the sender is dropped. The source has at most one request of
/// each kind outstanding, which bounds the queue.
pub(super) fn start(
    dir: &Path,
    source: &str,
    port: Port,
) -> io::Result<UnboundedSender<SpoolRequest>> {
    let (sender, mut requests) = unbounded_channel();
    let mut worker = SpoolWorker { dir: dir.to_owned(), source: source.to_owned(), files: None };
    std::thread::Builder::new().name("tidegate-spool".to_owned()).spawn(move || {
        while let Some(request) = requests.blocking_recv() {
            let mut event = WorkerEvent::Spool(worker.perform(request));
            while let Err(returned) = port.send(event) {
                if requests.is_closed() {
                    break;
                }
                event = returned;
                std::thread::sleep(RESEND_AFTER);
            }
        }
    })?;
    Ok(sender)
}

struct SpoolWorker {
    dir: PathBuf,
    source: String,
    files: Option<SpoolFiles>,
}

impl SpoolWorker {
    fn perform(&mut self, request: SpoolRequest) -> SpoolEvent {
        match request {
            SpoolRequest::Open => SpoolEvent::Opened(self.with_files(|files| Ok(files.end()))),
            SpoolRequest::Append(position, pieces) => {
                let mut entries: Vec<u8> = pieces.concat();
                seal(&mut entries);
                SpoolEvent::Appended(self.with_files(|files| files.append(position, &entries)))
            }
            SpoolRequest::Read(start) => {
                let read = self.with_files(|files| files.read(start)).map(|piece| SpoolRead {
                    start,
                    end: piece.end,
                    entries: piece.entries.into(),
                    damaged_file: piece.damaged_file.map(|file| file.display().to_string()),
                });
                SpoolEvent::Read(read.map(Box::new))
            }
            SpoolRequest::Release(position) => {
                SpoolEvent::Released(self.with_files(|files| files.release(position)))
            }
        }
    }

    fn with_files<T>(
        &mut self,
        work: impl FnOnce(&mut SpoolFiles) -> io::Result<T>,
    ) -> Result<T, String> {
        let files = self.files.take().map_or_else(|| SpoolFiles::open(&self.dir, &self.source), Ok);
        files.and_then(|files| work(self.files.insert(files))).map_err(|error| error.to_string())
    }
}

/// Logs each spool that no source of `config` will deliver. Blocks.
pub(crate) fn warn_of_abandoned_spools(config: &Config) {
    let dir = &config.daemon.state_dir;
    // The reading of the state files reports a directory that cannot be listed.
    let listed = list_spool_files(dir).unwrap_or_default();
    let mut sources: BTreeSet<String> = listed.into_iter().map(|(source, _)| source).collect();
    for plan in config.routed.iter().filter(|plan| matches!(plan.source, SourcePlan::Mqtt(_))) {
        sources.remove(&*plan.delivery.key);
    }
    for source in sources {
        tracing::warn!(
            "the files {source}.*.spool in {} hold MQTT messages that have not reached Iggy; to \
             deliver them, configure the MQTT source {source} again",
            dir.display()
        );
    }
}
