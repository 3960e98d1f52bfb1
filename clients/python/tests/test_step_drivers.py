"""once, call_once and fence on each real driver. The shared rules are tested in tests/system/effects."""

import asyncio
import itertools
import sqlite3
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("psycopg")

from . import django_setup  # noqa: F401

# isort: split
import asyncpg
import django.db.transaction
import psycopg
import sqlalchemy
from django.contrib.auth.models import Group
from django.db.models import Func, IntegerField
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from claimlock import CallPending, ClaimlockError, InFlight, LeaseLost, LockMode, Mismatch, Request, UsageError
from claimlock._core.effects import drivers
from claimlock._core.effects.coroutines import block
from claimlock._core.effects.database import Database
from claimlock._core.util.deferred import resolve

RESULT = {"total": Decimal("1.50"), "note": '27" 100% :p1 $1 \\n é'}
INSERT = "INSERT INTO orders (key) VALUES (%s)"


class Order(orm.declarative_base()):
    __tablename__ = "orders"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    key = sqlalchemy.Column(sqlalchemy.Text)


@asynccontextmanager
async def entered(manager):
    """Lets one test body use blocking and asynchronous context managers."""
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context if hasattr(manager, "__aenter__") else stack.enter_context
        yield await resolve(enter(manager))


# Each driver yields a way to begin a transaction, a connection for call_once, and a way to insert an order.
async def with_psycopg(pool_class, url, **options):
    async with entered(pool_class(url, min_size=1, open=False, kwargs=options)) as pool:
        yield pool.connection, pool, lambda tx, key: tx.execute(psycopg.sql.SQL(INSERT % "{}").format(key))


async def with_sqlalchemy(create_engine, sessionmaker, dialect, url):
    engine = create_engine(url.replace("postgresql", f"postgresql+{dialect}"))
    if sessionmaker:
        yield sessionmaker(engine).begin, engine, lambda tx, key: tx.add(Order(key=key))
    else:
        yield engine.begin, engine, lambda tx, key: tx.execute(sqlalchemy.insert(Order).values(key=key))
    await resolve(engine.dispose())


async def with_django(url):
    options = psycopg.conninfo.conninfo_to_dict(url)
    settings = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
    connection = django.db.connections["steps"] = django.db.ConnectionHandler({"default": {}, "steps": settings})[
        "steps"
    ]

    @contextmanager
    def begin():
        with django.db.transaction.atomic("steps"):
            yield connection

    yield begin, connection, lambda tx, key: tx.cursor().execute(INSERT, [key])
    connection.close()
    del django.db.connections["steps"]


class AsyncpgExecutor:
    def __init__(self, db):
        self.db, self.is_pool = db, isinstance(db, asyncpg.Pool)

    async def query_text(self, statement, parameters):
        rows = await self.db.fetch(statement, *parameters)
        return rows[0][0] if rows else None


async def with_asyncpg(wrap, url):
    @asynccontextmanager
    async def begin():
        async with pool.acquire() as connection, connection.transaction():
            yield wrap(connection)

    async with asyncpg.create_pool(url, min_size=1) as pool:
        yield begin, wrap(pool), lambda tx, key: getattr(tx, "db", tx).execute(INSERT % "$1", key)


async def with_asyncpg_connection(url):
    @asynccontextmanager
    async def begin():
        async with connection.transaction():
            yield connection

    connection = await asyncpg.connect(url)
    yield begin, connection, lambda tx, key: tx.execute(INSERT % "$1", key)
    await connection.close()


DRIVERS = {
    "psycopg": partial(with_psycopg, ConnectionPool, row_factory=psycopg.rows.dict_row),
    "psycopg-raw": partial(with_psycopg, ConnectionPool, cursor_factory=psycopg.RawCursor),
    "async-psycopg": partial(with_psycopg, AsyncConnectionPool),
    "session": partial(with_sqlalchemy, sqlalchemy.create_engine, orm.sessionmaker, "psycopg"),
    "connection": partial(with_sqlalchemy, sqlalchemy.create_engine, None, "psycopg2"),
    "async-session": partial(with_sqlalchemy, create_async_engine, async_sessionmaker, "asyncpg"),
    "async-connection": partial(with_sqlalchemy, create_async_engine, None, "psycopg"),
    "django": with_django,
    "async-executor": partial(with_asyncpg, AsyncpgExecutor),
    "asyncpg-pool": partial(with_asyncpg, lambda db: db),
    "asyncpg-connection": with_asyncpg_connection,
}


