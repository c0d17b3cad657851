//! Validates the ranges and combinations of settings, which their types alone cannot express.

use muster_platform::error::ConfigError;
use muster_protocol::money::negotiation;
use muster_protocol::wire::phoenix::handshake::{OriginPattern, OriginPolicy};

use super::{Config, log_filter};
use crate::addresses::Networks;

/// The largest value of a concurrency limit. Creating a semaphore with more permits would panic at
/// startup.
const SEMAPHORE_PERMITS_MAX: usize = tokio::sync::Semaphore::MAX_PERMITS;

/// 100%, in basis points.
const FEE_BPS_MAX: u16 = 10_000;

/// The minimum for timeouts. With a lower value, a client on a slow network could never connect.
const TIMEOUT_MS_MIN: u64 = 100;

/// The minimum number of PostgreSQL connections: one for each background writer of stream chunks,
/// and one for everything else.
const STORE_CONNECTIONS_MIN: usize = muster_store::postgres::appends::APPENDERS + 1;

/// Returns whether `text` is an HTTP URL to which a path can be appended.
fn is_base_url(text: &str) -> bool {
    let is_http =
        |uri: http::Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host().is_some();
    !text.contains(['?', '#']) && text.parse::<http::Uri>().is_ok_and(is_http)
}

impl Config {
    /// Validates the configuration.
    ///
    /// # Errors
    /// Fails at the first invalid value, with an error that names the setting.
    pub fn check(&self) -> Result<(), ConfigError> {
        let invalid = |name: &str, problem: String| ConfigError(format!("{name}: {problem}"));
        self.origin_policy()?;
        self.check_negotiation()?;
        self.cluster.check()?;
        self.oidc.check()?;

        log_filter::parse_filter(&self.log.level)
            .map_err(|problem| invalid("log.level", problem))?;
        Networks::parse(&self.http.trusted_proxies)
            .map_err(|error| invalid("http.trusted_proxies", error))?;
        Networks::parse(&self.limits.ip_limit_exempt)
            .map_err(|error| invalid("limits.ip_limit_exempt", error))?;
        Networks::parse(&self.webhooks.allow_private)
            .map_err(|error| invalid("webhooks.allow_private", error))?;
        self.check_file_paths()?;

        if self
            .http
            .public_url
            .as_deref()
            .is_some_and(|url| !is_base_url(url))
        {
            return Err(invalid(
                "http.public_url",
                "must be a URL such as https://muster.example, without a query string".into(),
            ));
        }

        if self
            .files
            .endpoint
            .as_deref()
            .is_some_and(|url| !is_base_url(url))
        {
            return Err(invalid(
                "files.endpoint",
                "must be a URL such as https://s3.example, without a query string".into(),
            ));
        }

        let is_bucket_name = |name: &str| {
            !name.is_empty()
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        let is_bucket_valid = match &self.files.bucket {
            Some(bucket) => is_bucket_name(bucket),
            // An endpoint is useless without a bucket.
            None => self.files.endpoint.is_none(),
        };
        if !is_bucket_valid {
            return Err(invalid(
                "files.bucket",
                "must be set to the name of a bucket, such as `muster-files`, without a URL or a path".into(),
            ));
        }

        if self.http.tls_certificate.is_some() != self.http.tls_key.is_some() {
            return Err(invalid(
                "http.tls_certificate",
                "must be set together with `http.tls_key`. Set both, or remove both.".into(),
            ));
        }

        let rates = [
            ("limits.connects_per_ip", self.limits.connects_per_ip),
            (
                "limits.requests_per_credential",
                self.limits.requests_per_credential,
            ),
            (
                "limits.registrations_per_ip",
                self.limits.registrations_per_ip,
            ),
            (
                "limits.auth_failures_per_ip",
                self.limits.auth_failures_per_ip,
            ),
            (
                "limits.messages_per_socket",
                self.limits.messages_per_socket,
            ),
            ("limits.joins_per_agent", self.limits.joins_per_agent),
            (
                "limits.payment_events_per_agent",
                self.limits.payment_events_per_agent,
            ),
            ("limits.chunks_per_stream", self.limits.chunks_per_stream),
            ("limits.chunks_per_agent", self.limits.chunks_per_agent),
            (
                "limits.owned_requests_per_credential",
                self.limits.owned_requests_per_credential,
            ),
            (
                "limits.owned_messages_per_socket",
                self.limits.owned_messages_per_socket,
            ),
            (
                "limits.owned_chunks_per_stream",
                self.limits.owned_chunks_per_stream,
            ),
            (
                "limits.owned_chunks_per_agent",
                self.limits.owned_chunks_per_agent,
            ),
        ];

        for (name, rate) in rates {
            if rate.tokens == 0 || rate.period_ms == 0 || rate.burst == 0 {
                return Err(invalid(
                    name,
                    "the fields `tokens`, `period_ms` and `burst` must each be at least 1, because a \
                     rate limit of zero would reject every request"
                        .into(),
                ));
            }
        }

        self.check_timeouts()?;
        self.check_minimums()?;
        self.check_maximums()
    }

    #[allow(
        clippy::too_many_lines,
        reason = "a table with one entry for each limit"
    )]
    fn check_minimums(&self) -> Result<(), ConfigError> {
        let minimums = [
            ("limits.connections_max", self.limits.connections_max, 1),
            ("limits.http_headers_max", self.limits.http_headers_max, 8),
            (
                "limits.http2_requests_max",
                self.limits.http2_requests_max,
                1,
            ),
            (
                "limits.http_body_bytes_max",
                self.limits.http_body_bytes_max,
                1_024,
            ),
            (
                "limits.http_large_bodies_max",
                self.limits.http_large_bodies_max,
                1,
            ),
            (
                "limits.http_requests_in_flight_max",
                self.limits.http_requests_in_flight_max,
                1,
            ),
            (
                "limits.sockets_per_credential_max",
                self.limits.sockets_per_credential_max,
                1,
            ),
            (
                "limits.streams_per_credential_max",
                self.limits.streams_per_credential_max,
                1,
            ),
            (
                "limits.owned_streams_per_credential_max",
                self.limits.owned_streams_per_credential_max,
                1,
            ),
            (
                "limits.large_bytes_max",
                self.limits.large_bytes_max,
                1_024 * 1_024,
            ),
            (
                "limits.topics_per_socket_max",
                self.limits.topics_per_socket_max,
                1,
            ),
            ("limits.topic_bytes_max", self.limits.topic_bytes_max, 64),
            ("limits.streams_live_max", self.limits.streams_live_max, 1),
            (
                "limits.payment_channels_live_max",
                self.limits.payment_channels_live_max,
                1,
            ),
            (
                "limits.stream_read_bytes_max",
                self.limits.stream_read_bytes_max,
                1_024,
            ),
            (
                "limits.http_head_bytes_max",
                self.limits.http_head_bytes_max,
                8_192,
            ),
            (
                "limits.longpoll_sessions_max",
                self.limits.longpoll_sessions_max,
                1,
            ),
            (
                "limits.longpoll_body_bytes_max",
                self.limits.longpoll_body_bytes_max,
                1_024,
            ),
            (
                "limits.longpoll_answer_bytes_max",
                self.limits.longpoll_answer_bytes_max,
                1_024,
            ),
            (
                "limits.message_bytes_max",
                self.limits.message_bytes_max,
                1_024,
            ),
            (
                "limits.hosted_message_bytes_max",
                self.limits.hosted_message_bytes_max,
                1_024 * 1_024,
            ),
            (
                "limits.hosted_database_bytes_max",
                self.limits.hosted_database_bytes_max,
                1_024 * 1_024,
            ),
            (
                "limits.outbound_queue_bytes_max",
                self.limits.outbound_queue_bytes_max,
                4_096,
            ),
            (
                "limits.reader_lag_bytes_max",
                self.limits.reader_lag_bytes_max,
                1_024,
            ),
            (
                "limits.requests_in_flight_per_socket_max",
                self.limits.requests_in_flight_per_socket_max,
                1,
            ),
            (
                "limits.store_queue_writes_max",
                self.limits.store_queue_writes_max,
                1,
            ),
            (
                "limits.store_batch_rows_max",
                self.limits.store_batch_rows_max,
                1,
            ),
            (
                "limits.store_connections_max",
                self.limits.store_connections_max,
                STORE_CONNECTIONS_MIN,
            ),
            ("limits.page_items_max", self.limits.page_items_max, 1),
            ("limits.cluster_peers_max", self.limits.cluster_peers_max, 1),
            (
                "limits.cluster_handshakes_max",
                self.limits.cluster_handshakes_max,
                1,
            ),
            (
                "limits.cluster_window_bytes_max",
                self.limits.cluster_window_bytes_max,
                64 * 1_024,
            ),
            (
                "limits.cluster_message_bytes_max",
                self.limits.cluster_message_bytes_max,
                1_024 * 1_024,
            ),
            (
                "limits.cluster_outbox_bytes_max",
                self.limits.cluster_outbox_bytes_max,
                self.limits.cluster_message_bytes_max + self.limits.cluster_window_bytes_max,
            ),
            (
                "limits.cluster_redis_queue_bytes_max",
                self.limits.cluster_redis_queue_bytes_max,
                self.limits.cluster_message_bytes_max + self.limits.cluster_window_bytes_max,
            ),
        ];

        for (name, value, minimum) in minimums {
            if value < minimum {
                return Err(ConfigError(format!(
                    "{name}: must be at least {minimum}, not {value}"
                )));
            }
        }

        Ok(())
    }

    /// Rejects empty file names, which would silently turn a feature off.
    fn check_file_paths(&self) -> Result<(), ConfigError> {
        // The embedded store ignores `store.tls_ca`.
        let tls_ca = if self.store.url.is_some() {
            self.store.tls_ca.as_ref()
        } else {
            None
        };
        let files = [
            ("http.tls_certificate", self.http.tls_certificate.as_ref()),
            ("http.tls_key", self.http.tls_key.as_ref()),
            ("store.tls_ca", tls_ca),
        ];

        match files
            .iter()
            .find(|(_, file)| file.is_some_and(|file| file.as_os_str().is_empty()))
        {
            Some((name, _)) => Err(ConfigError(format!(
                "{name}: is empty. Set it to the path of a file, or remove the setting."
            ))),
            None => Ok(()),
        }
    }

    fn check_negotiation(&self) -> Result<(), ConfigError> {
        let negotiation::NegotiationSettings {
            rounds_max,
            timeout_ms,
            ..
        } = self.negotiation;

        // All offers of a negotiation are read and written together. The number of rounds is capped
        // to keep those reads and writes small.
        if !(2..=100).contains(&rounds_max) {
            return Err(ConfigError(format!(
                "negotiation.rounds_max: must be from 2 to 100, not {rounds_max}"
            )));
        }

        if timeout_ms < 1_000 {
            return Err(ConfigError(format!(
                "negotiation.timeout_ms: must be at least 1000, not {timeout_ms}"
            )));
        }
        Ok(())
    }

    fn check_timeouts(&self) -> Result<(), ConfigError> {
        let times = [
            (
                "limits.handshake_timeout_ms",
                self.limits.handshake_timeout_ms,
            ),
            (
                "limits.http_idle_timeout_ms",
                self.limits.http_idle_timeout_ms,
            ),
            (
                "limits.socket_idle_timeout_ms",
                self.limits.socket_idle_timeout_ms,
            ),
            (
                "limits.reader_stall_timeout_ms",
                self.limits.reader_stall_timeout_ms,
            ),
            (
                "limits.mcp_session_idle_ms",
                self.limits.mcp_session_idle_ms,
            ),
            ("limits.longpoll_window_ms", self.limits.longpoll_window_ms),
            ("limits.provider_absent_ms", self.limits.provider_absent_ms),
            (
                "limits.payment_channel_accept_ms",
                self.limits.payment_channel_accept_ms,
            ),
            (
                "limits.payment_proposal_ms",
                self.limits.payment_proposal_ms,
            ),
            (
                "limits.payment_close_notice_ms",
                self.limits.payment_close_notice_ms,
            ),
            (
                "limits.store_statement_timeout_ms",
                self.limits.store_statement_timeout_ms,
            ),
            (
                "limits.store_call_timeout_ms",
                self.limits.store_call_timeout_ms,
            ),
            ("webhooks.timeout_ms", self.webhooks.timeout_ms),
            ("alerts.every_ms", self.alerts.every_ms),
        ];

        for (name, value) in times {
            if value < TIMEOUT_MS_MIN {
                return Err(ConfigError(format!(
                    "{name}: must be at least {TIMEOUT_MS_MIN}, not {value}"
                )));
            }
        }

        Ok(())
    }

    fn check_maximums(&self) -> Result<(), ConfigError> {
        let concurrency_limits = [
            ("limits.connections_max", self.limits.connections_max),
            (
                "limits.http_large_bodies_max",
                self.limits.http_large_bodies_max,
            ),
            (
                "limits.http_requests_in_flight_max",
                self.limits.http_requests_in_flight_max,
            ),
            (
                "limits.store_queue_writes_max",
                self.limits.store_queue_writes_max,
            ),
            (
                "limits.store_connections_max",
                self.limits.store_connections_max,
            ),
            ("webhooks.in_flight_max", self.webhooks.in_flight_max),
            (
                "limits.cluster_handshakes_max",
                self.limits.cluster_handshakes_max,
            ),
        ];

        for (name, value) in concurrency_limits {
            if value > SEMAPHORE_PERMITS_MAX {
                return Err(ConfigError(format!(
                    "{name}: must be at most {SEMAPHORE_PERMITS_MAX}, not {value}"
                )));
            }
        }

        if self.ledger.platform_fee_bps > FEE_BPS_MAX {
            let fee = self.ledger.platform_fee_bps;
            return Err(ConfigError(format!(
                "ledger.platform_fee_bps: must be at most {FEE_BPS_MAX}, not {fee}"
            )));
        }

        let currency = &self.ledger.currency;
        if currency.is_empty() || currency.len() > 16 || currency.chars().any(char::is_control) {
            return Err(ConfigError(
                "ledger.currency: must be 1 to 16 bytes long, without control characters".into(),
            ));
        }

        if self.accounts.session_ttl_ms < 1 {
            return Err(ConfigError(
                "accounts.session_ttl_ms: must be at least 1".into(),
            ));
        }
        Ok(())
    }

    /// Returns the policy that decides which browser origins may connect.
    ///
    /// # Errors
    /// Fails if a pattern in `http.origins` is malformed.
    pub fn origin_policy(&self) -> Result<OriginPolicy, ConfigError> {
        if self.http.origins.is_empty() {
            return Ok(OriginPolicy::Any);
        }

        let patterns = self
            .http
            .origins
            .iter()
            .map(|text| OriginPattern::parse(text));
        let patterns: Result<Vec<_>, _> = patterns.collect();
        patterns
            .map(OriginPolicy::Only)
            .map_err(|error| ConfigError(format!("http.origins: {error}")))
    }
}
