"""Clones and fetches for every protocol: answers, bundles, and their caches."""
