//! Validates the headers of an HTTP request, and turns its body into a gRPC message.

use super::json;
use crate::access::Caller;
use crate::rpc::codec::PREFIX_BYTES;
use crate::rpc::services::coordination_service_server::SERVICE_NAME;
use crate::rpc::{descriptors, status};
use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, ORIGIN, TE};
use http::{HeaderValue, Method, Request, StatusCode, Version};
use prost_reflect::MethodDescriptor;
use tonic::Status;

pub(super) const JSON: &str = "application/json";
pub(super) const PROTO: &str = "application/proto";
/// The largest number in `grpc-timeout`.
const MAX_GRPC_TIMEOUT: u64 = 99_999_999;

/// A web page can reach this port through a proxy and choose the content type, but it cannot set
/// `TE`. A gRPC-Web proxy, which has its own origin policy, does set it.
pub(in crate::rpc) fn is_grpc<B>(request: &Request<B>) -> bool {
    let headers = request.headers();
    let content_type = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let name = content_type.and_then(|value| value.split(|byte| b"+; ".contains(byte)).next());
    request.version() == Version::HTTP_2
        && name.is_some_and(|name| name.eq_ignore_ascii_case(b"application/grpc"))
        && (headers.contains_key(TE) || !headers.contains_key(ORIGIN))
}

pub(super) fn is_index<B>(request: &Request<B>) -> bool {
    request.uri().path() == "/"
        && matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(ORIGIN)
}

/// Request extension of everything but gRPC.
pub(in crate::rpc) type HttpRequest = Result<HttpCall, Refusal>;

/// A request that is rejected for its headers. The middleware reports it like any other failure.
#[derive(Clone, Copy, Debug)]
pub(in crate::rpc) struct Refusal(pub(super) StatusCode, &'static str);

impl Refusal {
    pub(in crate::rpc) fn status(self) -> Status {
        status::http_refusal(self.0, self.1)
    }
}

#[derive(Clone, Debug)]
pub(in crate::rpc) struct HttpCall {
    pub(super) method: MethodDescriptor,
    pub(super) is_json: bool,
    has_version: bool,
}

impl HttpCall {
    /// Also replaces the request's gRPC headers with those that the call implies.
    pub(super) fn accept<B>(request: &mut Request<B>, is_enabled: bool) -> HttpRequest {
        let refuse = |status, why| Err(Refusal(status, why));
        let headers = request.headers();
        let header = |name: &str| Some(headers.get(name)?.to_str().unwrap_or_default());
        if !is_enabled {
            let why = "this port serves only gRPC: --no-http-api is set";
            return refuse(StatusCode::NOT_IMPLEMENTED, why);
        }
        // Browsers send it with every POST, so this stops both CSRF and DNS rebinding.
        if headers.contains_key(ORIGIN) {
            let why = "web pages may not call this API: the request has an Origin header";
            return refuse(StatusCode::FORBIDDEN, why);
        }
        let Some(method) = descriptors::method_at(request.uri().path()) else {
            let why =
                "unknown RPC; expected a path such as /claimlock.v1.CoordinationService/Claim";
            return refuse(StatusCode::NOT_FOUND, why);
        };
        if request.method() != Method::POST {
            return refuse(StatusCode::METHOD_NOT_ALLOWED, "the method must be POST");
        }
        let content_type = header(CONTENT_TYPE.as_str()).unwrap_or_default();
        if !descriptors::is_unary(&method) {
            // A streaming client reads only the status, and infers `unimplemented` from 404.
            let status = match content_type.starts_with("application/connect+") {
                true => StatusCode::NOT_FOUND,
                false => StatusCode::NOT_IMPLEMENTED,
            };
            return refuse(status, "streaming RPCs are available only over gRPC");
        }
        let is_json = is_media_type(content_type, JSON);
        if !is_json && !is_media_type(content_type, PROTO) {
            let why = "Content-Type must be application/json in UTF-8, or application/proto; \
                       gRPC needs HTTP/2";
            return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, why);
        }
        let mut encodings = headers.get_all(CONTENT_ENCODING).iter();
        if encodings.any(|name| !name.as_bytes().eq_ignore_ascii_case(b"identity")) {
            let why = "unsupported Content-Encoding; supported encodings: identity";
            return refuse(StatusCode::NOT_IMPLEMENTED, why);
        }
        if request.uri().query().is_some_and(|query| !query.is_empty()) {
            let why = "the URL must have no query; send every field in the body";
            return refuse(StatusCode::BAD_REQUEST, why);
        }
        let has_version = match header("connect-protocol-version") {
            version @ (None | Some("1")) => version.is_some(),
            _ => {
                return refuse(
                    StatusCode::BAD_REQUEST,
                    "Connect-Protocol-Version must be 1",
                );
            }
        };
        let timeout = header("connect-timeout-ms").map(grpc_timeout).transpose()?;

        let headers = request.headers_mut();
        headers.remove("grpc-encoding");
        match timeout {
            Some(timeout) => headers.insert("grpc-timeout", timeout),
            None => headers.remove("grpc-timeout"),
        };
        Ok(Self {
            method,
            is_json,
            has_version,
        })
    }

    /// A request forged through another server has no `Origin`, but cannot set headers either. An
    /// unverified `Authorization` header proves nothing, because a URL's user name becomes one.
    pub(in crate::rpc) fn check_forgery(&self, caller: &Caller) -> Result<(), Refusal> {
        if self.has_version || caller.credential().is_some() || !is_admin(&self.method) {
            return Ok(());
        }
        let why = "without authentication, admin RPCs need the header Connect-Protocol-Version: 1";
        Err(Refusal(StatusCode::BAD_REQUEST, why))
    }
}

