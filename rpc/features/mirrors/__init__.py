"""Keeps repositories in sync with other git servers: pull mirrors, push mirrors and caches."""
