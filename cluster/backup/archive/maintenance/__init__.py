"""Listing, verifying, expiring and purging an archive. None of them needs a cluster."""