/// A new service counts as administrative until it is listed here.
pub(super) fn is_admin(method: &MethodDescriptor) -> bool {
    ![SERVICE_NAME, "grpc.health.v1.Health"].contains(&method.parent_service().full_name())
}

fn is_media_type(content_type: &str, expected: &str) -> bool {
    let is = |text: &str, word| text.trim().trim_matches('"').eq_ignore_ascii_case(word);
    let mut parts = content_type.split(';');
    parts.next().is_some_and(|name| is(name, expected))
        && parts
            .filter_map(|parameter| parameter.split_once('='))
            .all(|(name, value)| !is(name, "charset") || is(value, "utf-8") || is(value, "utf8"))
}

fn grpc_timeout(millis: &str) -> Result<HeaderValue, Refusal> {
    let is_number = millis.len() <= 10 && millis.bytes().all(|byte| byte.is_ascii_digit());
    let timeout = match millis.parse::<u64>() {
        Ok(millis @ 1..=MAX_GRPC_TIMEOUT) if is_number => format!("{millis}m"),
        Ok(millis @ 1..) if is_number => format!("{}S", millis / 1000),
        _ => {
            let why = "Connect-Timeout-Ms must be a positive integer of at most 10 digits";
            return Err(Refusal(StatusCode::BAD_REQUEST, why));
        }
    };
    Ok(timeout.try_into().expect("digits and a letter"))
}

/// Collects a request body.
#[derive(Debug)]
pub(in crate::rpc) struct Upload {
    call: HttpCall,
    max_bytes: usize,
    max_header_bytes: usize,
    /// Starts with space for the gRPC prefix.
    received: Vec<u8>,
}

impl Upload {
    pub(in crate::rpc) fn new(
        call: HttpCall,
        max_message: usize,
        max_header_bytes: usize,
    ) -> Box<Self> {
        // Base64 adds a third, and some JSON encoders escape its `+` or `/`.
        let allowance = if call.is_json { max_message / 2 } else { 0 };
        Box::new(Self {
            call,
            max_bytes: PREFIX_BYTES + max_message + allowance,
            max_header_bytes,
            received: vec![0; PREFIX_BYTES],
        })
    }

    pub(in crate::rpc) fn memory(&self) -> usize {
        self.received.len()
    }

    pub(in crate::rpc) fn push(&mut self, data: &[u8]) {
        self.received.extend_from_slice(data);
    }

    /// Checks the size, including the bytes that `Content-Length` still announces.
    pub(in crate::rpc) fn check_size(&self, announced: u64) -> Result<(), Status> {
        match announced.saturating_add(self.memory() as u64) <= self.max_bytes as u64 {
            true => Ok(()),
            false => Err(status::too_large_message()),
        }
    }

    /// The gRPC message with its prefix.
    pub(in crate::rpc) fn finish(self) -> Result<Bytes, Status> {
        let mut message = self.received;
        if self.call.is_json {
            let text = std::mem::replace(&mut message, vec![0; PREFIX_BYTES]);
            let input = self.call.method.input();
            json::to_protobuf(
                &input,
                &text[PREFIX_BYTES..],
                self.max_header_bytes,
                &mut message,
            )
            .map_err(status::from_failure)?;
        }
        let length = u32::try_from(message.len() - PREFIX_BYTES);
        let length = length.map_err(|_| status::too_large_message())?;
        message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        Ok(message.into())
    }
}
