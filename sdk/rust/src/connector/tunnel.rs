//! Sends an unencrypted WebSocket handshake through a proxy's `CONNECT` tunnel.
//!
//! `reqwest` opens a tunnel only for TLS. It would ask the proxy to forward this handshake, and
//! most proxies then remove the `Upgrade` header.

use std::error::Error;

use http::header::{HOST, HeaderValue};
use http::{Request, Response, Uri};
use hyper::client::conn::http1;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use reqwest::Body;
use rustls::ClientConfig;
use tower_service::Service;

use super::proxy::{Proxy, port_of};

/// `tls` is used if the proxy itself has an `https` address.
pub async fn send(
    proxy: &Proxy,
    tls: ClientConfig,
    mut request: Request<Body>,
) -> Result<Response<Body>, Box<dyn Error + Send + Sync>> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    let mut tunnel = Tunnel::new(proxy.uri.clone(), HttpsConnector::from((tcp, tls)));
    if let Some(authorization) = &proxy.authorization {
        tunnel = tunnel.with_auth(authorization.clone());
    }

    // The port must be explicit, because the tunnel's default is 443.
    let uri = request.uri().clone();
    let host = uri.host().unwrap_or_default();
    let address = format!("{host}:{}", port_of(&uri));
    let stream = tunnel.call(address.parse()?).await?;
    let (mut sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection.with_upgrades());

    let authority = uri.authority().map_or(host, |authority| authority.as_str());
    request
        .headers_mut()
        .insert(HOST, HeaderValue::from_str(authority)?);
    *request.uri_mut() = uri
        .path_and_query()
        .cloned()
        .map(Uri::from)
        .unwrap_or_default();
    Ok(sender.send_request(request).await?.map(Body::wrap))
}
