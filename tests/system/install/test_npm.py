"""The TypeScript client. The programs that these tests run are in node/."""

import json
import shutil
from pathlib import Path

import pytest
from packages import DIST, HERE, LICENSE, VERSION, assert_first_claim, run
from support import ROOT

CLIENT = ROOT / "clients/typescript"
EXPORTS = json.loads((CLIENT / "package.json").read_text())["exports"]
ENTRIES = [f"@claimlock/client{name[1:]}" for name in EXPORTS if name != "./package.json"]
TARBALL = DIST / f"claimlock-client-{VERSION}.tgz"
INSTALL = "npm install --no-audit --no-fund"
TSC = "npx --no-install tsc --noEmit --strict --esModuleInterop --target es2022 --lib es2023 --types node"


@pytest.fixture(scope="module", params=["tarball", "git"])
def bare(request: pytest.FixtureRequest, repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project with the client and none of its optional peers."""
    project = tmp_path_factory.mktemp("bare")
    shutil.copytree(HERE / "node", project, dirs_exist_ok=True)
    (project / "package.json").write_text("{}")
    source = TARBALL if request.param == "tarball" else f"git+{repository.as_uri()}"
    # Deployments set NODE_ENV, which must not omit the compiler from a build of the git URL.
    run(project, f"{INSTALL} typescript@5 @types/node@26 esbuild", source, NODE_ENV="production")
    return project


@pytest.fixture(scope="module")
def with_peers(bare: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same project with the oldest supported major version of each peer."""
    project = tmp_path_factory.mktemp("peers")
    shutil.copytree(bare, project, symlinks=True, dirs_exist_ok=True)
    frameworks = "express@4 @types/express@4 fastify@5 @nestjs/common@11 @nestjs/core@11"
    run(project, f"{INSTALL} {frameworks} @opentelemetry/api@1")
    return project


def test_the_package_ships_the_licence_and_no_tests(bare: Path) -> None:
    package = bare / "node_modules/@claimlock/client"
    assert (package / "LICENSE").read_text() == LICENSE
    assert (package / "README.md").exists()
    assert not {path.name for path in package.rglob("*")} & {"test", "conformance", "Cargo.toml"}


def test_the_first_claim_runs(bare: Path) -> None:
    assert_first_claim(bare, "node", "first.mjs", CLIENT / "README.md")


def test_the_types_need_no_peers(bare: Path) -> None:
    shutil.copy(bare / "types.mts", bare / "types.cts")
    run(bare, f"{TSC} --exactOptionalPropertyTypes --module node16 types.mts types.cts")


@pytest.mark.parametrize("bundle", [None, "esm", "cjs"])
def test_import_and_require_share_one_copy(bare: Path, bundle: str | None, tmp_path: Path) -> None:
    program = bare / "mixed.cjs"
    if bundle:
        program = tmp_path / ("bundle.mjs" if bundle == "esm" else "bundle.cjs")
        run(bare, f"npx esbuild mixed.cjs --bundle --platform=node --format={bundle}", f"--outfile={program}")
    assert run(bare, "node", program) == "shared\n"


def test_the_http_adapters_load_from_an_es_module_bundle(bare: Path, tmp_path: Path) -> None:
    for entry in ["express", "fastify", "fetch"]:
        bundle = run(bare, f"npx esbuild @claimlock/client/{entry} --bundle --platform=node --format=esm")
        (tmp_path / "bundle.mjs").write_text(bundle)
        run(tmp_path, "node bundle.mjs")


@pytest.mark.parametrize("node", ["node", "node --no-experimental-require-module"])
def test_every_entry_point_can_be_required(with_peers: Path, node: str) -> None:
    run(with_peers, f"{node} commonjs.cjs", *ENTRIES)


@pytest.mark.parametrize(
    ("resolution", "module", "suffix"),
    [
        ("node10", "commonjs", "ts"),
        ("node16", "node16", "cts"),
        ("nodenext", "nodenext", "mts"),
        ("bundler", "esnext", "ts"),
    ],
)
def test_every_entry_point_has_types(with_peers: Path, resolution: str, module: str, suffix: str) -> None:
    exports = "".join(f'export * as entry{index} from "{entry}";\n' for index, entry in enumerate(ENTRIES))
    (with_peers / f"entries.{suffix}").write_text(exports + (with_peers / "express4.ts").read_text())
    run(with_peers, f"{TSC} --module {module} --moduleResolution {resolution} entries.{suffix}")


def test_a_new_nest_11_project_passes_its_jest_tests(tmp_path: Path) -> None:
    run(tmp_path, "npx --yes @nestjs/cli@11 new app --strict --skip-git --skip-install --package-manager npm")
    project = tmp_path / "app"
    shutil.copy(HERE / "node/orders.spec.ts", project / "src")
    run(project, INSTALL, TARBALL)
    run(project, "npx --no-install tsc --noEmit")
    run(project, "npm test -- --runInBand")
