//! The system load average.

/// Returns the one-minute load average divided by the number of processors, so 1 means that all
/// processors are busy. Returns 0 if the system does not report its load.
#[must_use]
pub fn system_load() -> f64 {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    let load_averages = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load: f64 = load_averages
        .split(' ')
        .next()
        .and_then(|load| load.parse().ok())
        .unwrap_or(0.0);
    #[allow(clippy::cast_precision_loss, reason = "processors are few")]
    let per_processor = load / processors as f64;
    per_processor
}
