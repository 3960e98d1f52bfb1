"""Reads the text files that settings name."""

from pathlib import Path

from ...errors import BadSettings


def read(setting: str, path: Path | str) -> str:
    """Decodes UTF-8, with or without a byte order mark. Raises ``BadSettings`` for any other file."""
    problem = f"cannot read {setting} {str(path)!r}"
    try:
        text = Path(path).read_text(encoding="utf-8-sig")
    except OSError as error:
        raise BadSettings(f"{problem}: {error.strerror}") from error
    except UnicodeDecodeError:
        # That error holds the file's bytes, which may be a secret.
        raise BadSettings(f"{problem}: it is not UTF-8") from None
    if "\ufeff" in text:
        # A PEM parser would silently skip the certificate that follows it.
        raise BadSettings(f"{problem}: it has a byte order mark after its start")
    return text
