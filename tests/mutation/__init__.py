"""Removes one safety check at a time, and looks for a quick test that notices. See README.md."""
