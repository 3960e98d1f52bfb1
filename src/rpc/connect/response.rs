//! Converts a unary gRPC response to a Connect response.

use super::request::{HttpCall, HttpRequest, JSON, PROTO};
use crate::rpc::codec::PREFIX_BYTES;
use crate::rpc::extensions::{LARGE_RESPONSE_BYTES, with_reservation};
use crate::rpc::{descriptors, status};
use base64::prelude::{BASE64_STANDARD_NO_PAD, Engine as _};
use bytes::Bytes;
use claimlock_domain::failure::{Cause, Failure};
use futures_util::{StreamExt as _, stream};
use http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost::Message as _;
use prost_reflect::DynamicMessage;
use serde_json::json;
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

const INDEX: &str = "\
This is Claimlock's API port: idempotency keys and locks over gRPC, or HTTP and JSON (the Connect protocol).
POST to a path such as /claimlock.v1.CoordinationService/Claim; see docs/grpc.md. Health checks and metrics have their own port.
";

pub(super) fn index() -> Response<Body> {
    respond("text/plain; charset=utf-8", Body::new(Full::from(INDEX)))
}

fn respond(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    response
}

/// A successful response keeps the extensions, which hold its grant. An error rolls the grant back.
pub(super) async fn convert<R>(
    grpc: Response<R>,
    request: HttpRequest,
    version: Version,
    reserve: impl FnOnce(usize) -> Option<Box<dyn Send>>,
) -> Response<Body>
where
    R: http_body::Body<Data = Bytes, Error = Status> + Send + Unpin + 'static,
{
    let (head, mut rest) = grpc.into_parts();
    let call = match request {
        Ok(call) => call,
        Err(refusal) => return error(&status_in(&head.headers), Some(refusal.0)),
    };
    // The encoder yields a message as one frame.
    let data = match rest.frame().await.map(|frame| frame.map(Frame::into_data)) {
        Some(Ok(Ok(message))) => encode(&call, message.slice(PREFIX_BYTES..), reserve),
        Some(Ok(Err(end))) => Err(status_in(end.trailers_ref().unwrap_or(&head.headers))),
        Some(Err(status)) => Err(status),
        None => Err(status_in(&head.headers)),
    };
    let data = match data {
        Ok(data) => data,
        Err(status) => return error(&status, None),
    };
    let body = if version == Version::HTTP_2 {
        // Flow control can hold the data back. Until then, `rest` keeps the request's memory reserved.
        let frames = stream::iter([Ok(data)]).chain(rest.into_data_stream());
        Body::new(StreamBody::new(frames.map(|data| data.map(Frame::data))))
    } else {
        // hyper does not poll past the length, but the metrics need the status in the trailers.
        while rest.frame().await.is_some() {}
        Body::new(Full::new(data))
    };
    let mut response = respond(if call.is_json { JSON } else { PROTO }, body);
    *response.extensions_mut() = head.extensions;
    response
}

fn defect(cause: impl std::fmt::Display) -> Status {
    status::from_failure(Failure::Defect(Cause::new(cause)))
}

fn status_in(headers: &HeaderMap) -> Status {
    Status::from_header_map(headers).unwrap_or_else(|| defect("response has no message or status"))
}

fn encode(
    call: &HttpCall,
    mut data: Bytes,
    reserve: impl FnOnce(usize) -> Option<Box<dyn Send>>,
) -> Result<Bytes, Status> {
    if call.is_json {
        let message = DynamicMessage::decode(call.method.output(), data).map_err(defect)?;
        let json = serde_json::to_vec(&message).map_err(defect)?;
        data = json.into_boxed_slice().into();
    }
    if data.len() <= LARGE_RESPONSE_BYTES {
        return Ok(data);
    }
    let memory = reserve(data.len()).ok_or_else(status::overloaded)?;
    Ok(with_reservation(data, memory))
}

fn error(status: &Status, refusal: Option<StatusCode>) -> Response<Body> {
    let mut details = tonic_types::Status::decode(status.details())
        .unwrap_or_default()
        .details;
    // Callers without a protobuf library read the reason from the first detail.
    details.sort_by_key(|detail| !detail.type_url.ends_with(".ErrorInfo"));
    let details = details.iter().map(|detail| {
        let name = detail.type_url.rsplit('/').next().unwrap_or_default();
        let message = descriptors::POOL.get_message_by_name(name);
        let debug = message.and_then(|m| DynamicMessage::decode(m, &detail.value[..]).ok());
        json!({"type": name, "value": BASE64_STANDARD_NO_PAD.encode(&detail.value), "debug": debug})
    });
    let (code, http_status) = connect_code(status.code());
    let body =
        json!({"code": code, "message": status.message(), "details": Vec::from_iter(details)});
    let mut response = respond(JSON, Body::new(Full::from(body.to_string())));
    // HTTP has more specific statuses for what Connect calls unimplemented.
    let http_status = refusal
        .filter(|_| status.code() == Code::Unimplemented)
        .unwrap_or_else(|| http_status.try_into().expect("a valid status"));
    *response.status_mut() = http_status;
    let headers = response.headers_mut();
    match http_status {
        StatusCode::METHOD_NOT_ALLOWED => headers.insert(ALLOW, HeaderValue::from_static("POST")),
        StatusCode::UNAUTHORIZED => {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"))
        }
        _ => None,
    };
    if let Some(delay) = status
        .get_details_retry_info()
        .and_then(|retry| retry.retry_delay)
    {
        let seconds = delay.as_secs() + u64::from(delay.subsec_nanos() > 0);
        headers.insert(RETRY_AFTER, seconds.into());
    }
    response
}

fn connect_code(code: Code) -> (&'static str, u16) {
    match code {
        Code::Cancelled => ("canceled", 499),
        Code::Ok | Code::Unknown => ("unknown", 500),
        Code::InvalidArgument => ("invalid_argument", 400),
        Code::DeadlineExceeded => ("deadline_exceeded", 504),
        Code::NotFound => ("not_found", 404),
        Code::AlreadyExists => ("already_exists", 409),
        Code::PermissionDenied => ("permission_denied", 403),
        Code::ResourceExhausted => ("resource_exhausted", 429),
        Code::FailedPrecondition => ("failed_precondition", 400),
        Code::Aborted => ("aborted", 409),
        Code::OutOfRange => ("out_of_range", 400),
        Code::Unimplemented => ("unimplemented", 501),
        Code::Internal => ("internal", 500),
        Code::Unavailable => ("unavailable", 503),
        Code::DataLoss => ("data_loss", 500),
        Code::Unauthenticated => ("unauthenticated", 401),
    }
}
