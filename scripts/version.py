#!/usr/bin/env python3
"""Copies the version in Cargo.toml to the other files that state it. With --check, only reports differences."""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
VERSION = r"\d+\.\d+\.\d+"
# The text that precedes a version, and the files that must contain it.
PLACES = {
    r'^name = "claimlock(?:-c(?:lient|onformance|ommon|tl)|-domain|-gateway|-python)?"\nversion = "': "Cargo.lock",
    r'"@claimlock/client",\s+"version": "': "package.json clients/typescript/package*.json examples/package-lock.json",
    r'"claimlock-server",\s+"version": "': "deploy/test-server/package.json",
    r'"claimlock-server"\nversion = "': "deploy/test-server/pyproject.toml",
    r'^__version__ = "': "clients/python/src/claimlock/__init__.py",
    r"claimlock-parent</artifactId>\s+<version>": "clients/java/pom.xml clients/java/*/pom.xml benches/*/java/pom.xml",
    r"the version `": "clients/java/README.md",
    r"^(?:version|appVersion): ": "deploy/helm/claimlock/Chart.yaml",
}


def main() -> None:
    defined = re.search(rf'^version = "({VERSION})"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)
    if not defined:
        sys.exit("Cargo.toml: the version must have the form MAJOR.MINOR.PATCH")
    for prefix, patterns in PLACES.items():
        for path in (path for pattern in patterns.split() for path in [*ROOT.glob(pattern)] or [ROOT / pattern]):
            old = path.read_text()
            new, count = re.subn(rf"({prefix}){VERSION}[\w.+-]*", rf"\g<1>{defined[1]}", old, flags=re.MULTILINE)
            if not count:
                sys.exit(f"{path}: no version found; update scripts/version.py")
            if new != old:
                if "--check" in sys.argv:
                    sys.exit(f"{path}: the version is not {defined[1]}; run `make version`")
                path.write_text(new)


if __name__ == "__main__":
    main()