@pytest.fixture(params=DRIVERS)
async def app(request, anyio_backend, postgres, db, claimlock_client, name, monkeypatch):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
    is_async = request.param.startswith("async")
    client = claimlock_client.as_async() if is_async else claimlock_client

    @asynccontextmanager
    async def attempt():
        async with entered((await resolve(client.begin(Request(name, on_lease_over="take_over")))).claim) as claim:
            yield claim

    def work(tx):
        insert(tx, name)
        return RESULT

    async def work_async(tx):
        await resolve(insert(tx, name))
        return RESULT

    async with asynccontextmanager(DRIVERS[request.param])(postgres) as (begin, pool, insert):
        yield SimpleNamespace(
            client=client,
            attempt=attempt,
            begin=lambda: entered(begin()),
            pool=pool,
            execute=lambda tx, statement: Database(tx, is_async=is_async).query(statement),
            is_async=is_async,
            work=work_async if is_async else work,
            orders=lambda: db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount,
        )


@pytest.mark.anyio
class TestDriver:
    async def test_commit_and_replay(self, app):
        for _ in range(2):
            async with app.attempt() as claim, app.begin() as tx:
                assert await resolve(claim.once(tx, "order", app.work)) == RESULT
                assert not getattr(tx, "new", None), "the session was not flushed"
            assert app.orders() == 1

    async def test_rollback(self, app):
        async with app.attempt() as claim:
            with pytest.raises(TimeoutError):
                async with app.begin() as tx:
                    await resolve(claim.once(tx, "order", app.work))
                    raise TimeoutError
            assert app.orders() == 0
            async with app.begin() as tx:
                await resolve(claim.once(tx, "order", app.work))
            await resolve(claim.complete())
        assert app.orders() == 1

    async def test_rollback_during_the_callback(self, app):
        def work(tx):
            tx.rollback() if "sqlalchemy" in type(tx).__module__ else block(app.execute(tx, "ROLLBACK"))
            return app.work(tx)

        async def work_async(tx):
            await (tx.rollback() if "sqlalchemy" in type(tx).__module__ else app.execute(tx, "ROLLBACK"))
            return await app.work(tx)

        async with app.attempt() as claim:
            with pytest.raises((UsageError, sqlalchemy.exc.InvalidRequestError)):
                async with app.begin() as tx:
                    await resolve(claim.once(tx, "order", work_async if app.is_async else work))
        assert app.orders() == 0

    @pytest.mark.parametrize(
        ("other", "own", "error", "state"),
        [
            ("UPDATE claimlock_effects SET request = '' WHERE key = %s", None, Mismatch, "CL010"),
            ("SELECT FROM claimlock_effects WHERE key = %s FOR UPDATE", None, InFlight, "55P03"),
            ("UPDATE claimlock_effects SET tries = 1 WHERE key = %s", None, UsageError, "CL011"),
            (None, "SET LOCAL search_path = ''", UsageError, "42883"),
            (None, "SET TRANSACTION READ ONLY", Exception, "25006"),
        ],
        ids=["mismatch", "in flight", "usage", "missing schema", "driver"],
    )
    async def test_errors(self, app, db, name, other, own, error, state):
        async with app.attempt() as claim, app.begin() as tx:
            await resolve(claim.once(tx, "order", app.work))
        if error is InFlight:
            db.execute("BEGIN")
        if other:
            db.execute(other, [name])
        async with app.attempt() as claim:
            with pytest.raises(error) as raised:
                async with app.begin() as tx:
                    if own:
                        await app.execute(tx, own)
                    await resolve(claim.once(tx, "order", app.work))
        assert drivers.sqlstate(raised.value) == state
        assert isinstance(raised.value, ClaimlockError) == (error is not Exception)

    async def test_wrong_connection(self, app, name):
        work = Mock(return_value=1)
        async with app.attempt() as claim, entered(app.client.lock(name)) as lock:
            with pytest.raises(UsageError):
                await resolve(claim.once(app.pool, "order", work))
            with pytest.raises(UsageError):
                await resolve(lock.fence(app.pool))
            with pytest.raises(UsageError):
                async with app.begin() as tx:
                    await resolve(claim.call_once(tx, "charge", run=work, recover=work))
        work.assert_not_called()

    async def test_call_once(self, app):
        run, recover = Mock(side_effect=TimeoutError), Mock(return_value=RESULT)
        async with app.attempt() as claim:
            with pytest.raises(CallPending) as pending:
                await resolve(claim.call_once(app.pool, "charge", run=run, recover=recover))
        assert isinstance(pending.value.__cause__, TimeoutError)
        for _ in range(2):
            async with app.attempt() as claim:
                assert await resolve(claim.call_once(app.pool, "charge", run=run, recover=recover)) == RESULT
        run.assert_called_once_with(claim.reference("charge"))
        recover.assert_called_once_with(pending.value.reference)

    @pytest.mark.parametrize("is_group", [False, True])
    async def test_fence(self, app, db, name, is_group):
        async with entered(app.client.lock_all(["a" + name, name]) if is_group else app.client.lock(name)) as lock:
            async with app.begin() as tx:
                await resolve(lock.fence(tx))
                await resolve(app.work(tx))
            db.execute("UPDATE claimlock_fences SET token = token + 1 WHERE resource = %s", [name])
            with pytest.raises(LeaseLost):
                async with app.begin() as tx:
                    await resolve(lock.fence(tx))
        assert app.orders() == 1


