//! The agent's server, as the relay calls it.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, USER_AGENT};
use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use muster_agents::connector::{Connector, ResponseBody, with_causes};
use muster_platform::system_clock;
use muster_protocol::doors::a2a::CARD_PATH;
use muster_protocol::doors::a2a::card::Interface;
use muster_protocol::doors::object::Object;
use muster_protocol::doors::relay::Failure;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// For a card or an error, which are short. An answer may take any time.
const DOCUMENT_WITHIN: Duration = Duration::from_secs(10);
const DOCUMENT_BYTES_MAX: usize = 1024 * 1024;
const EXPLANATION_CHARS_MAX: usize = 500;
/// Shorter words of a header or the query are no secrets, and would be found in other words.
const SECRET_BYTES_MIN: usize = 8;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3_600);

pub(super) struct Server {
    pub url: Uri,
    headers: HeaderMap,
    connector: Connector,
    a2a: OnceCell<(Uri, Interface)>,
}

impl Server {
    pub fn new(url: Uri, headers: HeaderMap, connector: Connector) -> Self {
        Self {
            url,
            headers,
            connector: connector.using_proxy(true),
            a2a: OnceCell::new(),
        }
    }

    /// Another path of the same server. Its headers go nowhere else, whatever a card or a redirect
    /// says.
    fn at(&self, path: &str) -> Uri {
        let mut parts = self.url.clone().into_parts();
        parts.path_and_query = self
            .url
            .query()
            .map_or_else(|| path.parse(), |query| format!("{path}?{query}").parse())
            .ok();
        Uri::from_parts(parts).unwrap_or_else(|_| self.url.clone())
    }

    /// People give a model server as its host, as a client's base URL, or with the whole path.
    pub fn model_url(&self, endpoint: &str) -> Uri {
        match self.url.path().trim_end_matches('/') {
            "" => self.at(&format!("/v1{endpoint}")),
            path => self.at(&format!("{}{endpoint}", path.trim_end_matches(endpoint))),
        }
    }

    /// Where and how to call an A2A server, by its card.
    pub async fn a2a(&self) -> Result<&(Uri, Interface), Failure> {
        let base = self.url.path().trim_end_matches(CARD_PATH);
        let read = async {
            if let Some(interface) = self
                .card(&format!("{}{CARD_PATH}", base.trim_end_matches('/')))
                .await?
            {
                let named = interface
                    .url
                    .as_ref()
                    .and_then(|url| url.parse::<Uri>().ok());
                return Ok((self.at(named.as_ref().map_or(base, Uri::path)), interface));
            }

            Ok((
                self.url.clone(),
                self.card(CARD_PATH)
                    .await?
                    .unwrap_or(Interface::WITHOUT_CARD),
            ))
        };
        self.a2a.get_or_try_init(|| read).await
    }

    async fn card(&self, path: &str) -> Result<Option<Interface>, Failure> {
        let fetched = timeout(
            DOCUMENT_WITHIN,
            self.send(Method::GET, self.at(path), &HeaderMap::new(), Bytes::new()),
        )
        .await;
        match fetched.map_err(|_| {
            Failure::transient(
                "the A2A server did not send its agent card in time. Check that the server is responding",
            )
        })? {
            Ok(body) => Ok(serde_json::from_slice(&document(body).await?).ok().as_ref().map(Interface::of)),
            Err(failure) if failure.retry => Err(failure),
            Err(_) => Ok(None),
        }
    }

    pub async fn post(
        &self,
        url: Uri,
        headers: &HeaderMap,
        body: &Object,
    ) -> Result<ResponseBody, Failure> {
        self.send(Method::POST, url, headers, body.encode().into())
            .await
    }

    async fn send(
        &self,
        method: Method,
        url: Uri,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<ResponseBody, Failure> {
        let mut response = self
            .send_once(method.clone(), url, headers, body.clone())
            .await?;

        // Frameworks add or remove a trailing slash in this way.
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
                .send_once(method, self.at(moved.path()), headers, body)
                .await?;
        }

        let (head, body) = response.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }

        let body = document(body).await.unwrap_or_default();
        let error = serde_json::from_slice::<Object>(&body)
            .unwrap_or_default()
            .object("error");
        let should_retry =
            header_text(&head.headers, "x-should-retry").and_then(|text| text.parse::<bool>().ok());
        let failure = Failure::of_status(
            head.status.as_u16(),
            &self.explanation(&body),
            &error,
            should_retry,
        );

        let retry_in_ms =
            retry_after(&head.headers).map(|delay| delay.min(RETRY_AFTER_MAX).as_millis() as u64);
        Err(Failure {
            retry_in_ms,
            ..failure
        })
    }

    /// The start of an error's body. Servers and proxies repeat the request there, and the task's
    /// client reads this.
    fn explanation(&self, body: &[u8]) -> String {
        let given = self
            .headers
            .values()
            .filter_map(|value| value.to_str().ok())
            .chain(self.url.query());
        let secrets = given.flat_map(|text| text.split([' ', '&', '=', ';']));
        let mut text = String::from_utf8_lossy(body).into_owned();

        for secret in secrets.filter(|word| word.len() >= SECRET_BYTES_MIN) {
            text = text.replace(secret, "…");
        }

        let start: String = text.chars().take(EXPLANATION_CHARS_MAX).collect();
        format!("{start}{}", self.connector.route(&self.url))
            .trim()
            .to_owned()
    }

    async fn send_once(
        &self,
        method: Method,
        url: Uri,
        headers: &HeaderMap,
        body: Bytes,
    ) -> Result<Response<ResponseBody>, Failure> {
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = url;
        let usual = [
            (CONTENT_TYPE, "application/json"),
            (ACCEPT, "application/json"),
            (USER_AGENT, "muster-connect"),
        ];
        request
            .headers_mut()
            .extend(usual.map(|(name, value)| (name, HeaderValue::from_static(value))));
        request.headers_mut().extend(headers.clone());
        request.headers_mut().extend(self.headers.clone());
        self.connector.send(request).await.map_err(|error| {
            let route = self.connector.route(&self.url);
            Failure::transient(format!("the server cannot be reached{route}: {error}"))
        })
    }
}

fn header_text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The delay that a server asks for. A date is compared with the server's own `Date`, because the
/// clocks may differ.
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
            let own_time =
                UNIX_EPOCH + Duration::from_millis(system_clock::own_time().unix_ms_unsigned());
            date("retry-after")?
                .duration_since(date("date").unwrap_or(own_time))
                .ok()
        })
}

/// Empty if it is too large to be a card or an error.
async fn document(body: ResponseBody) -> Result<Bytes, Failure> {
    match timeout(
        DOCUMENT_WITHIN,
        Limited::new(body, DOCUMENT_BYTES_MAX).collect(),
    )
    .await
    {
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Ok(Bytes::new()),
        Ok(Err(error)) => Err(Failure::transient(format!(
            "the server's response broke off: {}",
            with_causes(&*error)
        ))),
        Err(_) => Err(Failure::transient(
            "the server started to respond, but `muster connect` timed out while waiting for the rest \
             of the response",
        )),
    }
}
