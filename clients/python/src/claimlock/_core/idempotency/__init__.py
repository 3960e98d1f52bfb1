"""Keys and stored results of idempotent work."""
