//! The floor of REST: a hyper server that parses a chunk and answers, with no accounts, store or
//! readers.

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::net::TcpListener;

#[derive(Deserialize)]
struct Chunk {
    content: String,
    kind: String,
}

/// Serves until it is killed, on as many threads as a node has.
pub fn run(address: &str) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let listener = TcpListener::bind(address).await.unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            stream.set_nodelay(true).unwrap();
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(answer)),
            );
        }
    });
}

async fn answer(request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let chunk: Chunk = serde_json::from_slice(&body).unwrap();
    let text = format!(
        r#"{{"data":{{"seq":{}}}}}"#,
        chunk.content.len() + chunk.kind.len()
    );
    let response = Response::builder()
        .status(StatusCode::ACCEPTED)
        .header("content-type", "application/json");
    Ok(response.body(Full::new(text.into())).unwrap())
}