@pytest.fixture(
    params=["psycopg", "psycopg-savepoint", "connection", "session", "session-savepoint", "asyncpg_session"]
)
async def shared(request, anyio_backend, postgres, name):
    """A connection that outlives its transactions, a way to begin one, and a way to insert an order."""
    kind, _, is_nested = request.param.partition("-")
    async with AsyncExitStack() as stack:
        if kind == "psycopg":
            tx = await stack.enter_async_context(await psycopg.AsyncConnection.connect(postgres, autocommit=True))
            begin, insert = tx.transaction, partial(tx.execute, INSERT, [name])
        else:
            dialect = "asyncpg" if "asyncpg" in kind else "psycopg"
            engine = create_async_engine(postgres.replace("postgresql", f"postgresql+{dialect}"))
            stack.push_async_callback(engine.dispose)
            tx = await stack.enter_async_context(AsyncSession(engine) if "session" in kind else engine.connect())
            begin, insert = (
                tx.begin_nested if is_nested else tx.begin,
                partial(tx.execute, sqlalchemy.insert(Order).values(key=name)),
            )
        if request.param == "psycopg-savepoint":
            await tx.execute("BEGIN")
        yield tx, begin, insert


@pytest.mark.anyio
@pytest.mark.parametrize("when", ["during the rollback", "after it", "in the next transaction"])
async def test_callback_outlives_its_transaction(async_claimlock_client, db, shared, name, when):
    tx, begin, insert = shared
    started, resume, written, committed = (asyncio.Event() for _ in range(4))

    async def work(tx):
        started.set()
        await resume.wait()
        try:
            await insert()
        finally:
            written.set()
            await committed.wait()

    async def sibling():
        await started.wait()
        raise TimeoutError

    async with (await async_claimlock_client.begin(Request(name, on_lease_over="take_over"))).claim as claim:
        with pytest.raises(TimeoutError):
            async with begin():
                step = asyncio.create_task(claim.once(tx, "order", work))
                try:
                    await asyncio.gather(step, sibling())
                finally:
                    if when == "during the rollback":
                        resume.set()
        async with begin() if when == "in the next transaction" else AsyncExitStack():
            resume.set()
            await written.wait()
        await insert()
        await tx.commit()
        committed.set()
        with pytest.raises(UsageError):
            await step
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 1, "only the other code's order commits"


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("kind", "when", "how"),
    [
        *itertools.product(
            ["connection", "savepoint", "pooled", "executor"],
            ["begin", "statement", "idle", "next transaction"],
            ["execute"],
        ),
        *itertools.product(["connection", "unguarded"], ["idle"], ["prepared", "copy"]),
    ],
)
async def test_asyncpg_sibling_fails(async_claimlock_client, postgres, db, name, kind, when, how, monkeypatch):
    if kind == "unguarded":
        monkeypatch.setattr("claimlock._core.effects.asyncpg_guard._attach", Mock())
    fail, resume, steps = asyncio.Event(), asyncio.Event(), []

    async def order(_):
        insert = {
            "execute": partial(connection.execute, INSERT % "$1", name),
            "prepared": partial((await connection.prepare(INSERT % "$1")).fetch, name),
            "copy": partial(connection.copy_records_to_table, "orders", records=[[name]], columns=["key"]),
        }[how]
        fail.set()
        await (connection.execute("SELECT pg_sleep(0.05)") if when == "statement" else resume.wait())
        await insert()

    async def sibling():
        if when != "begin":
            await fail.wait()
        raise TimeoutError

    async def work(claim, *siblings):
        tx = AsyncpgExecutor(connection) if kind in ("executor", "unguarded") else connection
        async with connection.transaction():
            steps.append(asyncio.ensure_future(claim.once(tx, "order", order)))
            await asyncio.gather(steps[-1], *siblings)

    attempt = partial(async_claimlock_client.idempotent, Request(name, operation="order", on_lease_over="take_over"))
    async with AsyncExitStack() as stack:
        if kind == "pooled":
            pool = await stack.enter_async_context(asyncpg.create_pool(postgres, min_size=1))
            connection = await stack.enter_async_context(pool.acquire())
        else:
            stack.push_async_callback((connection := await asyncpg.connect(postgres)).close)
        outer = await stack.enter_async_context(AsyncExitStack())
        if kind == "savepoint":
            await outer.enter_async_context(connection.transaction())
        with pytest.raises(TimeoutError):
            await attempt(lambda claim: work(claim, sibling()))
        async with connection.transaction() if when == "next transaction" else AsyncExitStack():
            resume.set()
            with pytest.raises(UsageError):
                await steps[0]
        await outer.aclose()
        await attempt(work)
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 1 + (kind == "unguarded")


