//! `muster doctor`: checks this machine and a configuration. It leaves nothing changed, and
//! contacts only the configured database and bucket, and the address given with `--url`.

mod balancer;
mod certificates;
mod store;

use std::path::PathBuf;

use clap::Args;
use muster_actors::ports::bucket::FileBucket;
use muster_platform::system_clock;
use muster_protocol::agents::account::Secret;
use muster_protocol::files::bucket_mark::{SHARED_BUCKET_ADVICE, SHARED_BUCKET_WARNING};
use rustix::process::{Resource, getrlimit};
use serde_json::json;

use crate::cli::common::output;
use crate::cli::{ConfigArguments, RunError, ServerArguments, print};
use crate::config::{self, Config, OPEN_REGISTRATION_WARNING};
use crate::http::connection_slots::{SPARE_DESCRIPTORS, connections_for_open_files};
use crate::outbound::bucket::{S3Bucket, VERSIONING_ADVICE, VERSIONING_WARNING};

/// A smaller clock difference causes no warning, because it could be a measurement error.
const SKEW_WARN_MS: i64 = 2_000;
/// The check fails if two clocks differ by this much. By default, task leases and stream tickets
/// (tokens for reading a stream) are valid for just this long. With such a difference, a machine
/// whose clock is ahead could see a brand-new lease as already expired.
const SKEW_FAIL_MS: i64 = 60_000;
/// The start of 2026. This program did not exist before then, so a clock that shows an earlier time
/// was never set.
const EARLIEST_PLAUSIBLE_TIME_MS: i64 = 1_767_225_600_000;

#[derive(Args)]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    settings: ConfigArguments,
    /// Also test the URL that clients connect to, which can be a load balancer or a node.
    #[arg(long, env = "MUSTER_URL")]
    url: Option<String>,
    /// A PEM file with the CA certificates to trust for --url.
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
}

struct Finding {
    check: &'static str,
    status: &'static str,
    detail: String,
    advice: Option<String>,
}

#[derive(Default)]
struct DoctorReport(Vec<Finding>);

impl DoctorReport {
    fn add(
        &mut self,
        check: &'static str,
        status: &'static str,
        detail: impl ToString,
        advice: Option<&str>,
    ) {
        self.0.push(Finding {
            check,
            status,
            detail: detail.to_string(),
            advice: advice.map(str::to_owned),
        });
    }

    fn ok(&mut self, check: &'static str, detail: impl ToString) {
        self.add(check, "ok", detail, None);
    }

    fn skip(&mut self, check: &'static str, detail: &str) {
        self.add(check, "skip", detail, None);
    }

    fn warn(&mut self, check: &'static str, detail: impl ToString, advice: &str) {
        self.add(check, "warn", detail, Some(advice));
    }

    fn fail(&mut self, check: &'static str, detail: impl ToString, advice: &str) {
        self.add(check, "fail", detail, Some(advice));
    }

    /// Records how far this machine's clock is ahead of the clock of `other`.
    fn compare_clock(&mut self, other: &str, ahead_ms: i64) {
        let direction = if ahead_ms < 0 { "behind" } else { "ahead of" };
        let detail = format!("{} ms {direction} {other}", ahead_ms.abs());
        let advice = "Run a time service (NTP) on both machines.";
        match ahead_ms.abs() {
            ..SKEW_WARN_MS => self.ok("clock", detail),
            SKEW_WARN_MS..SKEW_FAIL_MS => self.warn("clock", detail, advice),
            _ => self.fail("clock", detail, advice),
        }
    }

    fn print(&self, as_json: bool) {
        if as_json {
            let rows = self.0.iter().map(|finding| {
                json!({
                "check": finding.check,
                "status": finding.status,
                "detail": finding.detail,
                "advice": finding.advice,
                })
            });
            return print(&output::json_array(rows.collect()));
        }

        for Finding {
            check,
            status,
            detail,
            advice,
        } in &self.0
        {
            print(&output::escape_for_terminal(&format!(
                "{status:<6}{check:<15}{detail}"
            )));
            if let Some(advice) = advice {
                print(&format!("{:21}{advice}", ""));
            }
        }
    }
}

pub(crate) async fn run(arguments: DoctorArguments) -> Result<(), RunError> {
    let mut report = DoctorReport::default();
    let advice = "Correct the setting in the file, a MUSTER_ variable or a flag.";
    let sources = arguments.settings.sources();
    match sources.and_then(|sources| config::load(&sources)) {
        Ok(config) => {
            match crate::run::check_config(&config) {
                Ok(()) => report.ok(
                    "configuration",
                    format!("valid; listens on {}", config.http.listen),
                ),
                Err(error) => report.fail("configuration", error, advice),
            }

            check_variables(&config, &mut report);
            check_registration(&config, &mut report);
            for risk in config.risks() {
                report.warn(risk.check, risk.detail, risk.advice);
            }

            check_operator_token(&mut report);
            check_file_descriptors(&config, &mut report);
            check_io_uring(&config, &mut report);
            Box::pin(store::check(&config, &mut report)).await;
            Box::pin(store::check_single_primary(&config, &mut report)).await;
            Box::pin(check_bucket(&config, &mut report)).await;
            certificates::check(&config, &mut report);
            balancer::check_settings(&config, &mut report);
        }
        Err(error) => report.fail("configuration", error, advice),
    }

    match arguments.url.as_deref().and_then(config::clean_value) {
        Some(url) => {
            let client = ServerArguments {
                url: Some(url),
                token: None,
                ca: arguments.ca,
            }
            .client_without_waiting()?;
            Box::pin(balancer::probe(&client, &mut report)).await;
        }
        None => report.skip(
            "balancer",
            "pass --url to probe the address that clients use",
        ),
    }

    check_clock(&mut report);
    report.print(arguments.json);

    let failed_count = report
        .0
        .iter()
        .filter(|finding| finding.status == "fail")
        .count();
    match failed_count {
        0 => Ok(()),
        failed => Err(format!(
            "{failed} of {} checks failed; follow the advice given for each",
            report.0.len()
        )
        .into()),
    }
}

