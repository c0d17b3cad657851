//! A worker whose logger redacts a secret, inside the deprecated `TaskLogger`.

use log::{Level, LevelFilter, Log, Metadata, Record};
use muster_agents::worker::log_to_task;
use muster_agents::{Result, Worker};

/// Prints every line, and passes only the errors to the task's log.
struct RedactingLogger;

impl Log for RedactingLogger {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.level() <= Level::Warn
    }

    fn log(&self, record: &Record<'_>) {
        let line = record.args().to_string().replace("hunter2", "[redacted]");
        println!("{line}");
        if record.level() == Level::Error {
            log_to_task(record.level(), &line);
        }
    }

    fn flush(&self) {}
}

#[expect(deprecated, reason = "released programs use this type")]
pub async fn main() -> Result {
    log::set_logger(&muster_agents::worker::TaskLogger(RedactingLogger)).unwrap();
    log::set_max_level(LevelFilter::Warn);

    Worker::from_env()?
        .task("script", 1, async |_| {
            log::warn!("trying the password");
            log::error!("rejected hunter2");
            Ok(())
        })
        .run()
        .await
}
