"""The changes of both logs as one sequence of events, for watchers and webhooks."""
