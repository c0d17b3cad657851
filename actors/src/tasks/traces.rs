//! Passes a caller's trace on to a task, and exports the task's spans.
//!
//! The node that ends a task makes all its spans from the timeline. No node thus keeps a span open,
//! and a task that has waited for days or moved between nodes is traced whole.
//!
//! A request's `traceparent` travels in its `Span` to the one place that builds tasks, so protocol
//! endpoints need no code for it.

use std::sync::{Arc, OnceLock};

use muster_protocol::base::json::Json;
use muster_protocol::base::trace_parent::{TraceParent, span_id};
use muster_protocol::step_records::record::StepRecord;
use muster_protocol::tasks::lifecycle::periods::periods;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::steps::view::StepView;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::ports::store::{StepSelection, StoreResult};
use crate::ports::traces::{EndedTask, TraceExporter};
use crate::runtime::span::Span;

/// Tasks whose timelines are still to be read. Further ones are not traced.
const ENDED_MAX: usize = 20_000;
/// A task's newest steps that get a span. More would overflow the exporter's queue.
const STEPS_MAX: usize = 500;

/// A step's error without its message, which may hold the task's content.
#[derive(Serialize, Deserialize)]
struct ErrorType {
    r#type: String,
}

pub struct Traces {
    context: Arc<Context>,
    pub exporter: OnceLock<Arc<dyn TraceExporter>>,
    ended: Mutex<Vec<EndedTask>>,
    /// The tasks that an export has taken. A drain's last export waits for the periodic one, or
    /// takes over what it left.
    exporting: tokio::sync::Mutex<Vec<EndedTask>>,
}

fn caller_of(task: &Task) -> Option<TraceParent> {
    TraceParent::of_metadata(task.metadata.as_ref())
        .filter(|parent| parent.span != span_id(task.id, 0))
}

impl Traces {
    pub(crate) fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            exporter: OnceLock::new(),
            ended: Mutex::default(),
            exporting: Default::default(),
        })
    }

    /// The task's own span, if spans are exported.
    fn own_span(&self, task: &Task) -> Option<TraceParent> {
        let exporter = self.exporter.get()?;
        let caller = caller_of(task);
        let root = TraceParent::rooted_at(task.id);
        Some(TraceParent {
            trace: caller.unwrap_or(root).trace,
            span: root.span,
            flags: exporter.is_sampled(task.id, caller).into(),
        })
    }

    /// Gives a new task the trace of the request that creates it, or else one of its own.
    pub(super) fn begin(&self, task: &mut Task) {
        if let Some(parent) = Span::current().trace().or_else(|| self.own_span(task)) {
            parent.add_to(&mut task.metadata);
        }
    }

    /// The span in which to create a task's child. Its worker's request may be in an unrelated
    /// trace, as a proxy's.
    pub(super) fn for_child(&self, parent: &Task) -> Span {
        let inherited = self.own_span(parent).or_else(|| caller_of(parent));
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

        let caller = caller_of(task);
        let mut ended = self.ended.lock();
        if ended.len() < ENDED_MAX && exporter.is_sampled(task.id, caller) {
            let capability = task.capability.clone();
            ended.push(EndedTask {
                id: task.id,
                caller,
                capability,
                conversation: task
                    .queue
                    .as_ref()
                    .and_then(|record| record.links.conversation),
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
        if exporting.len() >= ENDED_MAX {
            tracing::warn!(
                "tasks are finishing faster than their traces can be exported. Lower the sampling rate with `OTEL_TRACES_SAMPLER`"
            );
        }
        self.export_each(exporter.as_ref(), &mut exporting).await
    }

    /// A task leaves the list only after its export, since this future may be dropped. One that
    /// fails is not tried again.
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
        timeline.iter_mut().for_each(|entry| entry.message = None);
        let steps = self
            .context
            .store
            .steps(task.id, StepSelection::Notable { limit: STEPS_MAX })
            .await?
            .steps;

        let view = |(mut record, ended): (StepRecord, _)| {
            record.error = record
                .error
                .and_then(|error| error.parse::<ErrorType>().ok())
                .map(|kind| Json::of(&kind));
            StepView::of(record, ended, Some(task.ended_at), task.ended_at)
        };

        let used = self.context.store.task_usage(task.id, false).await?.own;
        exporter.export(
            task,
            &periods(&timeline),
            &steps.into_iter().map(view).collect::<Vec<_>>(),
            &used,
        );
        Ok(())
    }
}
