"""git over SSH."""
