"""The pool of worker processes and their jobs; `storage/worker.py` is the process itself."""
