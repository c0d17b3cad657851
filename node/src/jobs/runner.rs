//! Runs one periodic job in its own tokio task, so that no job waits for another. A job that fails
//! is tried again in its next period.
//!
//! A node *drains* when it shuts down: it stops accepting work, and finishes what it has. The
//! `stop` token is cancelled when draining begins.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, join_all};
use muster_platform::background;
use muster_platform::error::RunError;
use muster_platform::failure_log::FailureLog;
use tokio::task::JoinHandle;
use tokio::time::{Interval, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::metric_definitions::JOB_FAILURES;

/// How often a draining node checks whether a job is still needed.
const DRAIN_POLL: Duration = Duration::from_millis(50);
/// How often a suspended job checks whether it may run again.
const SUSPENDED_POLL: Duration = Duration::from_millis(250);

type JobFn<S, T> = for<'a> fn(&'a S) -> BoxFuture<'a, T>;

pub(super) struct PeriodicJob<S> {
    pub name: &'static str,
    pub period: JobTrigger<S>,
    /// Keeps the job running while the node shuts down, for as long as this function returns true.
    pub needed_during_drain: Option<fn(&S) -> bool>,
    pub pace: fn(&S) -> JobPace,
    pub run: JobFn<S, Result<(), RunError>>,
}

/// How often this node runs a job at the moment.
#[derive(Clone, Copy)]
pub(super) enum JobPace {
    /// The node skips this many periods between two runs.
    Skipping(usize),
    /// A run that is due, such as the one at startup, waits until the pace changes.
    Suspended,
}

pub(super) enum JobTrigger<S> {
    /// Runs at startup, and then at this interval. Missed runs are skipped.
    EveryMs(u64),
    /// Like `EveryMs`, but also runs each time this future resolves.
    EveryMsOrOn(u64, JobFn<S, ()>),
    /// Sleeps this long before each run.
    PauseMs(u64),
    /// Runs each time this future resolves.
    On(JobFn<S, ()>),
    /// Runs only once, and is cancelled at shutdown. The job has its own loop and does its own
    /// timing.
    Continuous,
}

impl<S> PeriodicJob<S> {
    pub fn during_drain(self, is_needed: fn(&S) -> bool) -> Self {
        Self {
            needed_during_drain: Some(is_needed),
            ..self
        }
    }

    pub fn skipping(self, pace: fn(&S) -> JobPace) -> Self {
        Self { pace, ..self }
    }

    /// Returns a future that runs the job repeatedly until `stop` is cancelled. The job's timer
    /// starts when this function is called, and not when the future is first polled.
    fn run_until(self, state: Arc<S>, stop: CancellationToken) -> impl Future<Output = ()> {
        let timer = match self.period {
            JobTrigger::EveryMs(ms) | JobTrigger::EveryMsOrOn(ms, _) => Some(interval(ms)),
            _ => None,
        };
        background::scope(self.repeat(timer, state, stop))
    }

    async fn repeat(self, mut timer: Option<Interval>, state: Arc<S>, stop: CancellationToken) {
        let is_needed = || {
            !stop.is_cancelled()
                || self
                    .needed_during_drain
                    .is_some_and(|is_needed| is_needed(&state))
        };

        let drained = || async {
            stop.cancelled().await;
            while is_needed() {
                tokio::time::sleep(DRAIN_POLL).await;
            }
        };

        let failures = FailureLog::new(self.name);
        let failure_count = JOB_FAILURES.get_or_create(&[("name", self.name)]).clone();
        // No period is skipped at startup, or after the future of `EveryMsOrOn` has resolved.
        let mut is_run_forced = true;
        let mut periods_skipped = 0;
        while is_needed() {
            let tick = OptionFuture::from(timer.as_mut().map(Interval::tick));
            let due = async {
                match self.period {
                    JobTrigger::EveryMs(_) => _ = tick.await,
                    JobTrigger::EveryMsOrOn(_, wait) => tokio::select! {
                        _ = tick => {}
                        () = wait(&state) => is_run_forced = true,
                    },
                    JobTrigger::PauseMs(ms) => tokio::time::sleep(Duration::from_millis(ms)).await,
                    JobTrigger::On(wait) => wait(&state).await,
                    JobTrigger::Continuous => {}
                }

                loop {
                    match (self.pace)(&state) {
                        JobPace::Skipping(periods) => break periods,
                        JobPace::Suspended => tokio::time::sleep(SUSPENDED_POLL).await,
                    }
                }
            };

            let periods_to_skip = tokio::select! {
                periods = due => periods,
                () = drained() => return,
            };

            if !is_run_forced && periods_skipped < periods_to_skip {
                periods_skipped += 1;
                continue;
            }

            is_run_forced = false;
            periods_skipped = 0;
            let outcome = tokio::select! {
                outcome = (self.run)(&state) => outcome,
                () = drained(), if matches!(self.period, JobTrigger::Continuous) => return,
            };
            if failures.record(outcome).is_none() {
                failure_count.inc();
            }
        }
    }
}

/// The tokio tasks that run a node's periodic jobs.
pub struct RunningJobs {
    tasks: Vec<JoinHandle<()>>,
}

