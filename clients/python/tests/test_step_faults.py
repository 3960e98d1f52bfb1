"""call_once on each kind of pool and connection, under starvation, interruptions and failed writes."""

import asyncio
import re
import signal
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated
from unittest.mock import Mock

import pytest

pytest.importorskip("psycopg")

import anyio
import asyncpg
import fastapi
import httpx
import psycopg
import sqlalchemy
from celery.exceptions import SoftTimeLimitExceeded
from psycopg_pool import AsyncConnectionPool, AsyncNullConnectionPool, ConnectionPool, NullConnectionPool, PoolTimeout
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from claimlock import NOT_FOUND, CallPending, Claimlock, Request, UsageError
from claimlock._core.effects import late_writes
from claimlock._core.effects.database import Database
from claimlock._core.util.deferred import resolve
from claimlock.fastapi import Claimed, idempotent_route

from .shared.harness import free_port, until
from .test_step_drivers import AsyncpgExecutor, entered, with_django

pytestmark = pytest.mark.anyio

BLOCKING_POOLS = ["psycopg pool", "engine"]
ASYNC_POOLS = ["async psycopg pool", "async engine", "async asyncpg pool"]
POOLS = BLOCKING_POOLS + ASYNC_POOLS
ASYNC_CONNECTIONS = ["async psycopg", "async asyncpg"]


@asynccontextmanager
async def opened(kind, url, limit=30, check=False):
    """A database for call_once. A pool has one connection, a way to hold it, and an error for its time limit."""
    match kind:
        case "psycopg pool" | "async psycopg pool":
            cls = ConnectionPool if kind == "psycopg pool" else AsyncConnectionPool
            options = {"check": cls.check_connection} if check else {}
            async with entered(cls(url, min_size=1, timeout=limit, open=False, **options)) as pool:
                yield pool, pool.connection, PoolTimeout
        case "engine" | "async engine":
            create = sqlalchemy.create_engine if kind == "engine" else create_async_engine
            url = url.replace("postgresql", "postgresql+psycopg" if kind == "engine" else "postgresql+asyncpg")
            engine = create(url, pool_size=1, max_overflow=0, pool_timeout=limit, pool_pre_ping=check)
            yield engine, engine.connect, sqlalchemy.exc.TimeoutError
            await resolve(engine.dispose())
        case "async asyncpg pool" | "async executor":
            async with asyncpg.create_pool(url, min_size=0, max_size=1) as pool:
                yield AsyncpgExecutor(pool) if kind == "async executor" else pool, pool.acquire, TimeoutError
        case "psycopg" | "async psycopg" | "async asyncpg":
            cls = psycopg.Connection if kind == "psycopg" else psycopg.AsyncConnection
            connection = await resolve(asyncpg.connect(url) if "asyncpg" in kind else cls.connect(url, autocommit=True))
            yield connection, None, None
            await resolve(connection.close())
        case "django":
            async with asynccontextmanager(with_django)(url) as (_, connection, _):
                yield connection, None, None


