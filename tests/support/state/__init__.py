"""The replicated state without Raft, and models of it."""
