"""Clones and fetches for every protocol: advertisements, answers, and their caches."""