@pytest.fixture
def shop(anyio_backend, claimlock_client, db, name, kind, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    is_async, run = kind.startswith("async"), Mock(return_value="paid")

    async def charge(source, in_thread=False, client=claimlock_client, wait=0, **options):
        claim = (
            await resolve(
                (client.as_async() if is_async else client).begin(Request(name, wait=wait, on_lease_over="take_over"))
            )
        ).claim
        async with entered(claim):
            call = partial(claim.call_once, source, "charge", run=run, recover=lambda _: NOT_FOUND, **options)
            return await resolve(asyncio.to_thread(call) if in_thread and not is_async else call())

    def rows(view="claimlock_pending", db=db):
        return db.execute(f"SELECT FROM {view} WHERE key = %s", [name]).rowcount

    async def settled():
        await asyncio.to_thread(until, rows, lambda pending: not pending, within=20, interval=0.02)

    return SimpleNamespace(charge=charge, run=run, rows=rows, settled=settled)


@pytest.mark.parametrize(
    ("kind", "limit"), [(kind, 30) for kind in POOLS] + [(kind, 0.2) for kind in POOLS if "asyncpg" not in kind]
)
async def test_starvation(shop, postgres, kind, limit):
    options = {"starvation_timeout": 0.2} if limit == 30 else {}
    async with opened(kind, postgres, limit) as (pool, hold, error):
        if "psycopg" in kind:
            await resolve(pool.wait())
        async with entered(hold()):
            started = time.monotonic()
            with pytest.raises(error, match=r"pool starvation.*separate pool"):
                await shop.charge(pool, **options)
            assert 0.2 <= time.monotonic() - started < 5
        assert (shop.rows("claimlock_effects"), shop.run.call_count) == (0, 0)
        # The abandoned request has not kept the only connection.
        assert await shop.charge(pool, starvation_timeout=5) == "paid"


@pytest.mark.parametrize("kind", POOLS)
async def test_moving_queue(shop, postgres, kind):
    def hold_blocking():
        with hold():
            time.sleep(0.4)

    async def hold_async():
        async with hold():
            await asyncio.sleep(0.4)

    async with opened(kind, postgres) as (pool, hold, _):
        queue = asyncio.gather(*(hold_async() if "async" in kind else asyncio.to_thread(hold_blocking) for _ in "1234"))
        await asyncio.sleep(0.1)
        started = time.monotonic()
        assert await shop.charge(pool, in_thread=True, starvation_timeout=1) == "paid"
        assert time.monotonic() - started > 1
        await queue


@pytest.mark.parametrize("kind", POOLS)
async def test_failure_to_connect_is_not_starvation(shop, kind):
    async with opened(kind, f"postgresql://postgres@127.0.0.1:{free_port()}/postgres", limit=0.6) as (pool, *_):
        with pytest.raises((psycopg.OperationalError, sqlalchemy.exc.OperationalError, OSError)) as raised:
            await shop.charge(pool, starvation_timeout=0.3)
    assert "starvation" not in str(raised.value)


@pytest.mark.parametrize("kind", ["psycopg"])
@pytest.mark.parametrize("seconds", [0, -1])
async def test_invalid_timeout(shop, db, seconds):
    with pytest.raises(UsageError, match="starvation_timeout"):
        await shop.charge(db, starvation_timeout=seconds)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_fastapi_yield_session(async_claimlock_client, postgres, db, name, is_shared, monkeypatch):
    charges, names = [], {}
    monkeypatch.setenv("DATABASE_URL", postgres)
    page = (Path(__file__).parents[1] / "docs/steps.md").read_text()
    exec(re.search(r"## Pools.*?```python\n(.*?)```", page, re.DOTALL)[1], names)
    url = names["url"]
    engine = create_async_engine(url, pool_size=3, max_overflow=0, pool_timeout=0.3) if is_shared else names["engine"]
    app, starved, all_hold = fastapi.FastAPI(), [], asyncio.Event()
    app.router.route_class = idempotent_route(
        client=async_claimlock_client, scope=lambda _: name, on_lease_over="take_over"
    )

    async def open_session():
        async with AsyncSession(engine) as session:
            await session.execute(sqlalchemy.select(1))
            yield session

    async def run(reference):
        charges.append(reference)
        return "paid"

    async def checkout(claim, session):
        if engine.pool.checkedout() >= 3:
            all_hold.set()
        await all_hold.wait()
        try:
            calls = engine if is_shared else names["calls"]
            return await claim.call_once(calls, "charge", run=run, recover=lambda _: NOT_FOUND)
        except sqlalchemy.exc.TimeoutError as error:
            starved.append(str(error))
            raise

    checkout.__annotations__ = {"claim": Claimed, "session": Annotated[AsyncSession, fastapi.Depends(open_session)]}
    app.post("/")(checkout)
    transport = httpx.ASGITransport(app, raise_app_exceptions=False)
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as http:
        posts = [partial(http.post, "/", headers={"Idempotency-Key": str(key)}) for key in range(8)]
        await asyncio.gather(*(post() for post in posts))
        assert [(await post()).status_code for post in posts] == [200] * 8
    assert len(charges) == len(set(charges)) == 8
    assert {message.partition(":")[0] for message in starved} == ({"pool starvation"} if is_shared else set())
    for each in (engine, names["calls"]):
        await each.dispose()


@pytest.fixture
def after(monkeypatch):
    """Runs an action once, on the connection on which a function has just been committed."""
    actions, query = {}, Database.query

    async def hooked(self, statement, *parameters, **options):
        reply = await query(self, statement, *parameters, **options)
        if action := actions.pop(statement.removeprefix("SELECT claimlock_").partition("(")[0], None):
            await action(partial(query, self))
        return reply

    monkeypatch.setattr(Database, "query", hooked)
    return actions


async def cut(query):
    await query("SELECT pg_terminate_backend(pg_backend_pid())")


@pytest.mark.parametrize("kind", [*ASYNC_POOLS, *ASYNC_CONNECTIONS, "async executor"])
@pytest.mark.parametrize("function", ["intend", "confirm"])
@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_cancellation(shop, postgres, after, kind, function, library):
    scope = anyio.CancelScope()

    async def cancel(query):
        asyncio.get_running_loop().call_later(0.02, scope.cancel if library == "anyio" else task.cancel)
        await query("SELECT pg_sleep(30)")

    async def charge():
        with scope:
            await shop.charge(source)

    after[function] = cancel
    async with opened(kind, postgres) as (source, *_):
        await asyncio.wait([task := asyncio.create_task(charge())], timeout=10)
        assert scope.cancelled_caught or task.cancelled()
        await shop.settled()
        assert (shop.rows("claimlock_effects"), shop.run.call_count) == (1, 0)
        # AnyIO also cancels the wait for Abandon, which continues in the background. The lease is 30 s.
        assert await shop.charge(source, wait=20 if library == "anyio" else 0) == "paid"


@pytest.mark.parametrize("kind", [*BLOCKING_POOLS, "psycopg", "django"])
@pytest.mark.parametrize("function", ["intend", "confirm"])
@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SoftTimeLimitExceeded])
async def test_signal(shop, postgres, db, after, kind, function, interrupt, caplog):
    async def alarm(query):
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        await query("SELECT pg_sleep(30)")

    after[function] = alarm
    previous = signal.signal(signal.SIGALRM, Mock(side_effect=interrupt))
    async with opened(kind, postgres) as (source, *_):
        try:
            with pytest.raises(interrupt):
                await shop.charge(source)
        finally:
            signal.signal(signal.SIGALRM, previous)
        # psycopg cancels its statement only after KeyboardInterrupt. Otherwise the connection is unusable.
        if (kind, interrupt) == ("psycopg", SoftTimeLimitExceeded):
            assert db.execute(logged_statement(caplog)).fetchone() == (True,)
        await shop.settled()
        assert (shop.rows("claimlock_effects"), shop.run.call_count) == (1, 0)
        assert await shop.charge(db) == "paid"


