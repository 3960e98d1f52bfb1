"""Queries the database for writes that Django does not see, such as those of the driver or of a database function."""

import logging
from typing import Any

VENDORS = ("postgresql", "sqlite")

# libpq's PQTRANS_IDLE and PQTRANS_INTRANS.
_IDLE, _IN_TRANSACTION = 0, 2

# A transaction ID would not do: SELECT FOR UPDATE assigns one, and a second write does not change it.
_WRITTEN_TABLES = """
SELECT relation, mode, pg_stat_get_xact_tuples_inserted(relation),
  pg_stat_get_xact_tuples_updated(relation), pg_stat_get_xact_tuples_deleted(relation)
FROM pg_locks
WHERE pid = pg_backend_pid() AND locktype = 'relation' AND mode NOT IN ('AccessShareLock', 'RowShareLock')
  AND NOT EXISTS (SELECT FROM pg_sequence WHERE seqrelid = relation)
ORDER BY relation, mode
"""


def read(connection: Any) -> object:
    """A value that changes when the Django connection's transaction writes, or None if that is unknown."""
    if connection.vendor not in VENDORS:
        return None
    if connection.vendor == "postgresql" and connection.connection is not None:
        return _written_tables(connection.connection)
    # SQLite's counter.
    return getattr(connection.connection, "total_changes", None)


def has_changed(connection: Any, before: object) -> bool:
    try:
        return before is not None and read(connection) not in (None, before)
    except connection.Database.Error as error:
        logging.getLogger("claimlock").warning("cannot check the transaction for writes; set transactional: %s", error)
        return False


def _written_tables(driver: Any) -> object:
    if (status := driver.info.transaction_status) != _IN_TRANSACTION:
        return [] if status == _IDLE else None
    with driver.cursor() as cursor:
        # A failure must not abort the application's transaction.
        cursor.execute("SAVEPOINT claimlock_writes")
        try:
            cursor.execute(_WRITTEN_TABLES)
            return cursor.fetchall()
        except Exception:
            cursor.execute("ROLLBACK TO claimlock_writes")
            raise
        finally:
            cursor.execute("RELEASE claimlock_writes")
