"""The benchmark behind `make bench`: each feature beside the best peer for the same work.

A *part* (`parts/`) measures *rows* (`rows.py`) on a *site* (`site.py`), which is one history on a
node and in git. `results.py` saves the rows, and `report.py` writes them into the documentation.
"""
