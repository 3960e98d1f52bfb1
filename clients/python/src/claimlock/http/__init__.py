"""Code shared by the framework integrations. Use ``claimlock.asgi``, ``claimlock.fastapi``,
``claimlock.django``, ``claimlock.flask`` or ``claimlock.wsgi``."""

from ..request import Response
from .events import Event, Hook
from .handle import AsyncHandle, Handle
from .key import MalformedKey, parse_key
from .options import BadOptions, MiddlewareSettings
from .problem import Problem, ProblemDetails
from .response_buffer import ResponseWithheld

__all__ = [
    "AsyncHandle",
    "BadOptions",
    "Event",
    "Handle",
    "Hook",
    "MalformedKey",
    "MiddlewareSettings",
    "Problem",
    "ProblemDetails",
    "Response",
    "ResponseWithheld",
    "parse_key",
]
