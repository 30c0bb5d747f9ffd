"""The services for operators: members, backups, the tier, the audit and observation."""
