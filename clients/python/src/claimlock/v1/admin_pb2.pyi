import datetime

from claimlock.v1 import coordination_pb2 as _coordination_pb2
from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ClaimState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CLAIM_STATE_UNSPECIFIED: _ClassVar[ClaimState]
    CLAIM_STATE_IN_FLIGHT: _ClassVar[ClaimState]
    CLAIM_STATE_LEASE_OVER: _ClassVar[ClaimState]
    CLAIM_STATE_UNCERTAIN: _ClassVar[ClaimState]
    CLAIM_STATE_COMPLETED: _ClassVar[ClaimState]
    CLAIM_STATE_ABANDONED: _ClassVar[ClaimState]

class LateChange(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LATE_CHANGE_UNSPECIFIED: _ClassVar[LateChange]
    LATE_CHANGE_BY_HOLDER: _ClassVar[LateChange]
    LATE_CHANGE_BY_OPERATOR: _ClassVar[LateChange]
CLAIM_STATE_UNSPECIFIED: ClaimState
CLAIM_STATE_IN_FLIGHT: ClaimState
CLAIM_STATE_LEASE_OVER: ClaimState
CLAIM_STATE_UNCERTAIN: ClaimState
CLAIM_STATE_COMPLETED: ClaimState
CLAIM_STATE_ABANDONED: ClaimState
LATE_CHANGE_UNSPECIFIED: LateChange
LATE_CHANGE_BY_HOLDER: LateChange
LATE_CHANGE_BY_OPERATOR: LateChange

class ClaimInfo(_message.Message):
    __slots__ = ("tenant", "scope", "key", "operation", "state", "attempt", "fencing_token", "holder", "on_lease_over", "claimed_at", "renewed_at", "completed_at", "lease_left", "retention_left", "response_status", "response_bytes", "checkpoint_bytes", "taken_over", "abandon_reason", "trace_id", "ended_by_operator")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    ON_LEASE_OVER_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_AT_FIELD_NUMBER: _ClassVar[int]
    RENEWED_AT_FIELD_NUMBER: _ClassVar[int]
    COMPLETED_AT_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    RETENTION_LEFT_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_STATUS_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_BYTES_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_BYTES_FIELD_NUMBER: _ClassVar[int]
    TAKEN_OVER_FIELD_NUMBER: _ClassVar[int]
    ABANDON_REASON_FIELD_NUMBER: _ClassVar[int]
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    ENDED_BY_OPERATOR_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    operation: str
    state: ClaimState
    attempt: int
    fencing_token: int
    holder: str
    on_lease_over: _coordination_pb2.LeaseOverPolicy
    claimed_at: _timestamp_pb2.Timestamp
    renewed_at: _timestamp_pb2.Timestamp
    completed_at: _timestamp_pb2.Timestamp
    lease_left: _duration_pb2.Duration
    retention_left: _duration_pb2.Duration
    response_status: int
    response_bytes: int
    checkpoint_bytes: int
    taken_over: bool
    abandon_reason: str
    trace_id: str
    ended_by_operator: bool
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., operation: _Optional[str] = ..., state: _Optional[_Union[ClaimState, str]] = ..., attempt: _Optional[int] = ..., fencing_token: _Optional[int] = ..., holder: _Optional[str] = ..., on_lease_over: _Optional[_Union[_coordination_pb2.LeaseOverPolicy, str]] = ..., claimed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., renewed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., completed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., retention_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., response_status: _Optional[int] = ..., response_bytes: _Optional[int] = ..., checkpoint_bytes: _Optional[int] = ..., taken_over: _Optional[bool] = ..., abandon_reason: _Optional[str] = ..., trace_id: _Optional[str] = ..., ended_by_operator: _Optional[bool] = ...) -> None: ...

class GetClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ...) -> None: ...

class GetClaimResponse(_message.Message):
    __slots__ = ("claim",)
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    claim: ClaimInfo
    def __init__(self, claim: _Optional[_Union[ClaimInfo, _Mapping]] = ...) -> None: ...

