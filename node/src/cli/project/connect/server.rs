//! The HTTP client with which `muster connect` calls the user's agent or model server (the upstream
//! server).

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, USER_AGENT};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use muster_agents::connector::{Connector, ResponseBody, with_causes};
use muster_platform::system_clock;
use muster_protocol::protocol_endpoints::a2a::CARD_PATH;
use muster_protocol::protocol_endpoints::a2a::card::ServerInterface;
use muster_protocol::protocol_endpoints::object::Object;
use muster_protocol::protocol_endpoints::relay::RelayFailure;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// The time limit for fetching an A2A agent card or an error body, which are both short. It does
/// not apply to a model's answer.
const SHORT_BODY_TIMEOUT: Duration = Duration::from_secs(10);
const SHORT_BODY_BYTES_MAX: usize = 1024 * 1024;
const ERROR_TEXT_CHARS_MAX: usize = 500;
/// The user's headers and query string may contain secrets. Every word in them that has at least
/// this length is therefore removed from error messages. Shorter words are kept, because they are
/// unlikely to be secrets, and removing them would also cut pieces out of ordinary words.
const SECRET_BYTES_MIN: usize = 8;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);

pub(super) struct UpstreamServer {
    pub url: Uri,
    headers: HeaderMap,
    connector: Connector,
    /// The cached URL and interface of an A2A server.
    a2a: OnceCell<(Uri, ServerInterface)>,
}

impl UpstreamServer {
    pub fn new(url: Uri, headers: HeaderMap, connector: Connector) -> Self {
        Self {
            connector: connector.with_proxy_for(&url),
            url,
            headers,
            a2a: OnceCell::new(),
        }
    }

    /// Returns the URL of another path on the same server. The URL always uses the configured host,
    /// even if a redirect or an A2A agent card names a different host. Every request carries the
    /// user's headers, which may contain credentials, so no request may go to another host.
    fn url_with_path(&self, path: &str) -> Uri {
        let mut parts = self.url.clone().into_parts();
        parts.path_and_query = self
            .url
            .query()
            .map_or_else(|| path.parse(), |query| format!("{path}?{query}").parse())
            .ok();
        Uri::from_parts(parts).unwrap_or_else(|_| self.url.clone())
    }

    /// Returns the URL of a model server's `endpoint`. The user may have passed only the host, a
    /// base URL such as `/v1`, or the endpoint's full URL.
    pub fn model_url(&self, endpoint: &str) -> Uri {
        match self.url.path().trim_end_matches('/') {
            "" => self.url_with_path(&format!("/v1{endpoint}")),
            path => self.url_with_path(&format!("{}{endpoint}", path.trim_end_matches(endpoint))),
        }
    }

    /// Returns the URL and interface for calling an A2A (Agent2Agent protocol) server. Both come
    /// from the server's *agent card*, which is a JSON document that describes the server. The card
    /// is looked up below the configured path first, and then at the root of the server.
    pub async fn a2a_endpoint(&self) -> Result<&(Uri, ServerInterface), RelayFailure> {
        let base = self.url.path().trim_end_matches(CARD_PATH);
        let discover = async {
            let card_path = format!("{}{CARD_PATH}", base.trim_end_matches('/'));
            if let Some(interface) = self.fetch_agent_card(&card_path).await? {
                let advertised_url = interface
                    .url
                    .as_ref()
                    .and_then(|url| url.parse::<Uri>().ok());
                let path = advertised_url.as_ref().map_or(base, Uri::path);
                return Ok((self.url_with_path(path), interface));
            }

            let root_card = self.fetch_agent_card(CARD_PATH).await?;
            Ok((
                self.url.clone(),
                root_card.unwrap_or(ServerInterface::WITHOUT_CARD),
            ))
        };
        self.a2a.get_or_try_init(|| discover).await
    }

    /// Fetches the agent card at `path`. Returns `None` if the server has no valid card there.
    async fn fetch_agent_card(&self, path: &str) -> Result<Option<ServerInterface>, RelayFailure> {
        let fetched = timeout(
            SHORT_BODY_TIMEOUT,
            self.send(
                Method::GET,
                self.url_with_path(path),
                &HeaderMap::new(),
                Bytes::new(),
            ),
        )
        .await;
        let response = fetched.map_err(|_| {
            RelayFailure::transient(
                "the A2A server did not send its agent card in time. Check that the server is responding",
            )
})?;

        match response {
            Ok(body) => {
                let bytes = read_short_body(body).await?;
                Ok(serde_json::from_slice(&bytes)
                    .ok()
                    .as_ref()
                    .map(ServerInterface::from_card))
            }
            Err(failure) if failure.retry => Err(failure),
            Err(_) => Ok(None),
        }
    }

