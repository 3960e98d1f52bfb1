import datetime

from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LeaseOverPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LEASE_OVER_POLICY_UNSPECIFIED: _ClassVar[LeaseOverPolicy]
    LEASE_OVER_POLICY_TAKE_OVER: _ClassVar[LeaseOverPolicy]
    LEASE_OVER_POLICY_MARK_UNCERTAIN: _ClassVar[LeaseOverPolicy]

class AbandonEffect(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ABANDON_EFFECT_UNSPECIFIED: _ClassVar[AbandonEffect]
    ABANDON_EFFECT_NONE: _ClassVar[AbandonEffect]
    ABANDON_EFFECT_UNKNOWN: _ClassVar[AbandonEffect]

class LockMode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOCK_MODE_UNSPECIFIED: _ClassVar[LockMode]
    LOCK_MODE_EXCLUSIVE: _ClassVar[LockMode]
    LOCK_MODE_SHARED: _ClassVar[LockMode]

class LossReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    LOSS_REASON_UNSPECIFIED: _ClassVar[LossReason]
    LOSS_REASON_NOT_FOUND: _ClassVar[LossReason]
    LOSS_REASON_TAKEN_OVER: _ClassVar[LossReason]
    LOSS_REASON_RELEASED: _ClassVar[LossReason]
    LOSS_REASON_FORCED: _ClassVar[LossReason]
    LOSS_REASON_COMPLETED: _ClassVar[LossReason]
    LOSS_REASON_LEASE_OVER: _ClassVar[LossReason]
    LOSS_REASON_ADOPTED: _ClassVar[LossReason]
LEASE_OVER_POLICY_UNSPECIFIED: LeaseOverPolicy
LEASE_OVER_POLICY_TAKE_OVER: LeaseOverPolicy
LEASE_OVER_POLICY_MARK_UNCERTAIN: LeaseOverPolicy
ABANDON_EFFECT_UNSPECIFIED: AbandonEffect
ABANDON_EFFECT_NONE: AbandonEffect
ABANDON_EFFECT_UNKNOWN: AbandonEffect
LOCK_MODE_UNSPECIFIED: LockMode
LOCK_MODE_EXCLUSIVE: LockMode
LOCK_MODE_SHARED: LockMode
LOSS_REASON_UNSPECIFIED: LossReason
LOSS_REASON_NOT_FOUND: LossReason
LOSS_REASON_TAKEN_OVER: LossReason
LOSS_REASON_RELEASED: LossReason
LOSS_REASON_FORCED: LossReason
LOSS_REASON_COMPLETED: LossReason
LOSS_REASON_LEASE_OVER: LossReason
LOSS_REASON_ADOPTED: LossReason

class ClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "operation", "fingerprint", "body", "json_body", "claim_token", "holder", "lease", "retention", "wait", "on_lease_over")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    JSON_BODY_FIELD_NUMBER: _ClassVar[int]
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    ON_LEASE_OVER_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    operation: str
    fingerprint: bytes
    body: bytes
    json_body: bytes
    claim_token: str
    holder: str
    lease: _duration_pb2.Duration
    retention: _duration_pb2.Duration
    wait: _duration_pb2.Duration
    on_lease_over: LeaseOverPolicy
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., operation: _Optional[str] = ..., fingerprint: _Optional[bytes] = ..., body: _Optional[bytes] = ..., json_body: _Optional[bytes] = ..., claim_token: _Optional[str] = ..., holder: _Optional[str] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., on_lease_over: _Optional[_Union[LeaseOverPolicy, str]] = ...) -> None: ...

