//! The messages of streams that carry calls.

use super::{duration, proto};
use crate::domain::failure::{Failure, Refused, Violations};
use proto::pipeline_request::Call;
use std::time::Duration;

/// A call, and the time that its caller gives it; its request_id may be one that is in use.
pub(in crate::rpc) fn call(
    request: proto::PipelineRequest,
    is_in_use: bool,
) -> Result<(Call, Option<Duration>), Failure> {
    let mut bad = Violations::default();
    let request_id = match request.request_id {
        1.. if is_in_use => Err("request_id must not be that of a call in flight"),
        1.. => Ok(()),
        _ => Err("request_id must be greater than zero"),
    };
    bad.check("request_id", request_id.map_err(Refused::invalid));
    let timeout = request.timeout.map(|timeout| match duration(timeout)? {
        Duration::ZERO => Err(Refused::invalid("timeout must be greater than zero")),
        timeout => Ok(timeout),
    });
    let timeout = bad.check("timeout", timeout.transpose());
    let unset = || Refused::invalid("call must be one that the service knows");
    let call = bad.check("call", request.call.ok_or_else(unset));
    let parts = || Some((call?, timeout?));
    bad.finish(parts())
}
