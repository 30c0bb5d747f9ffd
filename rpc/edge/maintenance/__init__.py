"""Background maintenance of repositories: merging packs, pruning, expiry and derived files."""
