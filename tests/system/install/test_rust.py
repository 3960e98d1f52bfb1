"""The server and the Rust client. All builds are debug builds in ``CARGO_TARGET_DIR``, which `make` sets."""

import shutil
from pathlib import Path

import pytest
from packages import DIST, HERE, LICENSE, VERSION, run

from claimlock.testing import start_claimlock


@pytest.fixture(scope="module")
def crate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The client's crate, unpacked."""
    directory = tmp_path_factory.mktemp("crate")
    # -m: with the archive's fixed timestamps, Cargo could reuse the build of an earlier run.
    run(directory, "tar --strip-components=1 -xmf", DIST / f"claimlock-client-{VERSION}.crate")
    return directory


def test_the_crate_ships_the_licence(crate: Path) -> None:
    assert (crate / "LICENSE").read_text() == LICENSE


@pytest.mark.parametrize("source", ["crate", "git"])
def test_the_server_and_client_make_a_first_claim(source: str, repository: Path, crate: Path, tmp_path: Path) -> None:
    run(tmp_path, "cargo install --debug --locked --root . --git", repository.as_uri(), "claimlock")
    dependency = f'path = "{crate}"' if source == "crate" else f'git = "{repository.as_uri()}"'

    (tmp_path / "Cargo.toml").write_text(f"""
        package = {{ name = "first-claim", edition = "2024" }}
        bin = [{{ name = "first-claim", path = "first_claim.rs" }}]
        profile.dev.debug = false

        [dependencies]
        claimlock-client = {{ {dependency} }}
        tokio = {{ version = "1", features = ["macros", "rt"] }}
    """)
    shutil.copy(HERE / "first_claim.rs", tmp_path)
    shutil.copy(repository / "Cargo.lock", tmp_path)

    with start_claimlock(tmp_path / "bin/claimlock") as server:
        for replayed in ["false", "true"]:
            run(tmp_path, "bin/claimlock once job -- sh -c", "echo ran >> runs", CLAIMLOCK_ENDPOINT=server.endpoint)
            assert (tmp_path / "runs").read_text() == "ran\n"
            assert run(tmp_path, "cargo run --", server.endpoint).strip() == replayed