@pytest.mark.anyio
@pytest.mark.parametrize("sessionmaker", [None, async_sessionmaker])
@pytest.mark.parametrize("during", ["claimlock_begin", "INSERT", "claimlock_finish"])
async def test_rollback_during_a_statement(async_claimlock_client, postgres, db, name, sessionmaker, during):
    sent, steps = asyncio.Event(), []

    async def work(claim):
        async with begin() as tx:
            steps.append(asyncio.create_task(claim.once(tx, "order", order)))
            if not sent.is_set():
                await sent.wait()
                raise TimeoutError
            await steps[-1]

    async def order(tx):
        await tx.execute(sqlalchemy.insert(Order).values(key=name))

    driver = asynccontextmanager(with_sqlalchemy)(create_async_engine, sessionmaker, "asyncpg", postgres)
    async with driver as (begin, engine, _):
        sqlalchemy.event.listen(engine.sync_engine, "before_cursor_execute", lambda *it: during in it[2] and sent.set())
        with pytest.raises(TimeoutError):
            await async_claimlock_client.idempotent(Request(name, operation="order", on_lease_over="take_over"), work)
        await asyncio.gather(*steps, return_exceptions=True)
        await async_claimlock_client.idempotent(Request(name, operation="order", on_lease_over="take_over"), work)
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 1


