"""Sums of row hashes, by which a replica notices damage of its state; see cluster/repair/."""
