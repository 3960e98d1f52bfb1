"""Refuses claim options that have no safe default, before any call is made."""

import re

from ...errors import UsageError
from ...request import LeaseOverPolicy, OnLeaseOver

STRINGIFIED_NULLS = frozenset({"None", "null", "undefined", "NaN", "<nil>", "AnonymousUser"})
STRINGIFIED_OBJECT = re.compile(r"\[object [^\[\]]+\]|<.{1,255} at 0x[0-9a-fA-F]+>")


def required_policy(policy: LeaseOverPolicy | None) -> OnLeaseOver:
    """Parses ``on_lease_over``. Raises ``UsageError`` if it is missing."""
    if policy is None:
        raise UsageError(
            'on_lease_over is required. Add on_lease_over="mark_uncertain" to block retries of work that crashed or '
            'failed until an operator resolves the claim, or on_lease_over="take_over" to run it again, as 0.7.0 did'
        )
    return OnLeaseOver(policy)


def check_scope(scope: object) -> None:
    """Raises ``UsageError`` for a scope that is the trace of a missing user, and that several users could share."""
    if scope is None or (
        isinstance(scope, str) and (scope.isspace() or scope in STRINGIFIED_NULLS or STRINGIFIED_OBJECT.search(scope))
    ):
        raise UsageError(
            f"the scope {scope!r} identifies no user, so one user could get another's result: pass the user's id, "
            'or scope="" if all callers share their keys'
        )
