"""Checks the settings. The Rust client checks the endpoint, the credential and the files."""

import os

from .._native import Config
from ..errors import BadSettings
from ..settings import Settings
from .util.durations import seconds


def config_of(settings: Settings) -> Config:
    """Reads the files that the settings name. Raises ``BadSettings``."""
    if (timeout := seconds(settings.call_timeout)) <= 0:
        raise BadSettings(f"call_timeout must be positive, got {timeout} s")
    if not settings.has_tenant and (tenant := os.environ.get("CLAIMLOCK_TENANT")):
        raise BadSettings(
            "CLAIMLOCK_TENANT is set, but these settings ignore it, so this client would not share keys and locks with "
            f'those that read it. Add tenant="" to keep its existing keys, or tenant={tenant!r} to use that tenant'
        )
    if (settings.client_cert_file is None) != (settings.client_key_file is None):
        raise BadSettings("client_cert_file and client_key_file must be set together")
    is_insecure = bool(settings.insecure or _is_insecure_by_variable())
    try:
        return Config(settings, is_insecure)
    except ValueError as error:
        raise BadSettings(str(error)) from None


def _is_insecure_by_variable() -> bool:
    text = os.environ.get("CLAIMLOCK_INSECURE", "")
    if text.lower() in ("true", "yes", "on", "1"):
        return True
    if text.lower() in ("false", "no", "off", "0", ""):
        return False
    raise BadSettings(f"invalid CLAIMLOCK_INSECURE {text!r}: expected true or false")
