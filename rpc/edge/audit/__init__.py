"""The audit: changes from the history, refusals and reads from the files of each node."""
