"""The bearer credential, optionally reloaded from a file."""

import contextlib
from pathlib import Path

from ...errors import BadSettings
from ...settings import Settings
from ..util import clock, text_file

# In seconds. A blocking read is acceptable because the file is small and local, such as a mounted secret.
_RELOAD_INTERVAL = 1.0


class Credential:
    """After construction, use only on the core's loop."""

    def __init__(self, settings: Settings) -> None:
        if settings.credential is not None and settings.credential_file is not None:
            raise BadSettings("credential and credential_file are mutually exclusive")
        self._path = None if settings.credential_file is None else Path(settings.credential_file)
        self._value = settings.credential or ""
        self._loaded_at = clock.monotonic()
        self.generation = 0
        """Incremented each time the credential changes."""
        if self._path is not None:
            self._value = _read(self._path)
        check_header("credential", self._value)

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """The authorization metadata for a new call or stream."""
        if clock.monotonic() - self._loaded_at >= _RELOAD_INTERVAL:
            self.reload()
        return (("authorization", f"Bearer {self._value}"),) if self._value else ()

    def reload(self) -> None:
        """Keeps the current credential if the file is missing or empty, which can happen during rotation."""
        self._loaded_at = clock.monotonic()
        if self._path is None:
            return
        with contextlib.suppress(BadSettings):
            value = _read(self._path)
            if value and value != self._value:
                self._value = value
                self.generation += 1


def _read(path: Path) -> str:
    return check_header("credential", text_file.read("credential_file", path).strip()) or ""


def check_header(what: str, text: str | None) -> str | None:
    """Returns the text, or raises ``BadSettings`` if it is not a valid header value."""
    if text is not None and not all(" " <= character <= "~" for character in text):
        raise BadSettings(f"{what} must contain only printable ASCII characters")
    return text
