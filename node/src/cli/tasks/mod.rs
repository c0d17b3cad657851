//! Commands that submit, inspect and control tasks, and that manage their schedules and rules.

pub(crate) mod bulk;
pub(crate) mod notify;
pub(crate) mod rules;
pub(crate) mod run;
pub(crate) mod run_files;
pub(crate) mod schedules;
pub(crate) mod task;
pub(crate) mod task_report;
pub(crate) mod usage;
pub(crate) mod watch;
