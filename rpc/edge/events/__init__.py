"""Merges the changes in both Raft logs (storage and directory) into one sequence of events, for
watchers and webhooks.
"""
