"""The TLS certificates and key, reloaded from their files."""

import os
import ssl
from pathlib import Path

from ...errors import BadSettings
from ...settings import Settings
from ..util import text_file
from ..util.forks import grpc


class TlsFiles:
    """After construction, use only on the core's loop."""

    def __init__(self, settings: Settings) -> None:
        if (settings.client_cert_file is None) != (settings.client_key_file is None):
            raise BadSettings("client_cert_file and client_key_file must be set together")
        self._settings = settings
        self._contents = self._read()
        self._is_valid = self._is_valid_pair()
        self.generation = 0
        """Incremented each time the files change."""

    def credentials(self) -> grpc.ChannelCredentials:
        roots, key, chain = self._contents
        if not (key and chain):
            # grpc aborts the process if only one of them is empty.
            key = chain = None
        return grpc.ssl_channel_credentials(roots or _system_roots(), key, chain)

    def reload(self) -> None:
        """Keeps the current contents if a file is missing, empty or mismatched, which can happen during rotation."""
        try:
            contents = self._read()
        except BadSettings:
            return
        if contents == self._contents or any(
            old and not new for old, new in zip(self._contents, contents, strict=True)
        ):
            return
        is_valid = self._is_valid_pair()
        # OpenSSL can reject files that grpc accepts, so the check applies only if it accepted the current ones.
        if is_valid or not self._is_valid:
            self._contents, self._is_valid = contents, is_valid
            self.generation += 1

    def _read(self) -> tuple[bytes | None, ...]:
        names = ("ca_file", "client_key_file", "client_cert_file")
        return tuple(_read(name, getattr(self._settings, name)) for name in names)

    def _is_valid_pair(self) -> bool:
        certificate, key = self._settings.client_cert_file, self._settings.client_key_file
        try:
            if certificate is not None:
                # Without a password, OpenSSL would prompt for one if the key is encrypted.
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(certificate, key, password="")
        except OSError:
            return False
        return True


def _read(what: str, path: str | None) -> bytes | None:
    return None if path is None else text_file.read(what, path).encode()


def _system_roots() -> bytes | None:
    """The system's CA bundle, or None to use grpc's default."""
    if "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH" in os.environ:
        return None
    for path in (ssl.get_default_verify_paths().cafile, "/etc/ssl/certs/ca-certificates.crt"):
        if path and os.path.isfile(path):
            return Path(path).read_bytes()
    return None
