//! `DataLossService` messages.

use super::{proto, to_timestamp};
use claimlock_domain::data_loss::{DataLoss, parse_id};
use claimlock_domain::duration::Timestamp;
use claimlock_domain::failure::{Failure, Violations};
use claimlock_domain::name::{OperatorReason, Tenant};

pub(in crate::rpc) fn list(request: proto::ListDataLossesRequest) -> Result<Tenant, Failure> {
    Tenant::or_default(request.tenant).map_err(|invalid| Failure::field("tenant", invalid))
}

pub(in crate::rpc) fn acknowledgement(
    request: proto::AcknowledgeDataLossRequest,
) -> Result<(String, OperatorReason), Failure> {
    let mut violations = Violations::default();
    let id = violations.check("id", parse_id(request.id()));
    let reason = violations.check("reason", OperatorReason::parse(request.reason().to_owned()));
    violations.check("tenant", Tenant::or_default(request.tenant));
    violations.finish(id.zip(reason))
}

pub(crate) fn to_proto(loss: DataLoss) -> proto::DataLoss {
    let time = |millis| (millis > 0).then(|| to_timestamp(Timestamp(millis * 1000)));
    proto::DataLoss {
        store: Some(loss.kind().to_owned()),
        id: Some(loss.id),
        detected_at: time(loss.detected_ms),
        expires_at: time(loss.expires_ms),
    }
}
