//! Carries an OpenTelemetry trace from caller to handler in the task's metadata.

use opentelemetry::trace::{
    FutureExt, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, Tracer,
};
use opentelemetry::{Context, KeyValue, global};
use serde::Deserialize;
use serde_json::Value;

use crate::error::Result;
use crate::json::{or_default, view};

/// Adds the current span to the metadata of a task request. The global propagator is not used,
/// because it does nothing until the program configures one.
pub fn inject(submission: &mut Value) {
    let span = Context::current().span().span_context().clone();
    if span.is_valid()
        && let metadata @ (Value::Null | Value::Object(_)) = &mut submission["metadata"]
        && metadata.get("traceparent").is_none()
    {
        metadata["traceparent"] = format!(
            "00-{}-{}-{:02x}",
            span.trace_id(),
            span.span_id(),
            span.trace_flags()
        )
        .into();
    }
}

/// The W3C trace context in a task's metadata.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TraceMetadata<'a> {
    #[serde(deserialize_with = "or_default")]
    traceparent: &'a str,
    #[serde(deserialize_with = "or_default")]
    tracestate: &'a str,
}

fn callers_span(metadata: &Value) -> Option<SpanContext> {
    let metadata: TraceMetadata<'_> = view(metadata);
    let mut fields = metadata.traceparent.split('-').skip(1);
    let trace = TraceId::from_hex(fields.next()?).ok()?;
    let span = SpanId::from_hex(fields.next()?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(fields.next()?, 16).ok()?);
    Some(SpanContext::new(
        trace,
        span,
        flags,
        true,
        metadata.tracestate.parse().unwrap_or_default(),
    ))
}

/// Runs a handler in a span whose parent is the span that submitted the task.
pub fn in_span<F: Future<Output = Result<Value>>>(
    task_id: &str,
    capability: &str,
    metadata: &Value,
    handler: F,
) -> impl Future<Output = F::Output> + use<F> {
    let caller = callers_span(metadata);
    let parent = caller
        .map(|span| Context::new().with_remote_span_context(span))
        .unwrap_or_default();
    let tracer = global::tracer("muster-agents");
    let span = tracer
        .span_builder(format!("process {capability}"))
        .with_kind(SpanKind::Consumer)
        .with_attributes([KeyValue::new("muster.task.id", task_id.to_owned())])
        .start_with_context(&tracer, &parent);

    let context = parent.with_span(span);
    async move {
        let outcome = handler.with_context(context.clone()).await;
        outcome.inspect_err(|error| context.span().set_status(Status::error(error.to_string())))
    }
}
