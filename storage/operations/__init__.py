"""Commits, tags and merges that the server makes itself.

The new objects form one pack, which passes the same checks as a push.
"""
