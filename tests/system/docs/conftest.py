import os
from contextlib import ExitStack

import pytest
import stubs
from support import daemon

from claimlock.testing import start_claimlock

WITHOUT_OPTIONS = "import client; client.OPTIONS.clear(); client.main()"


@pytest.fixture
def server():
    with start_claimlock() as server:
        yield server


@pytest.fixture(scope="session")
def programs(tmp_path_factory):
    """The directory and command of each example. `control` is Python's, on a channel with gRPC's defaults."""
    directories = {language: tmp_path_factory.mktemp(language) for language in stubs.LANGUAGES}
    built = {language: (directory, stubs.build(language, directory)) for language, directory in directories.items()}
    directory, (python, _) = built["python"]
    return built | {"control": (directory, [python, "-c", WITHOUT_OPTIONS])}


@pytest.fixture
def start(programs):
    """Starts an example with these variables, and returns its Daemon."""
    with ExitStack() as stack:

        def start(name, target, **variables):
            directory, command = programs[name]
            environment = os.environ | {"CLAIMLOCK_ENDPOINT": target, "TRACEPARENT": ""} | variables
            return stack.enter_context(daemon(*command, cwd=directory, env=environment))

        yield start