impl RunningJobs {
    pub(super) fn spawn<S: Send + Sync + 'static>(
        jobs: Vec<PeriodicJob<S>>,
        state: &Arc<S>,
        stop: &CancellationToken,
    ) -> Self {
        // Create the timers of all jobs before spawning any job, so that the timers start at the
        // same moment and fire together. The process then wakes up less often. Wake-ups are the
        // main CPU cost of an idle node.
        let futures: Vec<_> = jobs
            .into_iter()
            .map(|job| job.run_until(state.clone(), stop.clone()))
            .collect();
        let tasks = futures.into_iter().map(muster_platform::spawn).collect();
        Self { tasks }
    }

    /// Interrupts the runs that are still in progress, and returns when every job has ended. Call
    /// this before closing the store. Otherwise, a job could log the closed store as a failure.
    pub async fn abort(self) {
        for task in &self.tasks {
            task.abort();
        }
        join_all(self.tasks).await;
    }
}

fn interval(ms: u64) -> Interval {
    let mut timer = tokio::time::interval(Duration::from_millis(ms));
    timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
    timer
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    /// Takes 30 ms, counts the run, and fails.
    fn failing(period: JobTrigger<AtomicU32>) -> PeriodicJob<AtomicU32> {
        PeriodicJob {
            name: "test",
            period,
            needed_during_drain: None,
            pace: |_| JobPace::Skipping(0),
            run: |runs| {
                Box::pin(async {
                    tokio::time::sleep(Duration::from_millis(30)).await;
                    runs.fetch_add(1, Relaxed);
                    Err("no".into())
                })
            },
        }
    }

    async fn runs(job: PeriodicJob<AtomicU32>, stop_after_ms: u64) -> u32 {
        let runs = Arc::new(AtomicU32::new(0));
        let stop = CancellationToken::new();
        let running = tokio::spawn(job.run_until(runs.clone(), stop.clone()));
        tokio::time::sleep(Duration::from_millis(stop_after_ms)).await;
        stop.cancel();
        running.await.unwrap();
        runs.load(Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_fails_keeps_its_period() {
        assert_eq!(runs(failing(JobTrigger::EveryMs(100)), 450).await, 5);
        assert_eq!(runs(failing(JobTrigger::PauseMs(100)), 450).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn every_failure_is_counted() {
        let job = PeriodicJob {
            name: "counted",
            ..failing(JobTrigger::EveryMs(100))
        };
        runs(job, 450).await;
        assert_eq!(JOB_FAILURES.get_or_create(&[("name", "counted")]).get(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_with_an_event_runs_at_its_interval_and_after_the_event() {
        let never = JobTrigger::EveryMsOrOn(100, |_| Box::pin(std::future::pending()));
        assert_eq!(runs(failing(never), 450).await, 5);
        let often = JobTrigger::EveryMsOrOn(1_000, |_| {
            Box::pin(tokio::time::sleep(Duration::from_millis(20)))
        });
        assert_eq!(runs(failing(often), 440).await, 9);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_runs_at_startup_and_then_skips_periods() {
        let job = failing(JobTrigger::EveryMs(100)).skipping(|_| JobPace::Skipping(2));
        assert_eq!(runs(job, 650).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_suspended_job_makes_up_for_its_first_run() {
        // The job is suspended until the test has raised the count to 1.
        let job = failing(JobTrigger::EveryMs(60_000)).skipping(|runs| match runs.load(Relaxed) {
            0 => JobPace::Suspended,
            _ => JobPace::Skipping(5),
        });
        let count = Arc::new(AtomicU32::new(0));
        tokio::spawn(job.run_until(count.clone(), CancellationToken::new()));

        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(count.fetch_add(1, Relaxed), 0);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(count.load(Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stop_interrupts_only_a_continuous_run() {
        assert_eq!(runs(failing(JobTrigger::EveryMs(100)), 10).await, 1);
        assert_eq!(runs(failing(JobTrigger::Continuous), 10).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_abort_interrupts_the_runs_that_outlast_a_stop() {
        let runs = Arc::new(AtomicU32::new(0));
        let stop = CancellationToken::new();
        let jobs = vec![
            failing(JobTrigger::EveryMs(100)),
            failing(JobTrigger::Continuous).during_drain(|_| true),
        ];
        let running = RunningJobs::spawn(jobs, &runs, &stop);

        tokio::time::sleep(Duration::from_millis(10)).await;
        stop.cancel();
        running.abort().await;
        assert_eq!(Arc::strong_count(&runs), 1, "a job still has the state");

        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(runs.load(Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_goes_on_during_a_drain_while_it_is_needed() {
        assert_eq!(
            runs(
                failing(JobTrigger::EveryMs(100)).during_drain(|runs| runs.load(Relaxed) < 7),
                10
            )
            .await,
            7
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_job_that_a_drain_does_not_need_ends_without_another_run() {
        assert_eq!(
            runs(
                failing(JobTrigger::EveryMs(5_000)).during_drain(|_| false),
                100
            )
            .await,
            1
        );
    }
}
