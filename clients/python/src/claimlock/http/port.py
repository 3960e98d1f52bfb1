"""Deprecated: renamed to :mod:`claimlock.http.client_adapter`."""

from .client_adapter import AsyncAdapter, BlockingAdapter, C, ClientAdapter, T, complete_later, run

__all__ = ["AsyncPort", "BlockingPort", "C", "Port", "T", "complete_later", "run"]

Port = ClientAdapter
AsyncPort = AsyncAdapter
BlockingPort = BlockingAdapter
