"""Delivers the events of repositories to webhooks."""
