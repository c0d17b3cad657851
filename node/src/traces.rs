//! Exports the spans of finished tasks over OTLP, configured by the standard `OTEL_*` variables. A
//! task has one span, with a child span for each step and each period (a time in which the task was
//! queued, running or waiting).
//!
//! Spans are passed directly to the SDK's processor, because the SDK's tracer would choose its own
//! span ids.
//!
//! A task's `caller` is the `traceparent` of the request that submitted it. Its `usage` maps each
//! meter to an amount in millionths.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use muster_actors::ports::traces::{EndedTask, TraceExporter};
use muster_platform::error::RunError;
use muster_platform::failure_log::FailureLog;
use muster_platform::tls;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::base::trace_parent::{TraceParent, span_id};
use muster_protocol::tasks::lifecycle::periods::{PeriodKind, TaskPeriod};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::amounts::{MICROS_PER_UNIT, MeterAmounts};
use muster_protocol::tasks::steps::view::StepView;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Config, SamplingDecision, ShouldSample, SpanData,
    SpanEvents, SpanLinks, SpanProcessor,
};
use percent_encoding::percent_decode_str;

use crate::config;
use crate::outbound::otlp::OtlpClient;

const SERVICE_NAME: &str = "service.name";
const TIMEOUT_MS: u64 = 10_000;
/// The default of `OTEL_BSP_MAX_QUEUE_SIZE`.
const QUEUED_MAX: usize = 2_048;
/// Each span of a task needs a number that is unique within the task. Small numbers are used for
/// the periods in which the task was queued, running or waiting. The numbers for the task's steps
/// start at this value, so that the two ranges never overlap.
const FIRST_STEP_SPAN: u64 = 1 << 32;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub struct OtlpExporter {
    processor: BatchSpanProcessor,
    sampler: Box<dyn ShouldSample>,
    /// The number of spans in the processor's queue. It is tracked here, because the processor
    /// drops spans silently when its queue is full.
    queued: Arc<AtomicUsize>,
    queued_max: usize,
}

/// Counts the spans that leave the processor's queue.
#[derive(Debug)]
struct CountingExporter {
    exporter: SpanExporter,
    queued: Arc<AtomicUsize>,
}

impl opentelemetry_sdk::trace::SpanExporter for CountingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.queued.fetch_sub(batch.len(), Ordering::Relaxed);
        opentelemetry_sdk::trace::SpanExporter::export(&self.exporter, batch).await
    }

    fn set_resource(&mut self, resource: &Resource) {
        opentelemetry_sdk::trace::SpanExporter::set_resource(&mut self.exporter, resource);
    }
}

impl OtlpExporter {
    /// Returns `None` unless the environment enables traces. The environment is often shared with
    /// other programs, so an unusable configuration is only logged, and does not stop the node from
    /// starting.
    #[must_use]
    pub fn from_environment() -> Option<Arc<Self>> {
        match Self::open() {
            Ok(exporter) => exporter.map(Arc::new),
            Err(error) => {
                tracing::warn!(%error, "no traces are exported, because the OpenTelemetry exporter could not be set up");
                None
            }
        }
    }

