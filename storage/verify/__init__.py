"""From an uploaded file to a verified pack in quarantine; `ingest.py` has the order."""
