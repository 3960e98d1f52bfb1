import pytest

from claimlock._core import failure
from claimlock._core.limiter import Limiter


@pytest.mark.parametrize(
    ("calls", "rejected", "gap", "at", "limit"),
    [(100, 2, 0.001, 2, 51), (100, 2, 0.001, 3.1, 5000), (2000, 0, 0.4, 2, 500), (2000, 0, 0.6, 2, 5000)],
    ids=["halved once, then raised", "lifted", "queue in the client", "paused server"],
)
def test_limit(calls: int, rejected: int, gap: float, at: float, limit: int) -> None:
    """Calls start at 0 s. Three end ``gap`` apart, with a rejection or a response. The rest time out."""
    limiter = Limiter()
    assert all(limiter.start(0, True) for _ in range(calls))
    for i in range(calls):
        limiter.finish(min(i + 1, 3) * gap, 0, failure.shed() if i < rejected else None if i < 3 else TimeoutError())
    assert sum(limiter.start(at, True) for _ in range(5000)) == limit
    assert limiter.start(at, False)
