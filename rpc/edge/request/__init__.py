"""What one request carries through every part: caller, context, origin, record, body and reply."""
