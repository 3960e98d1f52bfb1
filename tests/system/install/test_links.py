"""The pages that the registries show link to files of this release."""

import re
import tarfile
import zipfile
from pathlib import Path

import pytest
from packages import DIST, VERSION, WHEEL

CODE = re.compile(r"```.*?```|`[^`]*`", re.DOTALL)
LINK = re.compile(r'(?:\]\(|^\[[^]]+\]: |\b(?:href|src)=")([^\s)"]+)', re.MULTILINE)
REPOSITORY = "https://github.com/claimlock/claimlock"


def read(package: Path, member: str) -> str:
    if package.suffix == ".whl":
        with zipfile.ZipFile(package) as wheel:
            return wheel.read(member).decode()
    with tarfile.open(package) as archive:
        file = archive.extractfile(member)
        assert file
        return file.read().decode()


@pytest.mark.parametrize(
    ("package", "member", "directory"),
    [
        (WHEEL.name, "claimlock-{}.dist-info/METADATA", "clients/python"),
        ("claimlock-{}.tar.gz", "claimlock-{}/PKG-INFO", "clients/python"),
        ("claimlock-client-{}.tgz", "package/README.md", "clients/typescript"),
        ("claimlock-client-{}.crate", "claimlock-client-{}/README.md", "clients/rust"),
    ],
)
def test_links_are_absolute_and_exist(package: str, member: str, directory: str) -> None:
    page = read(DIST / package.format(VERSION), member.format(VERSION))
    assert CODE.findall(page) == CODE.findall((DIST.parent / directory / "README.md").read_text())
    links = LINK.findall(CODE.sub("", page))
    assert [link for link in links if not link.startswith(("https://", "http://"))] == []
    files = re.findall(rf"{REPOSITORY}/(blob|raw)/v{VERSION}/([^#)]+)", page)
    assert files
    for view, path in files:
        assert (DIST.parent / path).exists()
        # The blob view is an HTML page, which cannot be embedded.
        assert (view == "raw") == path.endswith((".png", ".svg"))
