//! The system load average.

/// One-minute load average per processor: 1 when all are busy. 0 if the system does not report it.
#[must_use]
pub fn system_load() -> f64 {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let said = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: f64 = said
        .split(' ')
        .next()
        .and_then(|load| load.parse().ok())
        .unwrap_or(0.0);
    #[allow(clippy::cast_precision_loss, reason = "processors are few")]
    let per_processor = load / processors as f64;
    per_processor
}
