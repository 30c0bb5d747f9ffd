"""Serves git and git-lfs over SSH."""
