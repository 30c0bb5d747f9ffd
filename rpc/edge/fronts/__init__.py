"""Fronts are extra processes that serve fetches and other reads, so that a node can use more cores;
this package has both their side and the edge's.
"""
