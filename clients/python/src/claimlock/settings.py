"""Connection settings. Arguments override environment variables, which override defaults."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from .errors import BadSettings
from .request import Duration

__all__ = ["Settings"]

_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}


class _UnsetTenant(str):
    """An empty tenant that nobody chose."""


_UNSET_TENANT = _UnsetTenant()


@dataclass(frozen=True)
class Settings:
    """Connection settings. Files are read when the client is created, and reloaded when they change."""

    endpoint: str = "http://127.0.0.1:7420"
    """``http://host:port``, or ``https://`` for TLS. Separate several URLs with commas. ``CLAIMLOCK_ENDPOINT``."""
    tenant: str = _UNSET_TENANT
    """If empty, the credential's tenant or ``default``. ``CLAIMLOCK_TENANT``. ``downstream_key`` needs it to be set,
    even to the empty string."""
    credential: str | None = field(default=None, repr=False)
    """A bearer token. ``CLAIMLOCK_CREDENTIAL``."""
    credential_file: str | None = None
    """A file with the bearer token, reloaded when it changes. ``CLAIMLOCK_CREDENTIAL_FILE``."""
    ca_file: str | None = None
    """PEM CA certificates to trust instead of the system's. ``CLAIMLOCK_CA_FILE``."""
    client_cert_file: str | None = None
    """The client's certificate in PEM, for mutual TLS. ``CLAIMLOCK_CLIENT_CERT_FILE``."""
    client_key_file: str | None = None
    """The private key of the client certificate. ``CLAIMLOCK_CLIENT_KEY_FILE``."""
    call_timeout: Duration = 10.0
    """The call timeout, excluding any requested wait. It also limits how long the server may be unreachable during a
    wait. ``CLAIMLOCK_CALL_TIMEOUT``, in seconds or with a unit: ``500ms``, ``10s``."""
    traceparent: str | None = None
    """The W3C ``traceparent`` to send if there is no current OpenTelemetry span."""
    pipeline: bool = False
    """Multiplexes calls over Pipeline streams, which saves CPU if many are concurrent."""
    load_shedding: bool = True
    """Limits new claims and locks, and their retries, while the server is overloaded."""
    insecure: bool = False
    """Allows a credential or TLS files with an ``http://`` endpoint that is not loopback, such as in a service mesh.
    ``CLAIMLOCK_INSECURE=true`` allows that too, however the client is created."""

    @property
    def has_tenant(self) -> bool:
        """Whether ``tenant`` was set, even to the empty string."""
        return self.tenant is not None and not isinstance(self.tenant, _UnsetTenant)

    @classmethod
    def from_env(cls, environ: Mapping[str, str] | None = None) -> Settings:
        """Reads the environment. Empty variables other than ``CLAIMLOCK_TENANT`` are treated as unset.

        Raises:
            BadSettings: a variable has an invalid value.
        """
        environ = os.environ if environ is None else environ
        given: dict[str, object] = {}
        if "CLAIMLOCK_TENANT" in environ:
            given["tenant"] = environ["CLAIMLOCK_TENANT"]
        for name in ("endpoint", "credential", "credential_file", "ca_file", "client_cert_file", "client_key_file"):
            if value := environ.get(f"CLAIMLOCK_{name.upper()}"):
                given[name] = value
        if timeout := environ.get("CLAIMLOCK_CALL_TIMEOUT"):
            given["call_timeout"] = _seconds(timeout)
        return cls(**given)  # type: ignore[arg-type]

    def with_given(self, given: Mapping[str, object]) -> Settings:
        """Returns a copy with these overrides, ignoring ``None`` values."""
        named = {name: value for name, value in given.items() if value is not None}
        # Either credential argument overrides both environment variables.
        if "credential" in named and "credential_file" not in named:
            named["credential_file"] = None
        elif "credential_file" in named and "credential" not in named:
            named["credential"] = None
        return replace(self, **named)  # type: ignore[arg-type]


def _seconds(text: str) -> float:
    stripped = text.strip()
    try:
        for unit, seconds in _UNITS.items():
            number = stripped.removesuffix(unit)
            if number != stripped and number[-1:].isdigit():
                return float(number) * seconds
        return float(stripped)
    except ValueError:
        raise BadSettings(
            f"invalid CLAIMLOCK_CALL_TIMEOUT {text!r}: expected seconds (10, 2.5) or a duration (500ms)"
        ) from None
