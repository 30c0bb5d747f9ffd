"""The API's two transports: the gRPC server, and the Connect protocol over HTTP."""
