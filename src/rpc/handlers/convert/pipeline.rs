//! Pipeline stream messages.

use super::{duration, proto};
use claimlock_domain::failure::{Failure, InvalidValue, Violations};
use proto::pipeline_request::Call;
use std::time::Duration;

/// Parses a request and its timeout. `is_in_use` means that its `request_id` is already in flight.
pub(in crate::rpc) fn call(
    request: proto::PipelineRequest,
    is_in_use: bool,
) -> Result<(Call, Option<Duration>), Failure> {
    let mut violations = Violations::default();
    let request_id = match request.request_id {
        1.. if is_in_use => Err("request_id is already used by a request in flight"),
        1.. => Ok(()),
        _ => Err("request_id must be greater than zero"),
    };
    violations.check("request_id", request_id.map_err(InvalidValue::invalid));
    let timeout = request.timeout.map(|timeout| match duration(timeout)? {
        Duration::ZERO => Err(InvalidValue::invalid("timeout must be greater than zero")),
        timeout => Ok(timeout),
    });
    let timeout = violations.check("timeout", timeout.transpose());
    let unset = || InvalidValue::invalid("call is missing or not supported by this server");
    let call = violations.check("call", request.call.ok_or_else(unset));
    let parts = || Some((call?, timeout?));
    violations.finish(parts())
}
