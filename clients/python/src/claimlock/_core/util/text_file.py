"""Reads text files as editors and shells save them."""

from __future__ import annotations

import codecs
from pathlib import Path


def read(path: Path | str) -> str:
    """Decodes UTF-8, or the UTF-16 that Windows PowerShell writes, and removes byte order marks."""
    data = Path(path).read_bytes()
    encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8"
    # Concatenated files, such as a CA bundle, can have several marks.
    return data.decode(encoding, "replace").replace("\ufeff", "")
