#!/usr/bin/env bash
# Runs the Python adapters' tests on the newest release of each framework and driver, with the server in CLAIMLOCK_BIN.
# pip selects the newest release that supports the interpreter: PYTHON, or python3.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
CLAIMLOCK_BIN=$(realpath "$CLAIMLOCK_BIN")
copy=$root/target/newest/python
rm -rf "$copy"
mkdir -p "$copy/clients/python"
cp -R "$root"/clients/python/{LICENSE,README.md,docs,pyproject.toml,src,tests} "$copy/clients/python"
ln -s "$root"/{CHANGELOG.md,README.md,docs,scripts,src,tests} "$copy"
cd "$copy/clients/python"

"${PYTHON:-python3}" -m venv .venv
# The copy has the extension that `make python-client` built.
echo "$PWD/src" >"$(echo .venv/lib/*/site-packages)/claimlock.pth"
.venv/bin/pip install --quiet --no-compile --only-deps "$root/clients/python[celery,drf,fastapi,flask,grpc]"
.venv/bin/pip install --quiet --no-compile \
    alembic asyncpg flask-cors gunicorn httpx 'psycopg[binary,pool]' psycopg2-binary pytest redis requests 'sqlalchemy[asyncio]' stripe tenacity uvicorn
.venv/bin/pip freeze | grep -iE '^(celery|django|fastapi|flask|psycopg|sqlalchemy|starlette)'
.venv/bin/pytest --quiet -m 'not stress' tests/test_{asgi,celery,django*,fastapi,flask,resumable,step_*,timeouts,values,web_docs,wsgi}.py "$@"
