"""Failover between two sites with one archive: stops the old cluster's writes, and starts a new
cluster from a surviving node.
"""
