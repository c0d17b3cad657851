//! Checks the settings that matter behind a load balancer, and probes the address that clients use.

use http::Method;
use muster_agents::http_client::HttpClient;
use muster_platform::system_clock;

use super::DoctorReport;
use crate::cli::common::advice::advice_for_error;
use crate::cli::common::output;
use crate::config::Config;

const CHECK: &str = "balancer";

pub(super) fn check_settings(config: &Config, report: &mut DoctorReport) {
    if config.http.allow_plaintext && config.http.trusted_proxies.is_empty() {
        report.warn(
            CHECK,
            "no proxy is trusted, so all clients behind a proxy share the rate limits of one IP address",
            "Add the load balancer's network to http.trusted_proxies.",
        );
    }

    // This is no warning, because the workers may well connect to the public address.
    let is_behind_proxy = config.http.allow_plaintext || !config.http.trusted_proxies.is_empty();
    if is_behind_proxy && config.http.public_url.is_none() {
        report.skip(
            CHECK,
            "http.public_url is not set, so callback URLs and file URLs use the address that a worker \
             connects to. Set it if outside services cannot reach that address",
        );
    }

    if config.cluster.is_clustered() && config.drain.unready_ms == 0 {
        report.warn(
            CHECK,
            "during shutdown, the node closes its port before a load balancer can stop sending requests",
            "Set drain.unready_ms to more than the load balancer's health check interval.",
        );
    }
}

pub(super) async fn probe(client: &HttpClient, report: &mut DoctorReport) {
    let client = client.clone().without_version_check();
    let sent_at = system_clock::uncorrected_time();
    let ready = match client.envelope("/ready").await {
        Ok(ready) => ready,
        Err(error) => {
            return report.fail(CHECK, &error, advice_for_error(&error).unwrap_or_default());
        }
    };
    let received_at = system_clock::uncorrected_time();
    report.ok(
        CHECK,
        format!(
            "a node is ready and responded in {} ms",
            received_at.ms_since(sent_at)
        ),
    );

    // `/v1` upgrades the connection before it checks credentials, so the probe does not need a
    // credential.
    match client.websocket("/v1", None).await {
        Ok(_socket) => report.ok(CHECK, "WebSocket upgrades succeed"),
        Err(error) => report.fail(
            CHECK,
            format!("a WebSocket upgrade failed: {error}"),
            "Configure the load balancer to forward the Upgrade and Connection headers over HTTP/1.1.",
        ),
    }

    if matches!(
        client.send_with(Method::GET, "/metrics", &[], None).await,
        Ok((200, _))
    ) {
        report.warn(
            CHECK,
            "/metrics is readable without a credential",
            "If this address is public, set http.metrics_listen or block /metrics at the load balancer.",
        );
    }

    if let Some(node_time) = output::parse_timestamp(&ready["meta"]["timestamp"]) {
        // The node read its clock at some point between `sent_at` and `received_at`. If the node's
        // time lies in that interval, the skew is 0. Otherwise the skew is the distance to the
        // nearer end.
        let closest_local_time = node_time.max(sent_at).min(received_at);
        report.compare_clock("the node", closest_local_time.ms_since(node_time));
    }
}
