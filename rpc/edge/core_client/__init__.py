"""The edge's calls to the core process of its node."""
