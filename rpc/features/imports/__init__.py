"""Imports repositories from other git servers, and has the git client that mirrors use too."""
