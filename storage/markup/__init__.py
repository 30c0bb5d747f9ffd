"""Turns a repository's text into HTML that can run nothing and load nothing from elsewhere."""
