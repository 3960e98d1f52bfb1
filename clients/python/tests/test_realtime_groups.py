"""The largest lock groups. Their releases share one call timeout, which a debug build can miss on a busy machine."""

import pytest

pytest.importorskip("psycopg")

from claimlock import LockHeld, LockRequest


@pytest.mark.parametrize(("size", "renew"), [(0, False), (1000, False), (1000, True)])
def test_group(claimlock_client, db, name, size, renew):
    names = [f"{name}-{number:04}" for number in range(size)]
    if names:
        with claimlock_client.lock(names[-1]), pytest.raises(LockHeld):
            claimlock_client.lock_all(names, wait=0, lease=60, renew=renew)
    # This needs the rollback above to have freed every lock, as the last line needs the release.
    with claimlock_client.lock_all(map(LockRequest, names), wait=0, lease=60, renew=renew) as group, db.transaction():
        assert group._lock.is_fixed != renew
        group.renew()
        group.fence(db)
    rows = db.execute("SELECT resource, token FROM claimlock_fences WHERE resource = ANY(%s)", [names])
    assert dict(rows.fetchall()) == group.fencing_tokens
    claimlock_client.lock_all(names, wait=0).release()
