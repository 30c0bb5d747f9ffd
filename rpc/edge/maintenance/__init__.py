"""Background maintenance of repositories: merging packs, pruning, expiry, and building the lookup
tables that speed up reads of packs.
"""
