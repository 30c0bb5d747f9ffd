"""The storage layer of a node: the files in its data directory, git's packs and wire protocol, and
the worker processes that read and write them. Knows no Raft and no network.
"""