async fn check_bucket(config: &Config, report: &mut DoctorReport) {
    let advice = "Check the [files] settings and the credentials. They must allow listing the bucket, and putting, getting and deleting objects.";
    let bucket = match S3Bucket::new(&config.files, muster_platform::tls::system_roots) {
        Ok(Some(bucket)) => bucket,
        Ok(None) => return,
        Err(error) => return report.fail("bucket", error, advice),
    };

    let mark = match bucket.read_mark().await {
        Ok(mark) => mark,
        Err(error) => return report.fail("bucket", error, advice),
    };
    if mark.has_recent_conflict(system_clock::uncorrected_time()) {
        report.warn("bucket", SHARED_BUCKET_WARNING, SHARED_BUCKET_ADVICE);
    }

    match Box::pin(bucket.probe()).await {
        Ok(()) if bucket.keeps_deleted_objects() => {
            report.warn("bucket", VERSIONING_WARNING, VERSIONING_ADVICE);
        }
        Ok(()) => report.ok("bucket", "a test object was written, read and deleted"),
        Err(error) => report.fail("bucket", error, advice),
    }
}

fn check_operator_token(report: &mut DoctorReport) {
    let token = config::operator_token().and_then(|token| Secret::parse(&token));
    if token.is_some_and(|token| token.is_guessable()) {
        report.warn(
            "token",
            "The operator token is short enough to guess, and is not removed from requests to hosted agents.",
            "Set MUSTER_ADMIN_TOKEN to at least 20 random characters.",
        );
    }
}

fn check_variables(config: &Config, report: &mut DoctorReport) {
    let environment = config::environment().unwrap_or_default();
    if let Some(postgres) = config.store.postgres() {
        for warning in config::ignored_libpq_variables(postgres.url, &environment) {
            report.warn("config", warning, config::LIBPQ_ADVICE);
        }
    }

    for notice in config::empty_variables(&environment).unwrap_or_default() {
        report.skip("config", &notice);
    }

    for warning in config::unknown_variables(&environment).unwrap_or_default() {
        report.warn(
            "config",
            warning,
            "Unset the variable, or look up the correct name in docs/configuration.md.",
        );
    }
}

fn check_registration(config: &Config, report: &mut DoctorReport) {
    let [detail, advice] = OPEN_REGISTRATION_WARNING;
    match (
        config.allows_remote_registration(),
        config.accounts.open_registration,
    ) {
        (true, _) => report.warn("registration", detail, advice),
        (false, true) => report.ok("registration", "open, but only to this machine"),
        (false, false) => report.ok("registration", "requires a user token"),
    }
}

fn check_file_descriptors(config: &Config, report: &mut DoctorReport) {
    // The hard limit is the relevant one, because a node raises its soft limit to the hard limit.
    let limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    let connections = config.limits.connections_max as u64;
    let needed = connections + SPARE_DESCRIPTORS;
    let detail = format!("{limit} open files allowed, for {connections} connections");
    if limit >= needed {
        return report.ok("descriptors", detail);
    }

    let advice = format!(
        "The node will accept only {} connections. Raise the hard limit to {needed} (ulimit -Hn, \
         LimitNOFILE=), or lower limits.connections_max.",
        connections_for_open_files(limit)
    );
    report.warn("descriptors", detail, &advice);
}

fn check_io_uring(config: &Config, report: &mut DoctorReport) {
    if !config.http.io_uring {
        return report.skip("io_uring", "turned off by the setting `http.io_uring`");
    }

    match muster_uring::probe() {
        Ok(()) => report.ok("io_uring", "available, so one system call can send to many WebSockets"),
        Err(error) => report.skip(
            "io_uring",
            &format!(
                "not available on this machine: {error}. Muster works without io_uring, but broadcasts use \
                 more CPU"
            ),
        ),
    }
}

fn check_clock(report: &mut DoctorReport) {
    let now = system_clock::uncorrected_time();
    if now.unix_ms() < EARLIEST_PLAUSIBLE_TIME_MS {
        report.fail(
            "clock",
            format!("this machine's clock is far behind: it shows {now}"),
            "Set the clock, and run a time service (NTP).",
        );
    } else if report.0.iter().all(|finding| finding.check != "clock") {
        report.skip(
            "clock",
            &format!(
                "the time is {now}; to check it against another machine, configure PostgreSQL or pass --url"
            ),
        );
    }
}
