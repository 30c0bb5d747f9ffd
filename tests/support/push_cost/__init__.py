"""Counts the work of fixed pushes, for tests/edge/writes/test_push_cost.py."""
