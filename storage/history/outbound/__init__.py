"""The worker jobs that prepare what push mirrors and webhooks send."""