    fn open() -> Result<Option<Self>, RunError> {
        let variables = config::environment()?;
        let get = |name: &str| {
            variables
                .iter()
                .find(|(known, _)| known == name)
                .and_then(|(_, value)| config::clean_value(value))
        };

        let otlp_setting = |name| {
            get(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
                .or_else(|| get(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let is_enabled = get("OTEL_TRACES_EXPORTER")
            .map_or(otlp_setting("ENDPOINT").is_some(), |names| {
                names.to_lowercase().contains("otlp")
            });
        if !is_enabled
            || get("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            return Ok(None);
        }

        if otlp_setting("PROTOCOL")
            .is_some_and(|protocol| !protocol.eq_ignore_ascii_case("http/protobuf"))
        {
            return Err(
                "`OTEL_EXPORTER_OTLP_PROTOCOL` must be http/protobuf. Collectors usually accept this \
                 protocol on port 4318"
                    .into(),
            );
        }

        let mut roots = tls::system_roots();
        if let Some(file) = otlp_setting("CERTIFICATE") {
            roots.add_parsable_certificates(tls::certificates(file.as_ref())?);
        }

        let timeout_ms = otlp_setting("TIMEOUT")
            .and_then(|ms| ms.parse().ok())
            .unwrap_or(TIMEOUT_MS);

        // OpenTelemetry defines a timeout of zero as no limit.
        let timeout = if timeout_ms == 0 {
            Duration::MAX
        } else {
            Duration::from_millis(timeout_ms)
        };
        let client = OtlpClient::new(roots, timeout);
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(client)
            .build()?;

        let queued = Arc::new(AtomicUsize::new(0));
        let queued_max = get("OTEL_BSP_MAX_QUEUE_SIZE")
            .and_then(|size| size.parse::<usize>().ok())
            .filter(|size| *size > 0)
            .unwrap_or(QUEUED_MAX);
        let mut processor = BatchSpanProcessor::builder(CountingExporter {
            exporter,
            queued: queued.clone(),
        })
        .with_batch_config(
            BatchConfigBuilder::default()
                .with_max_queue_size(queued_max)
                .build(),
        )
        .build();

        let attributes = get("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        processor.set_resource(&resource(&attributes, get("OTEL_SERVICE_NAME")));
        Ok(Some(Self {
            processor,
            sampler: Config::default().sampler,
            queued,
            queued_max,
        }))
    }

    fn enqueue(&self, span: SpanData) {
        // Report only failures to `DROPPED`, never successes. The reason is that a `FailureLog`
        // writes a "recovered" line whenever a success follows a failure. In an overflowing queue,
        // successes and failures alternate, so those lines would flood the log.
        static DROPPED: FailureLog = FailureLog::new("trace queue");
        if self.queued.fetch_add(1, Ordering::Relaxed) < self.queued_max {
            self.processor.on_end(span);
        } else {
            self.queued.fetch_sub(1, Ordering::Relaxed);
            DROPPED.record_failure(
                &"a trace span was dropped, because the export queue is full. Raise \
                    `OTEL_BSP_MAX_QUEUE_SIZE`, or trace fewer tasks",
            );
        }
    }

    /// Sends the spans that are still queued, and stops the exporter.
    pub async fn close(self: Arc<Self>) {
        // The HTTP client has already logged any failure.
        let _ = tokio::task::spawn_blocking(move || {
            self.processor.shutdown_with_timeout(SHUTDOWN_TIMEOUT)
        })
        .await;
    }
}

/// Builds the OpenTelemetry resource, which describes this node in every trace. The SDK could read
/// the same environment variables itself, but it does not percent-decode the attributes.
fn resource(attributes: &str, service_name: Option<String>) -> Resource {
    let decoded = |text: &str| {
        percent_decode_str(text.trim())
            .decode_utf8_lossy()
            .into_owned()
    };
    let pairs = attributes
        .split(',')
        .filter_map(|pair| pair.split_once('='));
    let pairs = pairs.map(|(key, value)| (decoded(key), decoded(value)));
    let pairs = pairs.filter(|(key, value)| key != SERVICE_NAME || !value.is_empty());

    // Each call overrides the earlier ones.
    Resource::builder_empty()
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes([KeyValue::new(SERVICE_NAME, "muster")])
        .with_attributes(pairs.map(|(key, value)| KeyValue::new(key, value)))
        .with_attributes(service_name.map(|name| KeyValue::new(SERVICE_NAME, name)))
        .build()
}

fn span_context(TraceParent { trace, span, flags }: TraceParent, is_remote: bool) -> SpanContext {
    SpanContext::new(
        TraceId::from_bytes(trace),
        SpanId::from_bytes(span),
        TraceFlags::new(flags),
        is_remote,
        TraceState::NONE,
    )
}

fn trace_id_for(task: TaskId, caller: Option<TraceParent>) -> [u8; 16] {
    caller.unwrap_or_else(|| TraceParent::rooted_at(task)).trace
}

fn system_time(at: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(at.unix_ms_unsigned())
}

fn span_status(has_failed: bool) -> Status {
    if has_failed {
        Status::error("")
    } else {
        Status::Unset
    }
}

/// Returns the attributes of a task's span. Token counts and the conversation id use the names from
/// OpenTelemetry's conventions for generative AI.
fn task_attributes(task: &EndedTask, usage: &MeterAmounts) -> Vec<KeyValue> {
    let mut attributes = vec![KeyValue::new("muster.task.status", task.status.as_str())];
    attributes.extend(
        task.conversation
            .map(|id| KeyValue::new("gen_ai.conversation.id", id.to_string())),
    );
    attributes.extend(usage.iter().map(|(meter, micros)| match meter {
        "input_tokens" | "output_tokens" => {
            KeyValue::new(format!("gen_ai.usage.{meter}"), micros / MICROS_PER_UNIT)
        }
        _ => KeyValue::new(
            format!("muster.usage.{meter}"),
            micros as f64 / MICROS_PER_UNIT as f64,
        ),
    }));
    attributes
}

impl TraceExporter for OtlpExporter {
    fn is_sampled(&self, task: TaskId, caller: Option<TraceParent>) -> bool {
        let parent = caller
            .map(|caller| Context::new().with_remote_span_context(span_context(caller, true)));
        let trace = TraceId::from_bytes(trace_id_for(task, caller));
        self.sampler
            .should_sample(parent.as_ref(), trace, "task", &SpanKind::Server, &[], &[])
            .decision
            == SamplingDecision::RecordAndSample
    }

    fn export(
        &self,
        task: &EndedTask,
        periods: &[TaskPeriod],
        steps: &[StepView],
        usage: &MeterAmounts,
    ) {
        let trace = trace_id_for(task.id, task.caller);
        let span_context_for = |number| {
            span_context(
                TraceParent {
                    trace,
                    span: span_id(task.id, number),
                    flags: 1,
                },
                false,
            )
        };

        let id = KeyValue::new("muster.task.id", task.id.to_string());
        let task_span = SpanData {
            span_context: span_context_for(0),
            parent_span_id: task
                .caller
                .map_or(SpanId::INVALID, |caller| SpanId::from_bytes(caller.span)),
            parent_span_is_remote: task.caller.is_some(),
            span_kind: SpanKind::Server,
            name: format!("task {}", task.capability).into(),
            start_time: system_time(task.created_at),
            end_time: system_time(task.ended_at),
            attributes: [id.clone()]
                .into_iter()
                .chain(task_attributes(task, usage))
                .collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span_status(task.status == TaskStatus::Failed),
            instrumentation_scope: InstrumentationScope::builder("muster")
                .with_version(env!("CARGO_PKG_VERSION"))
                .build(),
        };

        for (number, period) in (1..).zip(periods) {
            let attributes = [
                Some(id.clone()),
                period
                    .number
                    .map(|attempt| KeyValue::new("muster.attempt", i64::from(attempt))),
                period
                    .agent_id
                    .map(|agent| KeyValue::new("muster.agent.id", agent.to_string())),
                period
                    .reason
                    .clone()
                    .map(|reason| KeyValue::new("muster.reason", reason)),
            ];

            let name = match period.kind {
                PeriodKind::Queued => "queued",
                PeriodKind::Attempt => "attempt",
                PeriodKind::Waiting => "waiting",
            };
            self.enqueue(SpanData {
                span_context: span_context_for(number),
                parent_span_id: task_span.span_context.span_id(),
                parent_span_is_remote: false,
                span_kind: SpanKind::Internal,
                name: name.into(),
                start_time: system_time(period.started_at),
                end_time: system_time(period.ended_at.unwrap_or(task.ended_at)),
                attributes: attributes.into_iter().flatten().collect(),
                status: span_status(period.has_failed()),
                ..task_span.clone()
            });
        }

        let span_of_step = |number: u32| span_context_for(FIRST_STEP_SPAN + u64::from(number));
        // If this task is a retry, it inherits steps from the original task. Those steps have no
        // attempt number, and get no span here.
        for step in steps.iter().filter(|step| step.attempt.is_some()) {
            let attributes = [
                Some(id.clone()),
                Some(KeyValue::new("muster.step.status", step.status.as_str())),
                Some(KeyValue::new("muster.step.tries", i64::from(step.tries))),
                step.attempt
                    .map(|attempt| KeyValue::new("muster.attempt", i64::from(attempt))),
                step.error_reason
                    .clone()
                    .map(|kind| KeyValue::new("error.type", kind)),
            ];

            let is_exported = |number: &u32| {
                steps
                    .binary_search_by_key(number, |outer| outer.number)
                    .is_ok()
            };
            let parent = step
                .parent
                .filter(is_exported)
                .map_or(task_span.span_context.clone(), span_of_step);

            self.enqueue(SpanData {
                span_context: span_of_step(step.number),
                parent_span_id: parent.span_id(),
                parent_span_is_remote: false,
                span_kind: SpanKind::Internal,
                name: format!("{} {}", step.kind.as_str(), step.name).into(),
                start_time: system_time(step.started_at),
                end_time: system_time(step.started_at.plus_ms(step.duration_ms)),
                attributes: attributes.into_iter().flatten().collect(),
                status: span_status(step.has_failed()),
                ..task_span.clone()
            });
        }

        self.enqueue(task_span);
    }
}
