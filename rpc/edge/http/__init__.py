"""Serves git's smart HTTP protocol, Git LFS, health checks and metrics over HTTP."""
