//! Builds the task services, and the features that depend on them, such as conversations and
//! schedules. A service can use only the services that are built before it.

use std::sync::Arc;

use muster_protocol::limits::rate_limiter::Rate;

use crate::agents::notices::Notices;
use crate::context::Context;
use crate::context::settings::{ConversationSettings, LedgerSettings, TaskSettings};
use crate::conversations::Conversations;
use crate::files::Files;
use crate::presence::online::Online;
use crate::queues::{Queues, Submissions};
use crate::reports::analytics::Analytics;
use crate::rules::Rules;
use crate::runtime::rate_limits::Buckets;
use crate::schedules::Schedules;
use crate::services::Tasks;
use crate::streams::Streams;
use crate::tasks::access::TaskAccess;
use crate::tasks::admission::Admission;
use crate::tasks::announcer::Announcer;
use crate::tasks::assignments::Assignments;
use crate::tasks::bulk::BulkActions;
use crate::tasks::cancellation::Cancellation;
use crate::tasks::children::Children;
use crate::tasks::cleanups::Cleanups;
use crate::tasks::continuation::Continuation;
use crate::tasks::effects::EffectPublisher;
use crate::tasks::end_user_shares::EndUserShares;
use crate::tasks::endings::Endings;
use crate::tasks::events::Events;
use crate::tasks::factory::TaskFactory;
use crate::tasks::files::TaskFiles;
use crate::tasks::handoffs::Handoffs;
use crate::tasks::hirings::Hirings;
use crate::tasks::news::News;
use crate::tasks::notes::Notes;
use crate::tasks::queries::TaskQueries;
use crate::tasks::reassignment::Reassignment;
use crate::tasks::replies::Replies;
use crate::tasks::retention::Retention;
use crate::tasks::retries::Retries;
use crate::tasks::retry_checks::RetryChecks;
use crate::tasks::steps::Steps;
use crate::tasks::submitter::Submitter;
use crate::tasks::traces::Traces;
use crate::usage::Usage;

/// Builds a service from clones of the named variables, and from any further fields after the
/// semicolon.
macro_rules! service {
    ($service:ident: $($shared:ident),* $(; $($field:ident: $value:expr),*)?) => {
        Arc::new($service { $($shared: $shared.clone(),)* $($($field: $value),*)? })
    };
}

pub(super) struct Dependencies<'a> {
    pub context: &'a Arc<Context>,
    pub files: &'a Arc<Files>,
    pub streams: &'a Streams,
    pub online: &'a Arc<Online>,
    pub notices: &'a Arc<Notices>,
    pub news: &'a Arc<News>,
    pub analytics: &'a Arc<Analytics>,
    pub queues: &'a Arc<Queues>,
    pub ledger: &'a LedgerSettings,
    pub settings: &'a TaskSettings,
}

pub(super) struct TaskServices {
    pub tasks: Arc<Tasks>,
    pub handoffs: Arc<Handoffs>,
    pub conversations: Arc<Conversations>,
    pub schedules: Arc<Schedules>,
    pub rules: Arc<Rules>,
    pub usage: Arc<Usage>,
}

pub(super) fn build(
    dependencies: Dependencies<'_>,
    conversation_settings: ConversationSettings,
) -> TaskServices {
    let Dependencies {
        context,
        files,
        streams,
        online,
        notices: agent_notifications,
        news: task_notifications,
        analytics,
        queues,
        ledger,
        settings,
    } = dependencies;

    let queries = service!(TaskQueries: context, files);
    let access = service!(TaskAccess: context, streams);
    let traces = Traces::new(context.clone());
    let retention = service!(Retention: context, settings, queues; ended_since_purge: 0.into());
    let announcer = service!(Announcer: context, files, online, analytics, queues, traces, retention;
    notices: agent_notifications.clone(), news: task_notifications.clone());
    let completion = service!(Endings: context, streams, queues, announcer);
    let cancellation = service!(Cancellation: context, queues, access; endings: completion.clone());
    let assignments = service!(Assignments: context, queries, access; endings: completion.clone());

    let effects = service!(EffectPublisher: context, streams, analytics, announcer, assignments);
    let batches = queues.separate_batches(effects.clone());
    let submissions = Arc::new(Submissions::new(&batches, streams));

    let end_user_quotas = service!(EndUserShares: context, queues; estimates: Default::default());
    let task_files =
        service!(TaskFiles: context, files, access; end_user_shares: end_user_quotas.clone());
    let admission = service!(Admission: context, ledger, settings, task_files);
    let factory = service!(TaskFactory: context, settings, queues, traces, admission);
    let notes = service!(Notes: context, analytics, queues);
    let continuation = service!(Continuation: context, task_files, notes);
    let usage = Arc::new(Usage::new(context, queues));

    let children = service!(Children: context, submissions, access, traces, admission, factory, continuation, usage);
    let submitter =
        service!(Submitter: context, submissions, announcer, admission, factory, children);
    let checks = service!(RetryChecks: context);
    let retries = service!(Retries: context, submissions, admission, factory, continuation, submitter, checks);
    let hirings =
        service!(Hirings: context, online, announcer, admission, factory, submitter, children);
    let reassignment =
        service!(Reassignment: context, streams, analytics, queues, queries, announcer, admission);

    let replies =
        service!(Replies: context, queues, access, notes; end_user_shares: end_user_quotas.clone());
    let steps = service!(Steps: context, access; endings: completion.clone());
    let events = service!(Events: context, batches, access; endings: completion.clone());
    let bulk = service!(BulkActions: context, cancellation, retries, replies);

    // The default rate is never used, because each app sets its own rate for its end users.
    let rates = Buckets::new(Rate::per_minute(1));

    TaskServices {
        handoffs: service!(Handoffs: context, announcer, task_files, admission, factory, children, queues;
            endings: completion.clone()),
        conversations: service!(Conversations: context, files, streams, queues, submissions, access,
            cancellation, task_files, admission, factory, submitter;
            endings: completion.clone(), end_user_shares: end_user_quotas,
            settings: conversation_settings, rates: rates),
        schedules: service!(Schedules: context, queues, batches, access, admission, factory; cursor: Default::default()),
        rules: service!(Rules: context, queues),
        usage,
        tasks: Arc::new(Tasks {
            cleanups: service!(Cleanups: context, queues, access),
            queries,
            access,
            traces,
            retention,
            endings: completion,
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
