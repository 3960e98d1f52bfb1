"""Helpers that know nothing of the protocol."""
