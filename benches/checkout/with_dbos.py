# mypy: disable-error-code="import-not-found, untyped-decorator"
"""A DBOS workflow with a step and a datasource transaction."""

import shop
from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource

# The other variants' pools do not check a connection before each use either.
POOL = {"pool_size": shop.THREADS, "pool_pre_ping": False}
DBOS(config={"name": "shop", "system_database_url": shop.DATABASE, "db_engine_kwargs": POOL, "log_level": "ERROR"})
orders = SQLAlchemyDatasource.create(shop.DATABASE, engine_kwargs=POOL)


@DBOS.step(retries_allowed=True)
def charge(key: str) -> str:
    return shop.charge(key, key)


@orders.transaction(isolation_level="READ COMMITTED")
def insert_order(key: str, charge_id: str) -> int:
    return int(orders.sql_session().connection().exec_driver_sql(shop.INSERT_ORDER, (key, charge_id)).scalar_one())


@DBOS.workflow()
def place_order(key: str) -> int:
    return int(insert_order(key, charge(key)))


def checkout(key: str) -> int:
    with SetWorkflowID(key):
        return int(place_order(key))


DBOS.launch()
