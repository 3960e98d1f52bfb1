"""Several locks that are acquired in order, and are released or lost together."""

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from .. import _native
from ..request import Duration, LockRequest
from . import held_lock, replies, tokens
from .client import Core
from .handles import HandleRef
from .held_lock import LockCore
from .waiting import perform

Resources = Iterable[str | LockRequest]
_MAX_NAMES_IN_MESSAGE = 10


def _requests(resources: Resources, options: dict[str, Any]) -> list[LockRequest]:
    if isinstance(resources, (str, bytes)):
        raise TypeError(f"expected a list of resources, got the string {resources!r}")
    locks = [LockRequest(each, **options) if isinstance(each, str) else _filled(each, options) for each in resources]
    for lock in locks:
        if lock.token is not None or lock.hold_at_least:
            raise ValueError(f"lock_all does not support token or hold_at_least, set for {lock.resource!r}")
        held_lock.check_options(lock)
    return locks


def _filled(lock: LockRequest, options: dict[str, Any]) -> LockRequest:
    if not isinstance(lock, LockRequest):
        raise TypeError(f"expected a lock's name or a LockRequest, got {type(lock).__name__}")
    filled = {name: getattr(lock, name, None) or value for name, value in options.items()}
    # Unlike the other fields, renew is true when it is unset.
    filled["renew"] = lock.renew and options.get("renew", True)
    if lock.lock_delay is not None:
        filled["lock_delay"] = lock.lock_delay  # 0 turns the default off.
    return replace(lock, **filled)


async def acquire(
    core: Core, resources: Resources, options: dict[str, Any], wait: Duration | None
) -> HandleRef[LockCore]:
    locks, connection = _requests(resources, options), core.connection()
    sent = {lock.resource: _native.resource_name(lock.resource) for lock in locks}
    names = sorted(set(sent.values()))
    reply = await perform(tokens.supplied(connection.native.lock_all(locks, wait), len(names)))
    if type(reply) is not _native.Grant:
        raise replies.lock_refusal(*reply[1:])
    what = f"the lock group {names[:_MAX_NAMES_IN_MESSAGE]}"
    if len(names) > _MAX_NAMES_IN_MESSAGE:
        what += f" and {len(names) - _MAX_NAMES_IN_MESSAGE} more"
    group = LockCore(connection, reply, what, is_fixed=not any(lock.renew for lock in locks), is_group=True)
    granted = {resource: token for resource, _, token, *_ in group.members}
    group.fencing_tokens = {name: granted[sent[name]] for name in sorted(sent, key=sent.__getitem__)}
    return HandleRef(group)
