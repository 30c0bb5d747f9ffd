"""Requests for every method of the API."""