@pytest.mark.parametrize("kind", BLOCKING_POOLS)
async def test_soft_time_limit_is_not_swallowed_by_retries(shop, postgres, after, kind):
    after["record"] = Mock(side_effect=SoftTimeLimitExceeded)
    async with opened(kind, postgres) as (pool, *_):
        with pytest.raises(CallPending) as pending:
            await shop.charge(pool)
        assert isinstance(pending.value.__cause__, SoftTimeLimitExceeded)
        assert (await shop.charge(pool), shop.run.call_count) == ("paid", 1)


def logged_statement(caplog):
    [statement] = re.findall(r"SELECT claimlock_resolve_unsent\('\w+', '\w+'\);", caplog.text)
    return statement


@pytest.mark.parametrize("kind", [*POOLS, "async executor", "django"])
async def test_cut_connection(shop, postgres, after, kind):
    after["intend"] = cut
    async with opened(kind, postgres) as (source, *_):
        with pytest.raises(Exception, match="connection"):
            await shop.charge(source)
        await shop.settled()
    assert (shop.rows("claimlock_effects"), shop.run.call_count) == (1, 0)


@pytest.mark.parametrize("kind", ["psycopg", *ASYNC_CONNECTIONS])
@pytest.mark.parametrize("by", ["operator", "retry"])
async def test_cut_single_connection(shop, postgres, db, after, name, kind, by, caplog):
    after["intend"] = cut
    async with opened(kind, postgres) as (connection, *_):
        with pytest.raises(Exception, match="connection"):
            await shop.charge(connection)
    statement = logged_statement(caplog)
    assert (shop.rows(), name in caplog.text) == (1, False)
    if by == "operator":
        assert (db.execute(statement).fetchone(), shop.rows()) == ((True,), 0)
    # The statement does not match the next invocation, even while that is pending.
    shop.run.side_effect = lambda _: db.execute(statement).fetchone()[0]
    async with opened(kind, postgres) as (connection, *_):
        assert await shop.charge(connection) is False


