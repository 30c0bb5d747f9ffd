"""The tables that are derived from packs, and the walks over commits that use them."""
