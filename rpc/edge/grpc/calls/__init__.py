"""The middleware of every API call, over gRPC or HTTP: authentication, deadlines, audit records and
error statuses.
"""
