"""The leases of claims and locks."""
