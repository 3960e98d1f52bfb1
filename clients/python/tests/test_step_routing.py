"""once under an ORM that routes statements to several connections."""

import itertools
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

pytest.importorskip("psycopg")

from .test_step_drivers import INSERT, Order, app  # noqa: F401

# isort: split
import django.db.transaction
import sqlalchemy
from django.contrib.auth.models import Group
from sqlalchemy import orm

from claimlock import Request, UsageError
from claimlock._core.effects.routing_guard import _warn_once

# ruff: noqa: F811 (pytest finds the imported fixtures by name)


class Audit(Order.registry.generate_base()):
    __table__ = Order.__table__


def routing_session(routing, reader, writer):
    class Routing(orm.Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return writer if self._flushing or getattr(clause, "is_dml", False) else reader

    class Alternating(orm.Session):
        engines = itertools.chain([writer], itertools.repeat(reader))

        def get_bind(self, *_, **__):
            return next(self.engines)

    if routing == "binds":
        return orm.Session(reader, binds={Order: writer})
    return Routing() if routing == "get_bind" else Alternating()


@pytest.mark.parametrize("routing", ["get_bind", "binds", "alternating"])
@pytest.mark.parametrize("write", ["add", "insert", "text", "bulk"])
@pytest.mark.parametrize("is_connected", [False, True])
def test_routed_write_is_refused(claimlock_client, engines, db, name, routing, write, is_connected):
    reader, writer = engines
    with_query = sqlalchemy.text(f"/* tag */ WITH new AS ({INSERT % ':key'} RETURNING id) SELECT * FROM new")
    work = {
        "add": lambda tx: tx.add(Order(key=name)),
        "insert": lambda tx: tx.execute(sqlalchemy.insert(Order).values(key=name)),
        "text": lambda tx: tx.connection({"bind": writer}).execute(with_query, {"key": name}),
        "bulk": lambda tx: tx.bulk_insert_mappings(Order, [{"key": name}]),
    }[write]
    with (
        claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim,
        routing_session(routing, reader, writer) as session,
    ):
        if is_connected:
            session.connection({"bind": writer})
        with pytest.raises(UsageError, match="different connections"):
            claim.once(session, "order", work)
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 0


def test_control(claimlock_client, engines, db, name, monkeypatch):
    """Without the refusal, the write survives the loss of the record's connection, and the retry repeats it."""
    monkeypatch.setattr("claimlock._core.effects.routing_guard.SessionGuard.watch", lambda *_: None)
    for _ in range(2):
        with (
            claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim,
            routing_session("get_bind", *engines) as session,
        ):
            claim.once(session, "order", lambda tx: tx.add(Order(key=name)))
            session.connection({"bind": engines[1]}).commit()
            session.connection().invalidate()
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 2


@pytest.fixture
def engines(postgres):
    engines = [sqlalchemy.create_engine(postgres.replace("postgresql", "postgresql+psycopg")) for _ in range(2)]
    yield engines
    for engine in engines:
        engine.dispose()


def test_other_engine_serves_reads_and_writes_outside_the_step(claimlock_client, engines, db, name):
    def work(tx):
        tx.add(Order(key=name))
        return len(tx.query(Audit).filter_by(key=name).with_for_update().all())

    with claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim:
        with orm.Session(engines[0], binds={Order: engines[0], Audit: engines[1]}) as session, session.begin():
            session.add(Audit(key=name))
            assert claim.once(session, "order", work) == 1
            session.add(Audit(key=name))
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == 3


@pytest.mark.parametrize("has_own_write", [True, False])
def test_write_to_a_second_database(claimlock_client, engines, db, name, tmp_path, has_own_write, caplog):
    audit = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/audit.db", poolclass=sqlalchemy.NullPool)
    Audit.__table__.create(audit)

    def work(tx):
        tx.add_all([Audit(key=name), Order(key=name)] if has_own_write else [Audit(key=name)])

    with (
        claimlock_client.begin(Request(name, on_lease_over="take_over")).claim as claim,
        nullcontext() if has_own_write else pytest.raises(UsageError, match="different connections"),
        orm.Session(engines[0], binds={Order: engines[0], Audit: audit}) as session,
        session.begin(),
    ):
        claim.once(session, "order", work)
    with orm.Session(audit) as session:
        assert session.query(Audit).count() == has_own_write == ("a retry can repeat" in caplog.text)
    assert db.execute("SELECT FROM orders WHERE key = %s", [name]).rowcount == has_own_write


@pytest.mark.anyio
@pytest.mark.parametrize("app", ["django"], indirect=True)
@pytest.mark.parametrize(
    ("routed", "writes", "is_atomic"),
    [
        ("every model", "routed", True),
        ("every model", "routed", False),
        ("one model", "routed", True),
        ("every model", "routed own", True),
        ("every model", "own routed", True),
    ],
)
async def test_django_router(app, routed, writes, is_atomic, monkeypatch, caplog):
    """An own write stands for an order through `.using()`, and a routed one for an audit row."""

    def db_for_write(model, **_):
        return "default" if model is Group or routed == "every model" else "steps"

    def work(tx):
        for write in writes.split():
            app.work(tx) if write == "own" else Group.objects.create(name="routed")
        return Group.objects.count()

    monkeypatch.setattr(django.db.router, "routers", [SimpleNamespace(db_for_write=db_for_write)])
    _warn_once.cache_clear()
    is_refused = (routed, writes, is_atomic) == ("every model", "routed", True)
    django.db.connection.cursor().execute("CREATE TABLE IF NOT EXISTS auth_group (id integer PRIMARY KEY, name text)")
    async with app.attempt() as claim:
        with pytest.raises(UsageError, match="'default'") if is_refused else nullcontext():
            async with app.begin() as tx:
                with django.db.transaction.atomic() if is_atomic else nullcontext():
                    claim.once(tx, "order", work)
    deleted = django.db.connection.cursor().execute("DELETE FROM auth_group WHERE name = 'routed'").rowcount
    assert deleted == ("a retry can repeat" in caplog.text) == (not is_refused)
    assert (app.orders(), "pass once" in caplog.text) == ("own" in writes, writes == "routed" and not is_refused)
