"""Builds what needs the network, which the cluster lacks: the images and the stub examples.

Usage: prepare.py DIRECTORY
"""

import json
import os
import re
import shutil
import sys
import tempfile
from pathlib import Path

import stubs
from release import VERSION
from support import ROOT, run

# Runs the documented CronJob, and is the pods' sandbox image.
SHELL_STAGE = """
FROM ${EMBEDDED_BASE} AS shell
COPY --from=slim /claimlock /usr/local/bin/
RUN cd /usr/local/bin && printf '#!/bin/sh\\nsleep 40; echo written by $(uname -n)' >make-report && chmod +x make-report
USER 65532
ENTRYPOINT ["sleep", "infinity"]
"""


def build_images(directory: Path, work: Path) -> None:
    """Builds the Dockerfile's final stages, with CLAIMLOCK_BIN in place of the stage that compiles it."""
    buildah = ["env", "BUILDAH_ISOLATION=chroot", "buildah", "--storage-driver=overlay"]
    buildah += [f"--root={work}/root", f"--runroot={work}/run"]
    dockerfile = re.sub(r"^FROM \S+ AS build\n(.+\n)+", "", (ROOT / "Dockerfile").read_text(), flags=re.MULTILINE)
    (suite,) = re.findall(r"^ARG EMBEDDED_BASE=.*:([a-z]+)", dockerfile, re.MULTILINE)
    bases, context = ROOT / "target/images" / suite, work / "context"
    run(ROOT / "tests/system/deploy/bases.sh", bases, "", suite)
    run("install", "-D", "--strip", os.environ["CLAIMLOCK_BIN"], context / "out/claimlock")
    run("cp", "--parents", "/etc/ssl/certs/ca-certificates.crt", context)
    (context / "Dockerfile").write_text(dockerfile + SHELL_STAGE)

    options = ["--pull-never", f"--build-context=build={context}"]
    for base in ["slim", "embedded"]:
        container = run(*buildah, "from", "scratch").strip()
        run(*buildah, "copy", container, bases / base, "/")
        run(*buildah, "commit", "--rm", container, f"{base}-base")
        options.append(f"--build-arg={base.upper()}_BASE=localhost/{base}-base")
    tags = {"slim": f"claimlock:{VERSION}-slim", "embedded": f"claimlock:{VERSION}", "shell": "shell:1"}
    for stage, tag in tags.items():
        run(*buildah, "build", *options, "--format=docker", f"--target={stage}", f"--tag={stage}", context)
        run(*buildah, "push", stage, f"docker-archive:{directory}/{stage}.tar:registry.example.com/{tag}")


def main(directory: Path) -> None:
    os.umask(0o022)  # The nodes read the images as another user.
    shutil.rmtree(directory, ignore_errors=True)
    (directory / "images").mkdir(parents=True)
    with tempfile.TemporaryDirectory() as work:
        build_images(directory / "images", Path(work))
    for language in stubs.LANGUAGES:
        (directory / language).mkdir()
        (directory / language / "command.json").write_text(json.dumps(stubs.build(language, directory / language)))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
