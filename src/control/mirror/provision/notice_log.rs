//! Writes the provisioner's notices to the log.

use super::Notice;

pub(super) fn log_notice(source: &str, notice: Notice) {
    // Users select log lines by their target, so it does not follow the module's name.
    const LOG_TARGET: &str = "tidegate::control::provisioning";
    match notice {
        Notice::Done(text) => tracing::info!(target: LOG_TARGET, source, "{text}"),
        Notice::Unusual(text) => tracing::warn!(target: LOG_TARGET, source, "{text}"),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct CapturedLog(Arc<Mutex<Vec<u8>>>);

    impl Write for CapturedLog {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_creation_is_logged_as_information_and_a_difference_as_a_warning() {
        let writer = CapturedLog::default();
        let into = writer.clone();
        let subscriber = tracing_subscriber::fmt().with_ansi(false).without_time();
        let subscriber = subscriber.with_writer(move || into.clone()).finish();
        tracing::subscriber::with_default(subscriber, || {
            log_notice("orders", Notice::Done("created".into()));
            log_notice("orders", Notice::Unusual("left out".into()));
        });
        let text = String::from_utf8(writer.0.lock().unwrap().clone()).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
        assert!(lines[0].starts_with("INFO") && lines[0].contains("created"), "{text}");
        assert!(lines[1].starts_with("WARN") && lines[1].contains("left out"), "{text}");
        assert!(text.contains("source=\"orders\""), "{text}");
    }
}
