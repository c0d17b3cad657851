//! Logs to standard error. Secrets cannot leak into the log, because their `Debug` and `Display`
//! implementations hide them and request URLs are never logged.

use std::io::{self, IsTerminal, Write};

use muster_actors::runtime::span::Span;
use muster_platform::error::ConfigError;
use muster_protocol::base::text::hex;
use tracing_subscriber::filter::EnvFilter;
use tracing_subscriber::fmt::layer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::config::{LogConfig, LogFormat, log_filter};

/// Turns off the log lines of dependencies that are of no use to an operator, or cost too much to
/// write.
const DEPENDENCY_FILTER: &str = "ractor=warn,ractor_cluster=error,rmcp=warn,hyper=warn,rustls=warn";

/// Writes log lines, and appends the id of the current request, socket or task to each.
enum LogLineWriter {
    Json,
    Text,
}

impl Write for LogLineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let (name, field, id) = match Span::current() {
            Span::None => return io::stderr().write_all(line).map(|()| line.len()),
            Span::Request(id, _) => ("request", "request_id", hex(&id)),
            Span::Socket(id) => ("socket", "request_id", hex(&id)),
            Span::Task(id) => ("task", "task_id", id.to_string()),
        };

        let (start, end) = match (self, line.trim_ascii_end()) {
            (Self::Json, [start @ .., b'}']) => (
                start,
                format!(r#","span":{{"name":"{name}","{field}":"{id}"}}}}"#),
            ),
            (_, start) => (start, format!(" {field}={id}")),
        };
        io::stderr()
            .write_all(&[start, end.as_bytes(), b"\n"].concat())
            .map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts logging. The audit log is written whatever the configured level is.
///
/// # Errors
/// Fails if the filter is malformed, or if logging has already started.
pub fn start(config: &LogConfig) -> Result<(), ConfigError> {
    start_with_audit_level(config, "info")
}

/// Like [`start`], for the demonstration, whose node holds nobody's data and ends with the command.
pub fn start_without_audit_log(config: &LogConfig) -> Result<(), ConfigError> {
    start_with_audit_level(config, "off")
}

fn start_with_audit_level(config: &LogConfig, audit_level: &str) -> Result<(), ConfigError> {
    let invalid = |error: String| ConfigError(format!("log.level: {error}"));
    let directives = log_filter::parse_filter(&config.level).map_err(invalid)?;

    // Of two directives for one module, the last applies.
    let directives = format!("{DEPENDENCY_FILTER},{directives},muster_node::audit={audit_level}");
    let filter = EnvFilter::try_new(directives).map_err(|error| invalid(error.to_string()))?;
    let registry = tracing_subscriber::registry().with(filter);
    let started = match (config.format, std::io::stderr().is_terminal()) {
        (LogFormat::Json, _) | (LogFormat::Auto, false) => registry
            .with(
                layer()
                    .json()
                    .flatten_event(true)
                    .with_writer(|| LogLineWriter::Json),
            )
            .try_init(),
        (_, true) => registry
            .with(
                layer()
                    .with_target(false)
                    .with_writer(|| LogLineWriter::Text),
            )
            .try_init(),
        (LogFormat::Text, false) => registry
            .with(layer().with_ansi(false).with_writer(|| LogLineWriter::Text))
            .try_init(),
    };

    started.map_err(|error| ConfigError(format!("log: {error}")))?;

    std::panic::set_hook(Box::new(|panic| {
        let place = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();

        // Only literal messages are logged, because a formatted message could contain users' data.
        let message = panic
            .payload()
            .downcast_ref::<&'static str>()
            .copied()
            .unwrap_or("");
        tracing::error!(place, message, "panic");
    }));
    Ok(())
}