    pub async fn post(
        &self,
        url: Uri,
        headers: &HeaderMap,
        body: &Object,
    ) -> Result<ResponseBody, RelayFailure> {
        self.send(Method::POST, url, headers, body.encode().into())
            .await
    }

    async fn send(
        &self,
        method: Method,
        url: Uri,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<ResponseBody, RelayFailure> {
        let mut response = self
            .send_once(method.clone(), url, headers, body.clone())
            .await?;

        // Web frameworks use a redirect to add or remove a trailing slash. So follow one redirect,
        // as long as it stays on the same server.
        if matches!(response.status().as_u16(), 307 | 308)
            && let Some(Ok(moved)) = response
                .headers()
                .get(LOCATION)
                .map(|location| Uri::try_from(location.as_bytes()))
            && moved
                .authority()
                .is_none_or(|authority| Some(authority) == self.url.authority())
        {
            response = self
                .send_once(method, self.url_with_path(moved.path()), headers, body)
                .await?;
        }

        let (head, body) = response.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }

        // After an error response, many servers close the connection without notice.
        self.connector.discard_connections();
        let body = read_short_body(body).await.unwrap_or_default();
        let error = serde_json::from_slice::<Object>(&body)
            .unwrap_or_default()
            .object("error");
        let should_retry =
            header_text(&head.headers, "x-should-retry").and_then(|text| text.parse::<bool>().ok());
        let failure = RelayFailure::from_http_status(
            head.status.as_u16(),
            &self.redacted_error_text(&body),
            &error,
            should_retry,
        );

        let retry_in_ms =
            retry_after(&head.headers).map(|delay| delay.min(RETRY_AFTER_MAX).as_millis() as u64);
        Err(RelayFailure {
            retry_in_ms,
            ..failure
        })
    }

    /// Returns the start of an error body, for the task's client to read. Secrets are redacted,
    /// because a server or proxy may echo the request in its error.
    fn redacted_error_text(&self, body: &[u8]) -> String {
        let configured_values = self
            .headers
            .values()
            .filter_map(|value| value.to_str().ok())
            .chain(self.url.query());
        let secrets = configured_values.flat_map(|text| text.split([' ', '&', '=', ';']));
        let mut text = String::from_utf8_lossy(body).into_owned();

        for secret in secrets.filter(|word| word.len() >= SECRET_BYTES_MIN) {
            text = text.replace(secret, "…");
        }

        let start: String = text.chars().take(ERROR_TEXT_CHARS_MAX).collect();
        format!("{start}{}", self.connector.route())
            .trim()
            .to_owned()
    }

    async fn send_once(
        &self,
        method: Method,
        url: Uri,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<Response<ResponseBody>, RelayFailure> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = url;

        let default_headers = [
            (CONTENT_TYPE, "application/json"),
            (ACCEPT, "application/json"),
            (USER_AGENT, "muster-connect"),
        ];
        request
            .headers_mut()
            .extend(default_headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        request.headers_mut().extend(headers.clone());
        request.headers_mut().extend(self.headers.clone());

        self.connector.send(request).await.map_err(|error| {
            let route = self.connector.route();
            RelayFailure::transient(format!("the server cannot be reached{route}: {error}"))
        })
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// Returns the retry delay that the server requests. If `Retry-After` is a date, the delay is
/// measured from the response's `Date` header, because the server's clock may differ from ours.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let delay = |name: &str, units_per_second: f64| {
        Duration::try_from_secs_f64(
            header_text(headers, name)?.parse::<f64>().ok()? / units_per_second,
        )
        .ok()
    };

    let date = |name: &str| httpdate::parse_http_date(header_text(headers, name)?).ok();
    delay("retry-after-ms", 1_000.0)
        .or_else(|| delay("retry-after", 1.0))
        .or_else(|| {
            let local_time = UNIX_EPOCH
                + Duration::from_millis(system_clock::uncorrected_time().unix_ms_unsigned());
            date("retry-after")?
                .duration_since(date("date").unwrap_or(local_time))
                .ok()
        })
}

/// Reads a short body, such as an agent card or an error. Returns no bytes if the body exceeds the
/// size limit.
async fn read_short_body(body: ResponseBody) -> Result<Bytes, RelayFailure> {
    match timeout(
        SHORT_BODY_TIMEOUT,
        Limited::new(body, SHORT_BODY_BYTES_MAX).collect(),
    )
    .await
    {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Ok(Bytes::new()),
        Ok(Err(error)) => Err(RelayFailure::transient(format!(
            "the server's response broke off: {}",
            with_causes(&*error)
        ))),
        Err(_) => Err(RelayFailure::transient(
            "the server started to respond, but `muster connect` timed out while waiting for the rest \
             of the response",
        )),
    }
}
