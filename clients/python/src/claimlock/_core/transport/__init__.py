"""Calls to the server."""
