"""Checksums (sums of row hashes) over key ranges of each table, by which a replica detects a
corrupt state; see cluster/repair/.
"""