@pytest.mark.parametrize("kind", [*POOLS, "django", "psycopg", *ASYNC_CONNECTIONS])
async def test_cut_before_the_result(shop, postgres, db, kind):
    """recover finds nothing, so only this process's write can supply the result."""

    def run(reference):
        others = "pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
        db.execute(f"SELECT pg_terminate_backend(pid, 5000) FROM {others}")
        return "paid"

    shop.run.side_effect = run
    async with opened(kind, postgres) as (source, *_):
        with nullcontext() if kind in POOLS else pytest.raises(CallPending):
            await shop.charge(source)
        if kind == "django":
            await shop.settled()
    async with opened(kind, postgres) as (source, *_):
        assert (await shop.charge(source), shop.run.call_count) == ("paid", 1)


@pytest.mark.parametrize("kind", ["psycopg"])
@pytest.mark.parametrize(("is_pool", "failures"), [(False, 1), (False, 2), (True, 1)])
async def test_executor_on_the_only_connection(shop, postgres, name, is_pool, failures):
    """The next job has an open transaction. An executor that wrongly says that it is a pool is the control."""
    connection, errors, has_moved_on = psycopg.connect(postgres), [ConnectionError] * failures, threading.Event()

    class Executor:
        def query_text(self, statement, parameters):
            if "record" in statement and errors:
                raise errors.pop()
            if threading.current_thread() is not threading.main_thread():
                has_moved_on.wait()
            [(value,)] = psycopg.RawCursor(connection).execute(statement, parameters)
            connection.commit()
            return value

    Executor.is_pool = is_pool
    with connection:
        with pytest.raises(CallPending) if is_pool or failures > 1 else nullcontext():
            await shop.charge(Executor())
        connection.execute("INSERT INTO claimlock_fences VALUES (%s, '', 1)", [name])
        has_moved_on.set()
        await (shop.settled() if is_pool else asyncio.sleep(0.5))
        connection.rollback()
        assert connection.execute("SELECT FROM claimlock_fences WHERE tenant = %s", [name]).rowcount == is_pool


@pytest.mark.parametrize("kind", ["engine"])
async def test_engine_without_a_time_limit_stays_on_the_callers_thread(shop, postgres, kind, monkeypatch):
    monkeypatch.setattr("claimlock._core.effects.pools._DEFAULT_STARVATION_TIMEOUT", 0.2)
    async with opened(kind, postgres, limit=None) as (engine, hold, error):
        threads = set()
        sqlalchemy.event.listen(engine.pool, "checkout", lambda *_: threads.add(threading.current_thread()))
        with hold(), pytest.raises(error, match="pool starvation"):
            await shop.charge(engine)
        assert (await shop.charge(engine), threads) == ("paid", {threading.current_thread()})


@pytest.mark.parametrize("kind", ["psycopg pool", "async psycopg pool"])
@pytest.mark.parametrize("ending", ["recovery", "close", "expiry"])
async def test_unfinished_withdrawal(shop, claimlock_service, postgres, db, after, kind, ending, caplog, monkeypatch):
    """Another transaction locks the table, so each try fails."""
    if ending == "expiry":
        monkeypatch.setattr("claimlock._core.effects.late_writes.GIVE_UP_AFTER", 0.1)

    async def lock_and_cut(query):
        db.execute("BEGIN; LOCK TABLE claimlock_effects IN EXCLUSIVE MODE")
        await cut(query)

    after["intend"], client = lock_and_cut, Claimlock(claimlock_service.endpoint)
    async with opened(kind, postgres) as (pool, *_):
        with pytest.raises(psycopg.OperationalError):
            await shop.charge(pool, client=client)
        assert bool(late_writes.of_client(client._core.connection())) == (ending != "expiry")
        if ending == "recovery":
            asyncio.get_running_loop().call_later(1.2, db.rollback)
        await client.as_async().close(None if ending == "recovery" else 0.1)
        if ending == "recovery":
            assert (shop.rows(), "resolve_unsent" in caplog.text) == (0, False)
        else:
            assert db.execute(logged_statement(caplog)).fetchone() == (True,)
            db.commit()


@pytest.mark.parametrize("kind", POOLS)
async def test_result_on_a_starved_pool(shop, postgres, kind, monkeypatch):
    """The handler's own connection may be the one that it waits for, so the result moves to the background."""
    for limit in ("call_step.DEADLOCK_TIMEOUT", "call_step._RECORD_FOR", "late_writes.DEADLOCK_TIMEOUT"):
        monkeypatch.setattr(f"claimlock._core.effects.{limit}", 0.1)
    async with opened(kind, postgres) as (pool, hold, _):
        async with AsyncExitStack() as held:
            take = held.enter_async_context if "async" in kind else held.enter_context

            async def run_async(reference):
                await take(hold())
                return "paid"

            shop.run.side_effect = run_async if "async" in kind else lambda _: take(hold()) and "paid"
            with pytest.raises(CallPending, match="pool starvation"):
                await shop.charge(pool)
            # Several background tries starve too.
            await asyncio.sleep(0.5)
            assert shop.rows() == 1
        await shop.settled()
        assert (await shop.charge(pool), shop.run.call_count) == ("paid", 1)


