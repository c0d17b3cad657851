//! Passes a caller's trace on to a task, and exports the task's spans.
//!
//! The node that ends a task builds all of the task's spans from its timeline. No node has to keep
//! a span open, so the trace is complete even if the task has waited for days or moved between
//! nodes.
//!
//! A request's `traceparent` header is carried in the current `Span` to the code that builds tasks,
//! so protocol endpoints need no tracing code.

use std::sync::{Arc, OnceLock};

use muster_protocol::base::json::Json;
use muster_protocol::base::trace_parent::{TraceParent, span_id};
use muster_protocol::step_records::record::StepRecord;
use muster_protocol::tasks::lifecycle::periods::periods;
use muster_protocol::tasks::record::{Task, TaskReader};
use muster_protocol::tasks::steps::view::StepView;
use muster_store::StoreResult;
use muster_store::types::StepSelection;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::ports::traces::{EndedTask, TraceExporter};
use crate::runtime::span::Span;

/// The maximum number of ended tasks that wait for export. Further tasks are not traced.
const PENDING_EXPORTS_MAX: usize = 20_000;
/// The maximum number of a task's steps that get a span. More would overflow the exporter's queue.
const STEPS_MAX: usize = 500;

/// A step's error without its message, which may contain the task's content.
#[derive(Serialize, Deserialize)]
struct RedactedError {
    r#type: String,
}

pub struct TaskTraces {
    context: Arc<Context>,
    pub exporter: OnceLock<Arc<dyn TraceExporter>>,
    ended: Mutex<Vec<EndedTask>>,
    /// The tasks that are currently being exported. If a periodic export is interrupted, its
    /// remaining tasks stay in this list. At shutdown, the final export waits for the list's lock
    /// and then exports them.
    exporting: tokio::sync::Mutex<Vec<EndedTask>>,
}

/// Returns the trace context of the request that created the task, if that request had one.
fn caller_trace(task: &Task) -> Option<TraceParent> {
    TraceParent::from_metadata(task.metadata.as_ref())
        .filter(|parent| parent.span != span_id(task.id, 0))
}

impl TaskTraces {
    pub(crate) fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            exporter: OnceLock::new(),
            ended: Mutex::default(),
            exporting: Default::default(),
        })
    }

    /// Returns the context of the task's own span, if an exporter is configured.
    fn own_span(&self, task: &Task) -> Option<TraceParent> {
        let exporter = self.exporter.get()?;
        let caller = caller_trace(task);
        let root = TraceParent::rooted_at(task.id);
        Some(TraceParent {
            trace: caller.unwrap_or(root).trace,
            span: root.span,
            flags: exporter.is_sampled(task.id, caller).into(),
        })
    }

    /// Puts a new task into the trace of the request that creates it, or else starts a new trace.
    pub(super) fn begin(&self, task: &mut Task) {
        if let Some(parent) = Span::current().trace().or_else(|| self.own_span(task)) {
            parent.add_to(&mut task.metadata);
        }
    }

    /// Returns the span in which to create a child of `parent`. The child must join the parent's
    /// trace even if the worker's request belongs to an unrelated trace, such as one that a proxy
    /// started.
    pub(super) fn span_for_child(&self, parent: &Task) -> Span {
        let inherited = self.own_span(parent).or_else(|| caller_trace(parent));
        let current = Span::current();
        current.with_trace(inherited.filter(|inherited| {
            current
                .trace()
                .is_none_or(|own| own.trace != inherited.trace)
        }))
    }

    pub(super) fn end(&self, task: &Task) {
        let Some(exporter) = self.exporter.get() else {
            return;
        };

        let caller = caller_trace(task);
        let mut ended = self.ended.lock();
        if ended.len() < PENDING_EXPORTS_MAX && exporter.is_sampled(task.id, caller) {
            let capability = task.capability.clone();
            ended.push(EndedTask {
                id: task.id,
                caller,
                capability,
                conversation: task.queue.links.conversation,
                status: task.status,
                created_at: task.created_at,
                ended_at: task.updated_at,
            });
        }
    }

    /// Exports the tasks that have ended since the last call.
    pub async fn export(&self) -> StoreResult<()> {
        let Some(exporter) = self.exporter.get() else {
            return Ok(());
        };

        let mut exporting = self.exporting.lock().await;
        self.export_each(exporter.as_ref(), &mut exporting).await?;
        *exporting = std::mem::take(&mut *self.ended.lock());
        if exporting.len() >= PENDING_EXPORTS_MAX {
            tracing::warn!(
                "tasks are finishing faster than their traces can be exported. Lower the sampling rate with `OTEL_TRACES_SAMPLER`"
            );
        }
        self.export_each(exporter.as_ref(), &mut exporting).await
    }

    /// Exports the tasks in the list. Each task is removed from the list only after its export, so
    /// that it is not lost if this future is dropped. A failed export is not retried.
    async fn export_each(
        &self,
        exporter: &dyn TraceExporter,
        tasks: &mut Vec<EndedTask>,
    ) -> StoreResult<()> {
        while let Some(task) = tasks.last() {
            let exported = self.export_trace(exporter, task).await;
            tasks.pop();
            exported?;
        }
        Ok(())
    }

    async fn export_trace(
        &self,
        exporter: &dyn TraceExporter,
        task: &EndedTask,
    ) -> StoreResult<()> {
        let mut timeline = self.context.store.timeline(task.id).await?;
        // Messages may contain the task's content, which must not appear in traces.
        for entry in &mut timeline {
            entry.message = None;
        }

        let steps = self
            .context
            .store
            .steps(task.id, StepSelection::Notable { limit: STEPS_MAX })
            .await?
            .steps;

        let view = |(mut record, ended): (StepRecord, _)| {
            record.error = record
                .error
                .and_then(|error| error.parse::<RedactedError>().ok())
                .map(|kind| Json::from_value(&kind));
            StepView::from_record(record, ended, Some(task.ended_at), task.ended_at)
        };

        let usage = self
            .context
            .store
            .task_usage(task.id, false, TaskReader::Operator)
            .await?
            .own;
        exporter.export(
            task,
            &periods(&timeline),
            &steps.into_iter().map(view).collect::<Vec<_>>(),
            &usage,
        );
        Ok(())
    }
}