@pytest.mark.anyio
@pytest.mark.parametrize("app", ["async-session"], indirect=True)
async def test_rollback_while_connecting(app):
    async with app.attempt() as claim:
        with pytest.raises(sqlalchemy.exc.IllegalStateChangeError):
            async with app.begin() as tx:
                step = asyncio.create_task(claim.once(tx, "order", app.work))
                await asyncio.sleep(0)
                raise TimeoutError
        with pytest.raises(UsageError):
            await step
    assert app.pool.pool.checkedout() == 0


@pytest.mark.anyio
@pytest.mark.parametrize("app", ["django"], indirect=True)
@pytest.mark.parametrize("earlier", ["nothing", "driver", "no rows"])
@pytest.mark.parametrize("use", ["read", "failed check", "driver", "function"])
async def test_unobserved_django_writes(app, db, name, earlier, use, monkeypatch):
    db.execute("CREATE TABLE IF NOT EXISTS auth_group AS SELECT 1 AS id, '' AS name")
    db.execute("CREATE OR REPLACE FUNCTION put() RETURNS int AS 'INSERT INTO orders VALUES (0); SELECT 1' LANGUAGE sql")
    monkeypatch.setattr(django.db.connections, "all", lambda **_: [app.pool])
    groups, runs = Group.objects.using("steps"), []
    uses = {
        "nothing": int,
        "no rows": lambda: groups.filter(pk=0).update(name=""),
        "read": lambda: groups.select_for_update().get(),
        "failed check": lambda: monkeypatch.setattr(
            "claimlock._core.idempotency.write_marker._WRITTEN_TABLES", "SELECT 1 / 0"
        ),
        "driver": lambda: app.pool.connection.execute(INSERT, [name]),
        "function": lambda: groups.annotate(put=Func(function="put", output_field=IntegerField())).get(),
    }
    for _ in range(2):
        async with app.begin() as tx:
            uses[earlier]()
            app.client.idempotent(
                Request(name, operation="order", on_lease_over="take_over"),
                lambda _: runs.append((groups.get(), uses[use]())),
            )
            assert groups.exists()
            tx.set_rollback(True)
    assert len(runs) == 1 + (use in ("driver", "function"))


@pytest.mark.parametrize("is_async", [False, True])
def test_fence_of_a_leader(claimlock_client, db, name, is_async):
    def work(token, cancelled=None):
        term = claimlock_client.current_term()
        with db.transaction():
            term.fence(db)
        return term, token

    client = claimlock_client.as_async() if is_async else claimlock_client
    term, token = asyncio.run(resolve(client.lead(name, work, on_error=lambda error: pytest.fail(repr(error)))))
    assert db.execute("SELECT token FROM claimlock_fences WHERE resource = %s", [name]).fetchall() == [(token,)]
    with pytest.raises(LeaseLost), db.transaction():
        term.fence(db)
    with pytest.raises(UsageError):
        client.current_term()


def test_unsupported_connections(claimlock_client, name):
    others = sqlite3.connect(":memory:"), django.db.connection, orm.Session(sqlalchemy.create_engine("sqlite://"))
    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
        for tx in (*others, AsyncpgExecutor(None)):
            with pytest.raises(UsageError):
                claim.once(tx, "order", pytest.fail)


def test_refusals(claimlock_client, db, name):
    with claimlock_client.lock(name, mode=LockMode.SHARED) as lock, pytest.raises(UsageError), db.transaction():
        lock.fence(db)
    with (
        claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim,
        claimlock_client.lock(name) as lock,
    ):
        with pytest.raises(UsageError, match="recover"):
            claim.call_once(db, "charge", run=pytest.fail, recover=None)
        with pytest.raises(UsageError), db.transaction():
            claim.once(db, "order", lambda tx: object())
        calls = lock.fence, lambda tx: claim.once(tx, "order", pytest.fail)
        db.execute("SET search_path = ''")
        for call in calls:
            with pytest.raises(UsageError, match="claimlock schema"), db.transaction():
                call(db)
        claim._claim._identity, lock._lock.members = b"", [(name, "", 1, "", False, None)]
        for call in calls:
            with pytest.raises(UsageError, match=r"the server sent no (identity|tenant)"), db.transaction():
                call(db)
