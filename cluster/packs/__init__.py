"""Replicates pack files outside the Raft log, and verifies, refetches and garbage-collects them."""
