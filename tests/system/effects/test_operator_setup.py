"""From an application's own DATABASE_URL to an operator's first commands, without hosts."""

import pytest
from database import SCHEMA
from incident import Terminal
from support import free_port


@pytest.fixture
def run(shop, tmp_path):
    terminal = Terminal(shop, tmp_path)
    for name in ("CLAIMLOCK_BIN", "CLAIMLOCK_ENDPOINT", "CLAIMLOCK_STEPS_DATABASE_URL"):
        terminal.environment.pop(name, None)
    terminal.environment["ADMIN_URL"] = shop.database_url
    return terminal.run


def init(url):
    return f"claimlock init d --host a --redis-url redis://redis --steps-database-url '{url}'"


@pytest.mark.parametrize(
    ("scheme", "parameters", "schema"),
    [
        ("postgresql", "?schema=Shop&connection_limit=5", "Shop"),
        ("jdbc:postgresql", "?currentSchema=shop", "shop"),
        ("postgresql+psycopg", "", "public"),
    ],
)
def test_framework_url(postgres, run, scheme, parameters, schema):
    url = postgres.create_database('CREATE SCHEMA "Shop"; CREATE SCHEMA shop')
    run(init(f"{scheme}://{url.partition('://')[2]}{parameters}") + "; psql $ADMIN_URL -f d/database.sql")
    assert (
        run(f"psql -At {url} -c \"SELECT schemaname FROM pg_tables WHERE tablename = 'claimlock_audit'\"")
        == schema + "\n"
    )
    for prefix in ("env $(cat d/operator/claimlock.env)", "set -a; . d/operator/claimlock.env;"):
        assert "listed 0 pending calls" in run(f"{prefix} claimlock steps ls")


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("postgres://postgres@pooler/pool", 'no database "pool"'),
        ("postgres://shop.eu@pooler/postgres", 'no role "shop.eu"'),
    ],
)
def test_pooler_with_its_own_names_is_refused_before_any_change(shop, run, url, problem):
    roles = shop.column("SELECT rolname FROM pg_roles")
    output = run(init(url) + "; psql $ADMIN_URL -f d/database.sql", code=3)
    assert problem in output
    assert "with the direct URL" in output
    assert shop.column("SELECT rolname FROM pg_roles") == roles


def test_missing_schema_is_named(postgres, run):
    script = init(postgres.create_database() + "?schema=later") + "; psql $ADMIN_URL -f d/database.sql"
    assert "search_path later: create it first" in run(script, code=3)


def test_supabase_logins_name_the_project(postgres, run):
    database = postgres.create_database().rpartition("/")[2]
    run(init(f"postgres://postgres.abc@aws-0-eu.pooler.supabase.com:6543/{database}"))
    run("psql $ADMIN_URL -f d/database.sql")
    for role, directory in (("monitor", "server"), ("operator", "operator")):
        run(f"grep -E 'user=claimlock_{role}_[0-9a-f]+\\.abc&' d/{directory}/claimlock.toml")


@pytest.mark.parametrize("is_down", [False, True])
def test_doctor_checks_each_instance_and_no_local_store(shop, postgres, run, tmp_path, is_down):
    url = postgres.create_database(SCHEMA)
    second = f"http://127.0.0.1:{free_port()}" if is_down else shop.start_server().endpoint
    settings = f'[client]\nendpoint = "{shop.server.endpoint},{second}"\nsteps-database-url = "{url}"'
    (tmp_path / "client.toml").write_text(settings)
    lines = run("claimlock doctor --strict --config client.toml", code=83 if is_down else 0).splitlines()
    faults = [line for line in lines if line.startswith(("warn", "FAIL"))]
    assert faults == [f"FAIL  service: connection refused: {second}"] * is_down
    for text in (f"{shop.server.endpoint}: serving", "store: not checked", "data loss: no"):
        assert any(text in line for line in lines), lines
