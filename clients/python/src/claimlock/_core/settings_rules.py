"""Refuses settings that would expose a credential or use the wrong tenant, and explains ignored variables."""

import ipaddress
import os

from ..errors import BadSettings, CallFailed, DeadlineExceeded, Forbidden, Unauthenticated, Unavailable
from ..settings import Settings
from .transport import endpoints
from .util import text_file

_CREDENTIALS = ("credential", "credential_file")
_TLS_FILES = ("ca_file", "client_cert_file", "client_key_file")


def check(settings: Settings) -> None:
    """Raises ``BadSettings``."""
    if not settings.has_tenant and (tenant := os.environ.get("CLAIMLOCK_TENANT")):
        raise BadSettings(
            "CLAIMLOCK_TENANT is set, but these settings ignore it, so this client would not share keys and locks with "
            f'those that read it. Add tenant="" to keep its existing keys, or tenant={tenant!r} to use that tenant'
        )
    is_insecure = settings.insecure or _is_insecure_by_variable()
    given = [name for name in (*_CREDENTIALS, *_TLS_FILES) if getattr(settings, name)]
    for endpoint in endpoints.parse(settings.endpoint):
        if endpoint.is_tls:
            _check_ca_file(settings.ca_file)
        elif given and not is_insecure and not _is_loopback(endpoint.host):
            raise BadSettings(
                f"{given[0]} is set, but {endpoint.url} is not encrypted and not a loopback address: use https://, "
                "or add insecure=True (CLAIMLOCK_INSECURE=true) if the network protects the traffic"
            )


def _is_insecure_by_variable() -> bool:
    text = os.environ.get("CLAIMLOCK_INSECURE", "")
    if text.lower() in ("true", "yes", "on", "1"):
        return True
    if text.lower() in ("false", "no", "off", "0", ""):
        return False
    raise BadSettings(f"invalid CLAIMLOCK_INSECURE {text!r}: expected true or false")


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or address.is_unspecified


def _check_ca_file(path: str | None) -> None:
    if path is not None and not text_file.read("ca_file", path):
        raise BadSettings(f"ca_file {path!r} is empty: write the CA to it, or remove the setting to trust the system's")


def ignored_variables(settings: Settings) -> list[str]:
    """The credential and TLS variables that are set, although the settings have no such value."""
    names = _TLS_FILES if any(getattr(settings, name) for name in _CREDENTIALS) else (*_CREDENTIALS, *_TLS_FILES)
    unset = [f"CLAIMLOCK_{name.upper()}" for name in names if getattr(settings, name) is None]
    return [variable for variable in unset if os.environ.get(variable)]


def mention_ignored(failed: CallFailed, variables: list[str]) -> None:
    """Adds the ignored variables to the message of a connection, TLS or authentication error."""
    is_connection_error = isinstance(failed, Unavailable | DeadlineExceeded) and not failed.reason
    if variables and (is_connection_error or isinstance(failed, Unauthenticated | Forbidden)):
        failed.args = (f"{failed} (from_settings ignored {', '.join(variables)}: start from Settings.from_env())",)
