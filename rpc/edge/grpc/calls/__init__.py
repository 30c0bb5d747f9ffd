"""What each call passes through on either transport: authentication, deadline, record, status."""
