"""Converts Python values to fingerprints and stored results."""
