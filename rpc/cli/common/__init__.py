"""What all commands share: options, output, failures and the connection."""
