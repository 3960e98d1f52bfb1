"""Deprecated: renamed to :mod:`claimlock.http.response_buffer`."""

from .response_buffer import ResponseBuffer, ResponseWithheld

__all__ = ["Outgoing", "ResponseWithheld"]

Outgoing = ResponseBuffer