class ListClaimsRequest(_message.Message):
    __slots__ = ("tenant", "all_tenants", "key_prefix", "state", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ALL_TENANTS_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    all_tenants: bool
    key_prefix: str
    state: ClaimState
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., all_tenants: _Optional[bool] = ..., key_prefix: _Optional[str] = ..., state: _Optional[_Union[ClaimState, str]] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListClaimsResponse(_message.Message):
    __slots__ = ("claims", "next_page_token")
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    claims: _containers.RepeatedCompositeFieldContainer[ClaimInfo]
    next_page_token: str
    def __init__(self, claims: _Optional[_Iterable[_Union[ClaimInfo, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ResolveClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "fencing_token", "reason", "complete", "forget", "erase_response")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    ERASE_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    fencing_token: int
    reason: str
    complete: _coordination_pb2.StoredResponse
    forget: Forget
    erase_response: EraseResponse
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., fencing_token: _Optional[int] = ..., reason: _Optional[str] = ..., complete: _Optional[_Union[_coordination_pb2.StoredResponse, _Mapping]] = ..., forget: _Optional[_Union[Forget, _Mapping]] = ..., erase_response: _Optional[_Union[EraseResponse, _Mapping]] = ...) -> None: ...

class Forget(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class EraseResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ResolveClaimResponse(_message.Message):
    __slots__ = ("resolved", "claim")
    RESOLVED_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    resolved: bool
    claim: ClaimInfo
    def __init__(self, resolved: _Optional[bool] = ..., claim: _Optional[_Union[ClaimInfo, _Mapping]] = ...) -> None: ...

class InspectedClaim(_message.Message):
    __slots__ = ("claim", "etag", "lease_ended_at", "lease_ended_ago", "late_change")
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    LEASE_ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    LEASE_ENDED_AGO_FIELD_NUMBER: _ClassVar[int]
    LATE_CHANGE_FIELD_NUMBER: _ClassVar[int]
    claim: ClaimInfo
    etag: str
    lease_ended_at: _timestamp_pb2.Timestamp
    lease_ended_ago: _duration_pb2.Duration
    late_change: LateChange
    def __init__(self, claim: _Optional[_Union[ClaimInfo, _Mapping]] = ..., etag: _Optional[str] = ..., lease_ended_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., lease_ended_ago: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., late_change: _Optional[_Union[LateChange, str]] = ...) -> None: ...

class InspectClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "with_checkpoint")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    WITH_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    with_checkpoint: bool
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., with_checkpoint: _Optional[bool] = ...) -> None: ...

class InspectClaimResponse(_message.Message):
    __slots__ = ("claim", "checkpoint")
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    claim: InspectedClaim
    checkpoint: bytes
    def __init__(self, claim: _Optional[_Union[InspectedClaim, _Mapping]] = ..., checkpoint: _Optional[bytes] = ...) -> None: ...

class ListUncertainClaimsRequest(_message.Message):
    __slots__ = ("tenant", "all_tenants", "key_prefix", "scan", "page_token", "page_size")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ALL_TENANTS_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    all_tenants: bool
    key_prefix: str
    scan: bool
    page_token: str
    page_size: int
    def __init__(self, tenant: _Optional[str] = ..., all_tenants: _Optional[bool] = ..., key_prefix: _Optional[str] = ..., scan: _Optional[bool] = ..., page_token: _Optional[str] = ..., page_size: _Optional[int] = ...) -> None: ...

class ListUncertainClaimsResponse(_message.Message):
    __slots__ = ("claims", "next_page_token")
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    claims: _containers.RepeatedCompositeFieldContainer[InspectedClaim]
    next_page_token: str
    def __init__(self, claims: _Optional[_Iterable[_Union[InspectedClaim, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ResolveInspectedClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "etag", "reason", "complete", "forget", "erase_response", "extend")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    ETAG_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    FORGET_FIELD_NUMBER: _ClassVar[int]
    ERASE_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    EXTEND_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    etag: str
    reason: str
    complete: _coordination_pb2.StoredResponse
    forget: Forget
    erase_response: EraseResponse
    extend: _duration_pb2.Duration
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., etag: _Optional[str] = ..., reason: _Optional[str] = ..., complete: _Optional[_Union[_coordination_pb2.StoredResponse, _Mapping]] = ..., forget: _Optional[_Union[Forget, _Mapping]] = ..., erase_response: _Optional[_Union[EraseResponse, _Mapping]] = ..., extend: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class ResolveInspectedClaimResponse(_message.Message):
    __slots__ = ("resolved", "claim")
    RESOLVED_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    resolved: bool
    claim: ClaimInfo
    def __init__(self, resolved: _Optional[bool] = ..., claim: _Optional[_Union[ClaimInfo, _Mapping]] = ...) -> None: ...

class EndClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "fencing_token", "reason")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    fencing_token: int
    reason: str
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., fencing_token: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class EndClaimResponse(_message.Message):
    __slots__ = ("ended", "claim")
    ENDED_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    ended: bool
    claim: ClaimInfo
    def __init__(self, ended: _Optional[bool] = ..., claim: _Optional[_Union[ClaimInfo, _Mapping]] = ...) -> None: ...

class LockInfo(_message.Message):
    __slots__ = ("tenant", "resource", "holders", "queue_length", "fencing_token", "free_in")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_LENGTH_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FREE_IN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    holders: _containers.RepeatedCompositeFieldContainer[_coordination_pb2.LockHolder]
    queue_length: int
    fencing_token: int
    free_in: _duration_pb2.Duration
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., holders: _Optional[_Iterable[_Union[_coordination_pb2.LockHolder, _Mapping]]] = ..., queue_length: _Optional[int] = ..., fencing_token: _Optional[int] = ..., free_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class GetLockRequest(_message.Message):
    __slots__ = ("tenant", "resource")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ...) -> None: ...

class GetLockResponse(_message.Message):
    __slots__ = ("lock",)
    LOCK_FIELD_NUMBER: _ClassVar[int]
    lock: LockInfo
    def __init__(self, lock: _Optional[_Union[LockInfo, _Mapping]] = ...) -> None: ...

class ListLocksRequest(_message.Message):
    __slots__ = ("tenant", "all_tenants", "resource_prefix", "page_size", "page_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ALL_TENANTS_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_PREFIX_FIELD_NUMBER: _ClassVar[int]
    PAGE_SIZE_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    all_tenants: bool
    resource_prefix: str
    page_size: int
    page_token: str
    def __init__(self, tenant: _Optional[str] = ..., all_tenants: _Optional[bool] = ..., resource_prefix: _Optional[str] = ..., page_size: _Optional[int] = ..., page_token: _Optional[str] = ...) -> None: ...

class ListLocksResponse(_message.Message):
    __slots__ = ("locks", "next_page_token")
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    locks: _containers.RepeatedCompositeFieldContainer[LockInfo]
    next_page_token: str
    def __init__(self, locks: _Optional[_Iterable[_Union[LockInfo, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ForceReleaseLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "fencing_token", "reason")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    fencing_token: int
    reason: str
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., fencing_token: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ForceReleaseLockResponse(_message.Message):
    __slots__ = ("released_holders",)
    RELEASED_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    released_holders: int
    def __init__(self, released_holders: _Optional[int] = ...) -> None: ...

class ListLockWaitersRequest(_message.Message):
    __slots__ = ("tenant", "resource")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ...) -> None: ...

class ListLockWaitersResponse(_message.Message):
    __slots__ = ("waiters",)
    WAITERS_FIELD_NUMBER: _ClassVar[int]
    waiters: _containers.RepeatedCompositeFieldContainer[LockWaiter]
    def __init__(self, waiters: _Optional[_Iterable[_Union[LockWaiter, _Mapping]]] = ...) -> None: ...

class LockWaiter(_message.Message):
    __slots__ = ("holder", "mode", "waiting_for")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    holder: str
    mode: _coordination_pb2.LockMode
    waiting_for: _duration_pb2.Duration
    def __init__(self, holder: _Optional[str] = ..., mode: _Optional[_Union[_coordination_pb2.LockMode, str]] = ..., waiting_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class GetCredentialRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class GetCredentialResponse(_message.Message):
    __slots__ = ("roles",)
    ROLES_FIELD_NUMBER: _ClassVar[int]
    roles: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, roles: _Optional[_Iterable[str]] = ...) -> None: ...

class DataLoss(_message.Message):
    __slots__ = ("id", "store", "detected_at", "expires_at")
    ID_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    DETECTED_AT_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_FIELD_NUMBER: _ClassVar[int]
    id: str
    store: str
    detected_at: _timestamp_pb2.Timestamp
    expires_at: _timestamp_pb2.Timestamp
    def __init__(self, id: _Optional[str] = ..., store: _Optional[str] = ..., detected_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., expires_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ...) -> None: ...

class ListDataLossesRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class ListDataLossesResponse(_message.Message):
    __slots__ = ("losses",)
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    losses: _containers.RepeatedCompositeFieldContainer[DataLoss]
    def __init__(self, losses: _Optional[_Iterable[_Union[DataLoss, _Mapping]]] = ...) -> None: ...

class AcknowledgeDataLossRequest(_message.Message):
    __slots__ = ("tenant", "id", "reason")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    id: str
    reason: str
    def __init__(self, tenant: _Optional[str] = ..., id: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class AcknowledgeDataLossResponse(_message.Message):
    __slots__ = ("acknowledged",)
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    acknowledged: bool
    def __init__(self, acknowledged: _Optional[bool] = ...) -> None: ...
