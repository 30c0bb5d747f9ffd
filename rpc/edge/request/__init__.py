"""What one request carries through every part: caller, visit, origin, record, body and reply."""
