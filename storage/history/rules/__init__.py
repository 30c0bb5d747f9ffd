"""The worker jobs that check pushed commits against the rules for refs."""
