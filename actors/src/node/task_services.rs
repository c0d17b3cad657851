//! Builds the task services, and the features that depend on them, such as conversations and
//! schedules. A service can use only the services that are built before it.
//!
//! `admission` checks a new task's price and quota, `continuation` passes a failed task's steps on
//! to its retry, and `effects` publishes the results of the queues' batches.

use std::sync::Arc;

use muster_protocol::limits::rate_limiter::Rate;

use crate::agents::notifications::AgentNotifications;
use crate::context::Context;
use crate::context::settings::{ConversationSettings, LedgerSettings, TaskSettings};
use crate::conversations::Conversations;
use crate::files::Files;
use crate::presence::online::OnlineTracker;
use crate::queues::{Queues, Submissions};
use crate::reports::analytics::Analytics;
use crate::rules::RuleService;
use crate::runtime::rate_limits::RateLimitBuckets;
use crate::schedules::Schedules;
use crate::services::TaskServiceSet;
use crate::streams::StreamService;
use crate::tasks::access::TaskAccess;
use crate::tasks::admission::TaskAdmission;
use crate::tasks::announcer::TaskAnnouncer;
use crate::tasks::assignments::Assignments;
use crate::tasks::bulk::BulkActions;
use crate::tasks::cancellation::TaskCancellation;
use crate::tasks::children::ChildTasks;
use crate::tasks::cleanups::TaskCleanups;
use crate::tasks::completion::TaskCompletion;
use crate::tasks::continuation::TaskContinuation;
use crate::tasks::effects::EffectPublisher;
use crate::tasks::end_user_quotas::EndUserQuotas;
use crate::tasks::events::TaskEvents;
use crate::tasks::factory::TaskFactory;
use crate::tasks::files::TaskFiles;
use crate::tasks::handoffs::Handoffs;
use crate::tasks::hirings::Hirings;
use crate::tasks::notes::TaskNotes;
use crate::tasks::notifications::TaskNotifications;
use crate::tasks::queries::TaskQueries;
use crate::tasks::reassignment::TaskReassignment;
use crate::tasks::refunds::TaskRefunds;
use crate::tasks::replies::TaskReplies;
use crate::tasks::retention::TaskRetention;
use crate::tasks::retries::TaskRetries;
use crate::tasks::retry_checks::RetryChecks;
use crate::tasks::steps::StepQueries;
use crate::tasks::submitter::Submitter;
use crate::tasks::traces::TaskTraces;
use crate::usage::UsageService;

/// Builds a service struct inside an `Arc`. Each name before the semicolon is a field that is
/// cloned from the variable of the same name. Fields after the semicolon have explicit values.
macro_rules! service {
    ($service:ident: $($shared:ident),* $(; $($field:ident: $value:expr),*)?) => {
        Arc::new($service { $($shared: $shared.clone(),)* $($($field: $value),*)? })
    };
}

pub(super) struct TaskServiceDependencies<'a> {
    pub context: &'a Arc<Context>,
    pub files: &'a Arc<Files>,
    pub streams: &'a StreamService,
    pub online: &'a Arc<OnlineTracker>,
    pub agent_notifications: &'a Arc<AgentNotifications>,
    pub task_notifications: &'a Arc<TaskNotifications>,
    pub analytics: &'a Arc<Analytics>,
    pub queues: &'a Arc<Queues>,
    pub ledger: &'a LedgerSettings,
    pub settings: &'a TaskSettings,
}

pub(super) struct TaskServices {
    pub tasks: Arc<TaskServiceSet>,
    pub handoffs: Arc<Handoffs>,
    pub conversations: Arc<Conversations>,
    pub schedules: Arc<Schedules>,
    pub rules: Arc<RuleService>,
    pub usage: Arc<UsageService>,
}

pub(super) fn build(
    dependencies: TaskServiceDependencies<'_>,
    conversation_settings: ConversationSettings,
) -> TaskServices {
    let TaskServiceDependencies {
        context,
        files,
        streams,
        online,
        agent_notifications,
        task_notifications,
        analytics,
        queues,
        ledger,
        settings,
    } = dependencies;

    let queries = service!(TaskQueries: context, files);
    let access = service!(TaskAccess: context, streams);
    let traces = TaskTraces::new(context.clone());
    let retention = service!(TaskRetention: context, settings, queues; ended_since_purge: 0.into());
    let announcer = service!(TaskAnnouncer: context, files, online, analytics, queues, traces, retention;
    agent_notifications: agent_notifications.clone(), notifications: task_notifications.clone());
    let completion = service!(TaskCompletion: context, queues);
    let cancellation = service!(TaskCancellation: context, queues, access, completion);
    let assignments = service!(Assignments: context, queries, access, completion);

    let effects = service!(EffectPublisher: context, streams, analytics, announcer, assignments);
    let batches = queues.separate_batches(effects.clone());
    let submissions = Arc::new(Submissions::new(&batches, streams));

    let end_user_quotas = service!(EndUserQuotas: context, queues; estimates: Default::default());
    let task_files = service!(TaskFiles: context, files, access, end_user_quotas);
    let admission = service!(TaskAdmission: context, ledger, settings, task_files);
    let factory = service!(TaskFactory: context, settings, queues, traces, admission);
    let notes = service!(TaskNotes: context, analytics, queues);
    let continuation = service!(TaskContinuation: context, task_files, notes);
    let usage = Arc::new(UsageService::new(context, queues));

    let children = service!(ChildTasks: context, submissions, access, traces, admission, factory, continuation, usage);
    let submitter =
        service!(Submitter: context, submissions, announcer, admission, factory, children);
    let checks = service!(RetryChecks: context);
    let retries = service!(TaskRetries: context, access, submissions, admission, factory, continuation, submitter, checks, cancellation);
    let hirings =
        service!(Hirings: context, online, announcer, admission, factory, submitter, children);
    let reassignment =
        service!(TaskReassignment: context, factory, queues, queries, announcer, admission);

    let replies = service!(TaskReplies: context, queues, access, notes, end_user_quotas);
    let steps = service!(StepQueries: context, access, completion);
    let events = service!(TaskEvents: context, batches, access, completion);
    let bulk = service!(BulkActions: context, queues, cancellation, retries, replies);

    // The default rate is never used, because each app sets its own rate for its end users.
    let rates = RateLimitBuckets::new(Rate::per_minute(1));

    TaskServices {
        handoffs: service!(Handoffs: context, announcer, task_files, admission, factory, children, queues, completion),
        conversations: service!(Conversations: context, files, streams, queues, submissions, access,
            cancellation, task_files, admission, factory, submitter, completion, end_user_quotas;
            settings: conversation_settings, end_user_rates: rates),
        schedules: service!(Schedules: context, queues, batches, access, admission, factory; sweep_cursor: Default::default()),
        rules: service!(RuleService: context, queues),
        usage,
        tasks: Arc::new(TaskServiceSet {
            refunds: service!(TaskRefunds: context, batches),
            cleanups: service!(TaskCleanups: context, queues, access),
            queries,
            access,
            traces,
            retention,
            completion,
            cancellation,
            assignments,
            files: task_files,
            children,
            submitter,
            retries,
            hirings,
            reassignment,
            notes,
            replies,
            steps,
            events,
            bulk,
            effects,
        }),
    }
}
