//! Under the nextest profile `http`, sends the unary calls of a gRPC channel as JSON over HTTP.
//!
//! The channel talks to an in-memory server that converts each call. Cancelling a call closes its
//! HTTP/1.1 connection. Streams still use gRPC.

use base64::prelude::*;
use bytes::Bytes;
use claimlock_client::json;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use serde_json::Value;
use std::future::ready;
use std::net::SocketAddr;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::{BoxError, ServiceExt as _};

#[derive(Clone)]
struct Bridge {
    grpc: Channel,
    http1: Client<HttpConnector, Body>,
    address: Option<SocketAddr>,
}

#[allow(clippy::disallowed_methods, reason = "not a setting of the server")]
fn is_active() -> bool {
    std::env::var("NEXTEST_PROFILE").is_ok_and(|name| name == "http")
}

/// Without a plaintext address, the JSON goes over the channel's own HTTP/2 connection.
pub fn wrap(grpc: Channel, address: Option<SocketAddr>) -> Channel {
    if !is_active() {
        return grpc;
    }
    // Decodes the descriptors now, and not while a call's deadline is running.
    json::from_bytes("ClaimRequest", &[]).unwrap();
    let http1 = Client::builder(TokioExecutor::new()).build_http();
    let bridge = Bridge {
        grpc,
        http1,
        address,
    };
    Endpoint::from_static("http://bridge").connect_with_connector_lazy(tower::service_fn(
        move |_| {
            let ((near, far), bridge) = (tokio::io::duplex(1 << 20), bridge.clone());
            let service = hyper::service::service_fn(move |request| bridge.clone().call(request));
            let mut server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            server
                .max_concurrent_streams(1000)
                .max_pending_accept_reset_streams(1000)
                .max_header_list_size(1 << 20);
            tokio::spawn(server.serve_connection(TokioIo::new(far), service));
            ready(Ok::<_, BoxError>(TokioIo::new(near)))
        },
    ))
}

impl Bridge {
    async fn call(self, request: Request<Incoming>) -> Result<Response<Body>, BoxError> {
        let path = request.uri().path().to_owned();
        let method = path.rsplit('/').next().unwrap();
        if !super::calls::rpcs().iter().any(|rpc| rpc.method == method) {
            return Ok(self.grpc.oneshot(request.map(Body::new)).await?);
        }
        let (mut head, body) = request.into_parts();
        let message = body.collect().await?.to_bytes().split_off(5);
        // A malformed message has no JSON form, and a duration that is out of range panics.
        let value =
            std::panic::catch_unwind(|| json::from_bytes(&format!("{method}Request"), &message));
        let (content_type, body) = match value {
            Ok(Ok(value)) => ("application/json", value.to_string().into()),
            _ => ("application/proto", message),
        };
        head.headers.insert("content-type", content_type.parse()?);
        head.headers.insert("connect-protocol-version", 1.into());
        if let Some(timeout) = head.headers.remove("grpc-timeout") {
            let (count, unit) = timeout.to_str()?.split_at(timeout.len() - 1);
            let nanos = count.parse::<u64>()? * 1000_u64.pow("numS".find(unit).unwrap() as u32);
            head.headers.insert(
                "connect-timeout-ms",
                nanos.div_ceil(1_000_000).max(1).into(),
            );
        }
        let mut request = Request::from_parts(head, Body::new(Full::new(body)));
        let response = match self.address {
            Some(address) => {
                *request.uri_mut() = format!("http://{address}{path}").parse()?;
                *request.version_mut() = http::Version::HTTP_11;
                self.http1.request(request).await?.map(Body::new)
            }
            None => self.grpc.oneshot(request).await?,
        };
        let is_ok = response.status() == 200;
        let value: Value = serde_json::from_slice(&response.collect().await?.to_bytes())?;
        if !is_ok {
            return Ok(status(&value).into_http());
        }
        let message = json::to_bytes(&format!("{method}Response"), &value)?;
        let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
        let trailers = HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]);
        let body = Full::<Bytes>::from(frame).with_trailers(ready(Some(Ok(trailers))));
        Ok(Response::new(Body::new(body)))
    }
}

fn status(error: &Value) -> Status {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let name = text(&error["code"])
        .replace('_', "")
        .replace("canceled", "cancelled");
    let code = (1..=16).find(|&code| format!("{:?}", Code::from(code)).eq_ignore_ascii_case(&name));
    let details = error["details"]
        .as_array()
        .unwrap()
        .iter()
        .map(|detail| prost_types::Any {
            type_url: format!("type.googleapis.com/{}", text(&detail["type"])),
            value: BASE64_STANDARD_NO_PAD
                .decode(text(&detail["value"]))
                .unwrap(),
        });
    let status = tonic_types::Status {
        code: code.unwrap(),
        message: text(&error["message"]),
        details: details.collect(),
    };
    Status::with_details(
        status.code.into(),
        &status.message,
        status.encode_to_vec().into(),
    )
}
