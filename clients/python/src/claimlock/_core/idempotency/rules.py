"""Refuses claim options that have no safe default, before any call is made."""

from ...errors import UsageError
from ...request import LeaseOverPolicy, OnLeaseOver


def required_policy(policy: LeaseOverPolicy | None) -> OnLeaseOver:
    """Parses ``on_lease_over``. Raises ``UsageError`` if it is missing."""
    if policy is None:
        raise UsageError(
            'on_lease_over is required. Add on_lease_over="mark_uncertain" to block retries of work that crashed or '
            'failed until an operator resolves the claim, or on_lease_over="take_over" to run it again, as 0.7.0 did'
        )
    return OnLeaseOver(policy)
