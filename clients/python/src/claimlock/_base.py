"""The members that make no call, and so are the same in the synchronous and asynchronous classes."""

from typing import Self

from ._core.client import Core
from ._core.handles import ClaimCore, HandleRef
from ._core.held_lock import LockCore
from .request import Duration
from .settings import Settings


class BaseClient:
    def __init__(
        self,
        endpoint: str | None = None,
        *,
        tenant: str | None = None,
        credential: str | None = None,
        credential_file: str | None = None,
        ca_file: str | None = None,
        client_cert_file: str | None = None,
        client_key_file: str | None = None,
        call_timeout: Duration | None = None,
        traceparent: str | None = None,
        pipeline: bool = False,
        load_shedding: bool = True,
        insecure: bool = False,
    ) -> None:
        self._core = Core.from_overrides(
            endpoint=endpoint,
            tenant=tenant,
            credential=credential,
            credential_file=credential_file,
            ca_file=ca_file,
            client_cert_file=client_cert_file,
            client_key_file=client_key_file,
            call_timeout=call_timeout,
            traceparent=traceparent,
            pipeline=pipeline,
            load_shedding=load_shedding,
            insecure=insecure,
        )

    @classmethod
    def from_settings(cls, settings: Settings) -> Self:
        """Creates a client from these settings. If ``CLAIMLOCK_TENANT`` is set, they must name a tenant."""
        return cls._of(Core(settings))

    @classmethod
    def _of(cls, core: Core) -> Self:
        client = cls.__new__(cls)
        client._core = core
        return client

    @property
    def settings(self) -> Settings:
        """The client's settings."""
        return self._core.settings

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.settings.endpoint!r}, tenant={self.settings.tenant!r})"


class BaseAttempt:
    """What a claim shares with the handle of an HTTP request."""

    _claim: ClaimCore

    @property
    def key(self) -> str:
        """The idempotency key. One from an HTTP header has no quotes."""
        return self._claim.key

    @property
    def fencing_token(self) -> int:
        """Increases with every attempt. Pass it to the systems you modify, which should reject lower tokens."""
        return self._claim.fencing_token

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1."""
        return self._claim.attempt

    @property
    def taken_over(self) -> bool:
        """Whether an earlier attempt may have had an effect. If so, check before repeating the work."""
        return self._claim.taken_over

    @property
    def checkpoint(self) -> bytes:
        """The checkpoint saved by an earlier attempt, or empty."""
        return self._claim.checkpoint


class BaseClaim(BaseAttempt):
    def __init__(self, core: Core, ref: HandleRef[ClaimCore]) -> None:
        self._core = core
        self._ref = ref.mark_delivered()
        self._claim = ref.held

    @property
    def token(self) -> str:
        """The holder's token."""
        return self._claim.token

    @property
    def already_held(self) -> bool:
        """Whether this token already held the claim, because the call was retried or the token is shared."""
        return self._claim.already_held

    def raise_if_lost(self) -> None:
        """Raises :class:`LeaseLost` if the claim is considered lost."""
        self._claim.raise_if_lost()

    def downstream_key(self, name: str) -> str:
        """Derives an idempotency key for a downstream service, such as a payment provider.

        It is the same on every attempt: 64 hexadecimal digits derived from the tenant, scope, key and ``name``.
        Raises :class:`UsageError` if no tenant is set: ``""`` and ``"default"`` give different keys for one claim.
        """
        return self._claim.downstream_key(name)

    def reference(self, name: str) -> str:
        """Derives the ID to send to a provider: 32 hexadecimal digits that are the same on every attempt."""
        return self._claim.reference(name)

    def leave(self) -> None:
        """Stops renewing, so the claim is held until its lease expires. For results that could not be stored."""
        self._claim.leave()


class BaseLocks:
    def __init__(self, ref: HandleRef[LockCore]) -> None:
        self._ref = ref.mark_delivered()
        self._lock = ref.held

    def raise_if_lost(self) -> None:
        """Raises :class:`LeaseLost` if a lock is lost."""
        self._lock.raise_if_lost()


class BaseLock(BaseLocks):
    @property
    def resource(self) -> str:
        """The lock's name as it was sent, so the hash of a non-ASCII or long name."""
        return self._lock.resource

    @property
    def token(self) -> str:
        """The holder's token."""
        return self._lock.token

    @property
    def fencing_token(self) -> int:
        """Increases with every acquisition. Pass it to the protected resource, which should reject lower tokens."""
        return self._lock.fencing_token

    def hand_over(self) -> str:
        """Returns a ticket for ``adopt_lock``, without a call. Keep it secret: it holds the token.

        This handle then no longer owns the lock, so ``release`` and the end of its block do nothing.

        Raises:
            ValueError: the lock was not acquired with ``renew=False``.
            LeaseLost: the lock is lost, released or already handed over.
        """
        return self._lock.hand_over()

    def leave(self) -> None:
        """Stops renewing without releasing. The lock stays unavailable until its lease and lock delay expire."""
        self._lock.leave()


class BaseGroup(BaseLocks):
    @property
    def fencing_tokens(self) -> dict[str, int]:
        """The fencing token under each name as it was given. Tokens of different resources are not comparable."""
        return self._lock.fencing_tokens
