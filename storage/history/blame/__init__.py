"""Finds the commit that each line of a file comes from."""
