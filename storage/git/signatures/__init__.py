"""The signatures of commits and tags."""