class ClaimResponse(_message.Message):
    __slots__ = ("claimed", "in_flight", "replay", "mismatch", "uncertain", "lost")
    CLAIMED_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    REPLAY_FIELD_NUMBER: _ClassVar[int]
    MISMATCH_FIELD_NUMBER: _ClassVar[int]
    UNCERTAIN_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    claimed: Claimed
    in_flight: InFlight
    replay: Replay
    mismatch: Mismatch
    uncertain: Uncertain
    lost: Lost
    def __init__(self, claimed: _Optional[_Union[Claimed, _Mapping]] = ..., in_flight: _Optional[_Union[InFlight, _Mapping]] = ..., replay: _Optional[_Union[Replay, _Mapping]] = ..., mismatch: _Optional[_Union[Mismatch, _Mapping]] = ..., uncertain: _Optional[_Union[Uncertain, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class Claimed(_message.Message):
    __slots__ = ("claim_token", "fencing_token", "attempt", "lease_left", "already_held", "taken_over", "checkpoint", "receipt", "identity", "request_digest")
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    ALREADY_HELD_FIELD_NUMBER: _ClassVar[int]
    TAKEN_OVER_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_DIGEST_FIELD_NUMBER: _ClassVar[int]
    claim_token: str
    fencing_token: int
    attempt: int
    lease_left: _duration_pb2.Duration
    already_held: bool
    taken_over: bool
    checkpoint: bytes
    receipt: bytes
    identity: bytes
    request_digest: bytes
    def __init__(self, claim_token: _Optional[str] = ..., fencing_token: _Optional[int] = ..., attempt: _Optional[int] = ..., lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., already_held: _Optional[bool] = ..., taken_over: _Optional[bool] = ..., checkpoint: _Optional[bytes] = ..., receipt: _Optional[bytes] = ..., identity: _Optional[bytes] = ..., request_digest: _Optional[bytes] = ...) -> None: ...

class InFlight(_message.Message):
    __slots__ = ("retry_after", "lease_left", "attempt", "claimed_at", "holder")
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    CLAIMED_AT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    retry_after: _duration_pb2.Duration
    lease_left: _duration_pb2.Duration
    attempt: int
    claimed_at: _timestamp_pb2.Timestamp
    holder: str
    def __init__(self, retry_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., attempt: _Optional[int] = ..., claimed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., holder: _Optional[str] = ...) -> None: ...

class Replay(_message.Message):
    __slots__ = ("response", "completed_at", "retention_left", "attempt")
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    COMPLETED_AT_FIELD_NUMBER: _ClassVar[int]
    RETENTION_LEFT_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    response: StoredResponse
    completed_at: _timestamp_pb2.Timestamp
    retention_left: _duration_pb2.Duration
    attempt: int
    def __init__(self, response: _Optional[_Union[StoredResponse, _Mapping]] = ..., completed_at: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., retention_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., attempt: _Optional[int] = ...) -> None: ...

class Mismatch(_message.Message):
    __slots__ = ("operation",)
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    operation: str
    def __init__(self, operation: _Optional[str] = ...) -> None: ...

class Uncertain(_message.Message):
    __slots__ = ("since", "attempt", "checkpoint", "holder")
    SINCE_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    since: _timestamp_pb2.Timestamp
    attempt: int
    checkpoint: bytes
    holder: str
    def __init__(self, since: _Optional[_Union[datetime.datetime, _timestamp_pb2.Timestamp, _Mapping]] = ..., attempt: _Optional[int] = ..., checkpoint: _Optional[bytes] = ..., holder: _Optional[str] = ...) -> None: ...

class StoredResponse(_message.Message):
    __slots__ = ("status", "headers", "body")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    status: int
    headers: _containers.RepeatedCompositeFieldContainer[Header]
    body: bytes
    def __init__(self, status: _Optional[int] = ..., headers: _Optional[_Iterable[_Union[Header, _Mapping]]] = ..., body: _Optional[bytes] = ...) -> None: ...

class Header(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: bytes
    def __init__(self, name: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...

class RenewClaimRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "claim_token", "lease", "checkpoint", "checkpoint_sequence")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    claim_token: str
    lease: _duration_pb2.Duration
    checkpoint: bytes
    checkpoint_sequence: int
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., claim_token: _Optional[str] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., checkpoint: _Optional[bytes] = ..., checkpoint_sequence: _Optional[int] = ...) -> None: ...

class RenewClaimResponse(_message.Message):
    __slots__ = ("renewed", "lost")
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    renewed: Renewed
    lost: Lost
    def __init__(self, renewed: _Optional[_Union[Renewed, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class CompleteRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "claim_token", "response", "retention", "response_retention", "receipt")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    RETENTION_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_RETENTION_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    claim_token: str
    response: StoredResponse
    retention: _duration_pb2.Duration
    response_retention: _duration_pb2.Duration
    receipt: bytes
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., claim_token: _Optional[str] = ..., response: _Optional[_Union[StoredResponse, _Mapping]] = ..., retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., response_retention: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., receipt: _Optional[bytes] = ...) -> None: ...

class CompleteResponse(_message.Message):
    __slots__ = ("completed", "lost")
    COMPLETED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    completed: Completed
    lost: Lost
    def __init__(self, completed: _Optional[_Union[Completed, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class Completed(_message.Message):
    __slots__ = ("retention_left",)
    RETENTION_LEFT_FIELD_NUMBER: _ClassVar[int]
    retention_left: _duration_pb2.Duration
    def __init__(self, retention_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class AbandonRequest(_message.Message):
    __slots__ = ("tenant", "scope", "key", "claim_token", "effect", "keep_checkpoint", "reason")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    KEEP_CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    scope: str
    key: str
    claim_token: str
    effect: AbandonEffect
    keep_checkpoint: bool
    reason: str
    def __init__(self, tenant: _Optional[str] = ..., scope: _Optional[str] = ..., key: _Optional[str] = ..., claim_token: _Optional[str] = ..., effect: _Optional[_Union[AbandonEffect, str]] = ..., keep_checkpoint: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class AbandonResponse(_message.Message):
    __slots__ = ("abandoned", "lost")
    ABANDONED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    abandoned: Abandoned
    lost: Lost
    def __init__(self, abandoned: _Optional[_Union[Abandoned, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class Abandoned(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AcquireLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "lock_token", "holder", "lease", "wait", "mode", "max_holders", "hold_at_least", "lock_delay", "default_lock_delay", "monitor_wait")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    MAX_HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOLD_AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    LOCK_DELAY_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_LOCK_DELAY_FIELD_NUMBER: _ClassVar[int]
    MONITOR_WAIT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    lock_token: str
    holder: str
    lease: _duration_pb2.Duration
    wait: _duration_pb2.Duration
    mode: LockMode
    max_holders: int
    hold_at_least: _duration_pb2.Duration
    lock_delay: _duration_pb2.Duration
    default_lock_delay: _duration_pb2.Duration
    monitor_wait: bool
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., lock_token: _Optional[str] = ..., holder: _Optional[str] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., mode: _Optional[_Union[LockMode, str]] = ..., max_holders: _Optional[int] = ..., hold_at_least: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lock_delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., default_lock_delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., monitor_wait: _Optional[bool] = ...) -> None: ...

class AcquireLockResponse(_message.Message):
    __slots__ = ("acquired", "held", "lost")
    ACQUIRED_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    acquired: LockAcquired
    held: LockHeld
    lost: Lost
    def __init__(self, acquired: _Optional[_Union[LockAcquired, _Mapping]] = ..., held: _Optional[_Union[LockHeld, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class LockAcquired(_message.Message):
    __slots__ = ("lock_token", "fencing_token", "lease_left", "waited", "already_held", "tenant")
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    ALREADY_HELD_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    lock_token: str
    fencing_token: int
    lease_left: _duration_pb2.Duration
    waited: _duration_pb2.Duration
    already_held: bool
    tenant: str
    def __init__(self, lock_token: _Optional[str] = ..., fencing_token: _Optional[int] = ..., lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., waited: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., already_held: _Optional[bool] = ..., tenant: _Optional[str] = ...) -> None: ...

class LockHeld(_message.Message):
    __slots__ = ("holders", "queue_length", "retry_after")
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_LENGTH_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    holders: _containers.RepeatedCompositeFieldContainer[LockHolder]
    queue_length: int
    retry_after: _duration_pb2.Duration
    def __init__(self, holders: _Optional[_Iterable[_Union[LockHolder, _Mapping]]] = ..., queue_length: _Optional[int] = ..., retry_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class LockHolder(_message.Message):
    __slots__ = ("holder", "fencing_token", "mode", "held_for", "lease_left", "trace_id")
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    HELD_FOR_FIELD_NUMBER: _ClassVar[int]
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    holder: str
    fencing_token: int
    mode: LockMode
    held_for: _duration_pb2.Duration
    lease_left: _duration_pb2.Duration
    trace_id: str
    def __init__(self, holder: _Optional[str] = ..., fencing_token: _Optional[int] = ..., mode: _Optional[_Union[LockMode, str]] = ..., held_for: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., trace_id: _Optional[str] = ...) -> None: ...

class RenewLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "lock_token", "lease", "has_default_lock_delay")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    HAS_DEFAULT_LOCK_DELAY_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    lock_token: str
    lease: _duration_pb2.Duration
    has_default_lock_delay: bool
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., lock_token: _Optional[str] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., has_default_lock_delay: _Optional[bool] = ...) -> None: ...

class RenewLockResponse(_message.Message):
    __slots__ = ("renewed", "lost")
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    renewed: Renewed
    lost: Lost
    def __init__(self, renewed: _Optional[_Union[Renewed, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class ReleaseLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "lock_token")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    lock_token: str
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., lock_token: _Optional[str] = ...) -> None: ...

class ReleaseLockResponse(_message.Message):
    __slots__ = ("released", "lost")
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    released: Released
    lost: Lost
    def __init__(self, released: _Optional[_Union[Released, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ...) -> None: ...

class Released(_message.Message):
    __slots__ = ("free_in",)
    FREE_IN_FIELD_NUMBER: _ClassVar[int]
    free_in: _duration_pb2.Duration
    def __init__(self, free_in: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class TransferLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "from_lock_token", "lock_token", "holder", "lease", "roll_back", "default_lock_delay")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    FROM_LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    ROLL_BACK_FIELD_NUMBER: _ClassVar[int]
    DEFAULT_LOCK_DELAY_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    from_lock_token: str
    lock_token: str
    holder: str
    lease: _duration_pb2.Duration
    roll_back: bool
    default_lock_delay: _duration_pb2.Duration
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., from_lock_token: _Optional[str] = ..., lock_token: _Optional[str] = ..., holder: _Optional[str] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., roll_back: _Optional[bool] = ..., default_lock_delay: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class TransferLockResponse(_message.Message):
    __slots__ = ("acquired", "lost", "rolled_back")
    ACQUIRED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    ROLLED_BACK_FIELD_NUMBER: _ClassVar[int]
    acquired: LockAcquired
    lost: Lost
    rolled_back: RolledBack
    def __init__(self, acquired: _Optional[_Union[LockAcquired, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ..., rolled_back: _Optional[_Union[RolledBack, _Mapping]] = ...) -> None: ...

class RolledBack(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Renewed(_message.Message):
    __slots__ = ("lease_left", "fencing_token")
    LEASE_LEFT_FIELD_NUMBER: _ClassVar[int]
    FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    lease_left: _duration_pb2.Duration
    fencing_token: int
    def __init__(self, lease_left: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., fencing_token: _Optional[int] = ...) -> None: ...

class Lost(_message.Message):
    __slots__ = ("reason", "detail", "completed_by_holder")
    REASON_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    COMPLETED_BY_HOLDER_FIELD_NUMBER: _ClassVar[int]
    reason: LossReason
    detail: str
    completed_by_holder: bool
    def __init__(self, reason: _Optional[_Union[LossReason, str]] = ..., detail: _Optional[str] = ..., completed_by_holder: _Optional[bool] = ...) -> None: ...

class KeepAliveRequest(_message.Message):
    __slots__ = ("request_id", "lease_ref", "lease", "end_on_close", "detach")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_REF_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    END_ON_CLOSE_FIELD_NUMBER: _ClassVar[int]
    DETACH_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    lease_ref: LeaseRef
    lease: _duration_pb2.Duration
    end_on_close: bool
    detach: bool
    def __init__(self, request_id: _Optional[int] = ..., lease_ref: _Optional[_Union[LeaseRef, _Mapping]] = ..., lease: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., end_on_close: _Optional[bool] = ..., detach: _Optional[bool] = ...) -> None: ...

class LeaseRef(_message.Message):
    __slots__ = ("tenant", "lock", "claim")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    lock: LockRef
    claim: ClaimRef
    def __init__(self, tenant: _Optional[str] = ..., lock: _Optional[_Union[LockRef, _Mapping]] = ..., claim: _Optional[_Union[ClaimRef, _Mapping]] = ...) -> None: ...

class LockRef(_message.Message):
    __slots__ = ("resource", "lock_token")
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    LOCK_TOKEN_FIELD_NUMBER: _ClassVar[int]
    resource: str
    lock_token: str
    def __init__(self, resource: _Optional[str] = ..., lock_token: _Optional[str] = ...) -> None: ...

class ClaimRef(_message.Message):
    __slots__ = ("scope", "key", "claim_token")
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    CLAIM_TOKEN_FIELD_NUMBER: _ClassVar[int]
    scope: str
    key: str
    claim_token: str
    def __init__(self, scope: _Optional[str] = ..., key: _Optional[str] = ..., claim_token: _Optional[str] = ...) -> None: ...

class KeepAliveResponse(_message.Message):
    __slots__ = ("request_id", "lease_ref", "renewed", "lost", "unavailable", "draining", "error")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_REF_FIELD_NUMBER: _ClassVar[int]
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    lease_ref: LeaseRef
    renewed: Renewed
    lost: Lost
    unavailable: Unavailable
    draining: Draining
    error: CallError
    def __init__(self, request_id: _Optional[int] = ..., lease_ref: _Optional[_Union[LeaseRef, _Mapping]] = ..., renewed: _Optional[_Union[Renewed, _Mapping]] = ..., lost: _Optional[_Union[Lost, _Mapping]] = ..., unavailable: _Optional[_Union[Unavailable, _Mapping]] = ..., draining: _Optional[_Union[Draining, _Mapping]] = ..., error: _Optional[_Union[CallError, _Mapping]] = ...) -> None: ...

class Unavailable(_message.Message):
    __slots__ = ("retry_after",)
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    retry_after: _duration_pb2.Duration
    def __init__(self, retry_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class Draining(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PipelineRequest(_message.Message):
    __slots__ = ("request_id", "timeout", "claim", "renew_claim", "complete", "abandon", "acquire_lock", "renew_lock", "release_lock", "cancel", "traceparent", "tracestate")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    RENEW_CLAIM_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    ABANDON_FIELD_NUMBER: _ClassVar[int]
    ACQUIRE_LOCK_FIELD_NUMBER: _ClassVar[int]
    RENEW_LOCK_FIELD_NUMBER: _ClassVar[int]
    RELEASE_LOCK_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    TRACESTATE_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    timeout: _duration_pb2.Duration
    claim: ClaimRequest
    renew_claim: RenewClaimRequest
    complete: CompleteRequest
    abandon: AbandonRequest
    acquire_lock: AcquireLockRequest
    renew_lock: RenewLockRequest
    release_lock: ReleaseLockRequest
    cancel: CancelCall
    traceparent: str
    tracestate: str
    def __init__(self, request_id: _Optional[int] = ..., timeout: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., claim: _Optional[_Union[ClaimRequest, _Mapping]] = ..., renew_claim: _Optional[_Union[RenewClaimRequest, _Mapping]] = ..., complete: _Optional[_Union[CompleteRequest, _Mapping]] = ..., abandon: _Optional[_Union[AbandonRequest, _Mapping]] = ..., acquire_lock: _Optional[_Union[AcquireLockRequest, _Mapping]] = ..., renew_lock: _Optional[_Union[RenewLockRequest, _Mapping]] = ..., release_lock: _Optional[_Union[ReleaseLockRequest, _Mapping]] = ..., cancel: _Optional[_Union[CancelCall, _Mapping]] = ..., traceparent: _Optional[str] = ..., tracestate: _Optional[str] = ...) -> None: ...

class CancelCall(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PipelineResponse(_message.Message):
    __slots__ = ("request_id", "error", "claim", "renew_claim", "complete", "abandon", "acquire_lock", "renew_lock", "release_lock")
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    CLAIM_FIELD_NUMBER: _ClassVar[int]
    RENEW_CLAIM_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    ABANDON_FIELD_NUMBER: _ClassVar[int]
    ACQUIRE_LOCK_FIELD_NUMBER: _ClassVar[int]
    RENEW_LOCK_FIELD_NUMBER: _ClassVar[int]
    RELEASE_LOCK_FIELD_NUMBER: _ClassVar[int]
    request_id: int
    error: CallError
    claim: ClaimResponse
    renew_claim: RenewClaimResponse
    complete: CompleteResponse
    abandon: AbandonResponse
    acquire_lock: AcquireLockResponse
    renew_lock: RenewLockResponse
    release_lock: ReleaseLockResponse
    def __init__(self, request_id: _Optional[int] = ..., error: _Optional[_Union[CallError, _Mapping]] = ..., claim: _Optional[_Union[ClaimResponse, _Mapping]] = ..., renew_claim: _Optional[_Union[RenewClaimResponse, _Mapping]] = ..., complete: _Optional[_Union[CompleteResponse, _Mapping]] = ..., abandon: _Optional[_Union[AbandonResponse, _Mapping]] = ..., acquire_lock: _Optional[_Union[AcquireLockResponse, _Mapping]] = ..., renew_lock: _Optional[_Union[RenewLockResponse, _Mapping]] = ..., release_lock: _Optional[_Union[ReleaseLockResponse, _Mapping]] = ...) -> None: ...

class CallError(_message.Message):
    __slots__ = ("code", "message", "reason", "retry_after", "not_executed", "invalid_fields")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_FIELD_NUMBER: _ClassVar[int]
    NOT_EXECUTED_FIELD_NUMBER: _ClassVar[int]
    INVALID_FIELDS_FIELD_NUMBER: _ClassVar[int]
    code: int
    message: str
    reason: str
    retry_after: _duration_pb2.Duration
    not_executed: bool
    invalid_fields: InvalidFields
    def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., reason: _Optional[str] = ..., retry_after: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ..., not_executed: _Optional[bool] = ..., invalid_fields: _Optional[_Union[InvalidFields, _Mapping]] = ...) -> None: ...

class InvalidFields(_message.Message):
    __slots__ = ("fields",)
    FIELDS_FIELD_NUMBER: _ClassVar[int]
    fields: _containers.RepeatedCompositeFieldContainer[InvalidField]
    def __init__(self, fields: _Optional[_Iterable[_Union[InvalidField, _Mapping]]] = ...) -> None: ...

class InvalidField(_message.Message):
    __slots__ = ("field", "description")
    FIELD_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    field: str
    description: str
    def __init__(self, field: _Optional[str] = ..., description: _Optional[str] = ...) -> None: ...

class WatchLockRequest(_message.Message):
    __slots__ = ("tenant", "resource", "known_fencing_token", "wait")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    RESOURCE_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FENCING_TOKEN_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    resource: str
    known_fencing_token: int
    wait: _duration_pb2.Duration
    def __init__(self, tenant: _Optional[str] = ..., resource: _Optional[str] = ..., known_fencing_token: _Optional[int] = ..., wait: _Optional[_Union[datetime.timedelta, _duration_pb2.Duration, _Mapping]] = ...) -> None: ...

class WatchLockResponse(_message.Message):
    __slots__ = ("holder",)
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    holder: LockHolder
    def __init__(self, holder: _Optional[_Union[LockHolder, _Mapping]] = ...) -> None: ...