@pytest.mark.parametrize("limit", [30, 120])
@pytest.mark.parametrize(
    ("kind", "options"),
    [(kind, {"max_size": size}) for kind in ("null pool", "async null pool") for size in (None, 0, 1, 4)]
    + [
        (kind, options)
        for kind in ("engine", "async engine")
        for options in ({"poolclass": sqlalchemy.NullPool}, {"pool_size": 0}, {"pool_size": 1, "max_overflow": -1})
    ],
)
async def test_pool_without_idle_connections_is_not_full(shop, postgres, kind, options, limit):
    """A limit above the result's own, 60 s, makes a blocking call poll a full pool."""
    async with AsyncExitStack() as stack:
        if "engine" in kind:
            create = create_async_engine if "async" in kind else sqlalchemy.create_engine
            timeout = {} if "poolclass" in options else {"pool_timeout": limit}
            pool = create(postgres.replace("postgresql", "postgresql+psycopg"), **options, **timeout)
            stack.push_async_callback(lambda: resolve(pool.dispose()))
            await stack.enter_async_context(entered(pool.connect()))
        else:
            cls = AsyncNullConnectionPool if "async" in kind else NullConnectionPool
            pool = await stack.enter_async_context(entered(cls(postgres, timeout=limit, open=False, **options)))
        assert (await shop.charge(pool), shop.rows()) == ("paid", 0)


@pytest.mark.parametrize("kind", ["psycopg pool"])
async def test_closed_pool_is_not_full(shop, postgres, kind, monkeypatch):
    monkeypatch.setattr("claimlock._core.effects.call_step._RECORD_FOR", 0.1)
    async with opened(kind, postgres, limit=120) as (pool, *_):
        shop.run.side_effect = lambda _: pool.close()
        with pytest.raises(CallPending, match="closed"):
            await shop.charge(pool)


SET_TENANT = "SET LOCAL search_path = tenant"


class TenantPool(ConnectionPool):
    @contextmanager
    def connection(self, timeout=None):
        with super().connection(timeout) as connection, connection.transaction():
            connection.execute(SET_TENANT)
            yield connection


class AsyncTenantPool(AsyncConnectionPool):
    @asynccontextmanager
    async def connection(self, *args):
        async with super().connection(*args) as connection:
            await connection.execute(SET_TENANT)
            yield connection


@pytest.mark.parametrize("kind", [kind for kind in POOLS if "asyncpg" not in kind])
async def test_pool_that_prepares_a_transaction(shop, postgres, db, schema, kind):
    db.execute(f"CREATE SCHEMA IF NOT EXISTS tenant; {SET_TENANT}; {schema}")
    async with opened(kind, postgres) as (pool, *_):
        if "psycopg" in kind:
            pool.__class__ = AsyncTenantPool if "async" in kind else TenantPool
        else:
            sqlalchemy.event.listen(pool.pool, "checkout", lambda raw, *_: raw.cursor().execute(SET_TENANT))
        assert [await shop.charge(pool), await shop.charge(pool)] == ["paid", "paid"]
    assert (shop.rows("claimlock_effects"), shop.rows("tenant.claimlock_effects"), shop.run.call_count) == (0, 1, 1)


@pytest.mark.parametrize("kind", ["async engine"])
async def test_first_call_during_a_checkout_listener(shop, postgres, kind):
    """SQLAlchemy fails a checkout if its listeners change while one of them runs."""
    engine, is_listening = create_async_engine(postgres.replace("postgresql", "postgresql+asyncpg")), asyncio.Event()

    def wait_for_call(raw, *_):
        is_listening.set()
        raw.run_async(lambda _: charging)

    async def charge():
        await is_listening.wait()
        return await shop.charge(engine)

    charging = asyncio.create_task(charge())
    sqlalchemy.event.listen(engine.pool, "checkout", lambda *args: is_listening.is_set() or wait_for_call(*args))
    async with engine.connect():
        assert charging.result() == "paid"
    await engine.dispose()
